"""Reads the events of a job with `reknit events --json`."""

from __future__ import annotations

import json
from typing import Any

from support.launchers import Sandbox, until_or_exit


class JobEvents:
    """The event log of a job that has been submitted.

    With ``follow``, new events are added until the job finishes. Otherwise the log is read once.
    """

    def __init__(self, sandbox: Sandbox, job: str, *, follow: bool = False) -> None:
        self._place = sandbox
        self._follower = (
            sandbox.start("events", "--job", job, "--follow", "--json") if follow else None
        )
        self._rows = [] if follow else sandbox.json("events", "--job", job)

    def of(self, kind: str, **fields: Any) -> list[dict[str, Any]]:
        """Return the events of a kind that have the given field values."""
        if self._follower is not None:
            self._rows += map(json.loads, self._follower.out[len(self._rows) :])
        events = (row["event"] for row in self._rows if row["event"]["kind"] == kind)
        return [
            event for event in events if all(event[name] == value for name, value in fields.items())
        ]

    def wait_for(self, kind: str, count: int = 1, **fields: Any) -> dict[str, Any]:
        """Wait for ``count`` matching events, and return the last of them."""
        try:
            followers = [self._follower] if self._follower else []
            until_or_exit(
                followers,
                lambda: len(self.of(kind, **fields)) >= count,
                f"{count} x {kind} with {fields}",
            )
        except AssertionError as error:
            logs = ["\n".join(command.err) for command in self._place.commands]
            raise AssertionError("\n".join([str(error), *logs])) from None
        return self.of(kind, **fields)[count - 1]

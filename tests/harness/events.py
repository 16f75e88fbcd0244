"""Reads the events of a job with `reknit events --json`."""

from __future__ import annotations

import json
from typing import Any

from harness.sandbox import Command, Sandbox, until_or_exit

Event = dict[str, Any]


class EventLog:
    """The events of a job that have been received so far.

    The options are those of `Sandbox.start`, and select the host on which the log is read.
    """

    def __init__(self, sandbox: Sandbox, job: str, **options: Any) -> None:
        self._sandbox = sandbox
        self._arguments = ("events", "--job", job, "--json")
        self._options = options
        self._follower: Command | None = None
        self._rows: dict[tuple[str, int, float], dict[str, Any]] = {}

    def read(self, *, missing_ok: bool = False) -> None:
        """Stop following the log, and read all of it."""
        self.stop_following()
        command = self._sandbox.start(*self._arguments, **self._options)
        if command.wait() != 0:
            assert missing_ok, command.shown
            return
        for row in json.loads("\n".join(command.out)):
            self._add(row)

    def follow(self) -> None:
        """Receive past and new events until the job finishes. The job must exist."""
        self.stop_following()
        self._follower = self._sandbox.start(*self._arguments, "--follow", **self._options)

    @property
    def is_following(self) -> bool:
        return self._follower is not None and self._follower.is_running

    def stop_following(self) -> None:
        if self._follower is not None:
            self._follower.process.kill()
            self._follower.wait()
            self._follower = None

    def clear(self) -> None:
        """Forget the events that have been received."""
        self._rows.clear()

    def count(self) -> int:
        """Return the number of events, which `rows` accepts as `skip`."""
        self._receive()
        return len(self._rows)

    def rows(self, kind: str, skip: int = 0, /, **fields: Any) -> list[dict[str, Any]]:
        """Return the `event`, `seq` and `time` of the events of a kind with these field values."""
        self._receive()
        rows = list(self._rows.values())[skip:]
        rows = [row for row in rows if row["event"]["kind"] == kind]
        for name, value in fields.items():
            rows = [row for row in rows if row["event"][name] == value]
        return rows

    def of(self, kind: str, **fields: Any) -> list[Event]:
        """Return the events of a kind that have the given field values."""
        return [row["event"] for row in self.rows(kind, **fields)]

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
            logs = ["\n".join(command.err) for command in self._sandbox.commands]
            raise AssertionError("\n".join([str(error), *logs])) from None
        return self.of(kind, **fields)[count - 1]

    def _receive(self) -> None:
        while self._follower is not None and self._follower.out:
            self._add(json.loads(self._follower.out.pop(0)))

    def _add(self, row: dict[str, Any]) -> None:
        # The sample ledger and a log that replaces a lost log have separate sequence numbers.
        self._rows[row["event"]["kind"], row["seq"], row["time"]] = row


def job_events(sandbox: Sandbox, job: str, *, follow: bool = False) -> EventLog:
    """Read the event log of a job that has been submitted, or start to follow it."""
    log = EventLog(sandbox, job)
    if follow:
        log.follow()
    else:
        log.read()
    return log

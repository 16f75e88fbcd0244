"""Finds the attempts of a job in restart mode that an abridged replay omits.

All functions are pure.

See "Starting after a month" in docs/design/event-log.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable

from . import Logged, WorldChanged

ATTEMPT_KINDS = (
    "job.milestone",
    "node.ready",
    "worker.exited",
    "worker.failed",
    "worker.leaving",
    "worker.started",
    "world.changed",
)
"""The events that concern only one attempt."""
_IDLE_PROCESS_KINDS = ("node.ready", "worker.exited", "worker.started")
# Seconds of training after which no quarantine or backoff from an earlier failure remains.
SETTLED_AFTER = 7200.0


@dataclasses.dataclass(frozen=True, slots=True)
class Cut:
    """The sequence numbers at which the last settled attempt and the following one have started."""

    last_settled: int
    first_needed: int
    # The `node.ready` events that were still valid at `last_settled`.
    spare_announcements: tuple[int, ...] = ()

    def keeps(self, kind: str, seq: int) -> bool:
        """Return whether an event of `ATTEMPT_KINDS` is needed.

        Nodes announce their processes before an attempt.
        """
        first = self.last_settled if kind in _IDLE_PROCESS_KINDS else self.first_needed
        return seq >= first or seq in self.spare_announcements


def find_cut(log: Iterable[Logged]) -> Cut | None:
    """Return the latest possible cut in a job's log, or in its last part."""
    worlds = ((entry.seq, entry.event) for entry in log if isinstance(entry.event, WorldChanged))
    starts = [(seq, world) for seq, world in worlds if world.status == "running"]
    for index in reversed(range(1, len(starts) - 1)):
        previous_seq, _ = starts[index - 1]
        seq, world = starts[index]
        _, following = starts[index + 1]
        _, latest = starts[-1]

        is_old = latest.worked_seconds - world.worked_seconds >= SETTLED_AFTER
        continues_failures = following.restarts_without_progress > 1
        is_settled = is_old and not continues_failures
        if world.run != latest.run or is_settled:
            return Cut(previous_seq, seq, world.spare_announcements)
    return None

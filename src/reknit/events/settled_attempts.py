"""Finds the attempts of a job in restart mode that an abridged replay omits. All functions are pure.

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
SETTLED_AFTER = 7200.0  # Seconds of training after which no quarantine or backoff from an earlier failure remains.


@dataclasses.dataclass(frozen=True, slots=True)
class Cut:
    """The sequence numbers at which the last settled attempt and the following one have started."""

    last_settled: int
    first_needed: int

    def keeps(self, kind: str, seq: int) -> bool:
        """Return whether an event of `ATTEMPT_KINDS` is needed. Nodes announce their processes before an attempt."""
        return seq >= (self.last_settled if kind == "node.ready" else self.first_needed)


def find_cut(log: Iterable[Logged]) -> Cut | None:
    """Return the latest possible cut in a job's log, or in its last part."""
    worlds = ((one.seq, one.event) for one in log if isinstance(one.event, WorldChanged))
    starts = [(seq, world) for seq, world in worlds if world.status == "running"]
    for index in reversed(range(1, len(starts) - 1)):
        (previous_seq, previous), (seq, world), (_, following) = starts[index - 1 : index + 2]
        _, latest = starts[-1]
        is_old = latest.worked_seconds - world.worked_seconds >= SETTLED_AFTER
        continues_failures = following.restarts_without_progress > 1
        has_spares = previous.has_spares or world.has_spares  # Their announcements may be of any age.
        if world.run != latest.run or (is_old and not continues_failures and not has_spares):
            return Cut(previous_seq, seq)
    return None

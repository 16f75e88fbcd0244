"""Selects the events that a process reads: the kinds that it needs, and the attempts to replay.

If every node received an event that every worker publishes, the traffic would grow with the product
of their numbers. Each `for_` function therefore returns the areas and kinds to pass to
`Bus.follow`. Before handling an excluded kind in a process, remove it from the exclusions here.

A process that starts late in a long job does not replay every restart. An attempt is *settled* once
its failures can no longer affect a decision, and a `Cut` separates the settled attempts from the
others. See "Starting after a month" in docs/design/event-log.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import NamedTuple

from . import Logged, Mode, WorldChanged
from .subjects import KINDS, ROOT, STORED_AREAS, root_of

# What each worker or node reports. Other nodes need only the resulting decisions.
_RING_REPORTS = (
    "worker.started",
    "worker.setup",
    "worker.caught_up",
    "worker.rolled_back",
    "worker.dying",
    "worker.exited",
)
_RESTART_REPORTS = (
    "worker.started",
    "worker.leaving",
    "worker.stuck",
    "worker.exited",
    "node.ready",
    "node.resizing",
    "node.prepared",
)

# The events that concern only one attempt.
ATTEMPT_KINDS = (
    "job.milestone",
    "node.ready",
    "worker.exited",
    "worker.failed",
    "worker.leaving",
    "worker.started",
    "world.changed",
)
# Those of them that also describe the idle processes which wait for the next attempt.
_IDLE_PROCESS_KINDS = ("node.ready", "worker.exited", "worker.started")
# Seconds of training after which no backoff from an earlier failure remains.
SETTLED_AFTER = 7200.0


def for_agent(mode: Mode) -> list[str]:
    """Return the events that an agent needs."""
    reports = _RING_REPORTS if mode == "ring" else _RESTART_REPORTS
    areas = ("job", "node", "worker", "world", "reduction", "checkpoint")
    return _without(
        areas, [*reports, "checkpoint.failed", "checkpoint.deleted", "checkpoint.cleanup_failed"]
    )


def for_launcher(mode: Mode) -> list[str]:
    """Return the events that a launcher needs if its broker runs elsewhere."""
    areas = [area for area in STORED_AREAS if root_of(area) == ROOT]
    return _without(areas, ["ring.linked"] if mode == "ring" else _RESTART_REPORTS)


def for_submission() -> list[str]:
    """Return the events that a launcher needs in order to request or join a run."""
    return [
        "job.submitted",
        "job.finished",
        "job.expired",
        "job.scaled",
        "node.joined",
        "node.left",
    ]


def for_ring_worker() -> list[str]:
    """Return the events that a worker needs in ring mode."""
    areas = ("world", "shards", "checkpoint", "job", "node", "worker", "evaluation")
    unhandled = (
        "worker.started",
        "worker.setup",
        "worker.registered",
        "worker.caught_up",
        "worker.stuck",
        "worker.failed",
        "shards.committed",
    )
    return _without(areas, unhandled)


def _without(areas: Iterable[str], excluded: Collection[str]) -> list[str]:
    """Replace each area that has an excluded kind with its other kinds."""
    selected = []
    for area in areas:
        kinds = [kind for kind in KINDS if kind.startswith(f"{area}.")]
        wanted = [kind for kind in kinds if kind not in excluded]
        selected += [area] if wanted == kinds else wanted
    return selected


class Cut(NamedTuple):
    """The sequence numbers at which the last settled attempt and the following one have started."""

    last_settled: int
    first_needed: int
    # The sequence numbers of the `node.ready` events of the nodes that remained spares in the last
    # settled attempt. The `WorldChanged` event at `first_needed` lists them.
    spare_announcements: tuple[int, ...] = ()

    def keeps(self, kind: str, seq: int) -> bool:
        """Return whether an event of `ATTEMPT_KINDS` is needed.

        Nodes announce the processes of an attempt before it starts, so the events about idle
        processes are kept from one attempt earlier.
        """
        first = self.last_settled if kind in _IDLE_PROCESS_KINDS else self.first_needed
        return seq >= first or seq in self.spare_announcements


def find_cut(log: Iterable[Logged]) -> Cut | None:
    """Return the latest possible cut in a job's log or in its last part, or None if there is none.

    The first attempt to be kept must either belong to an earlier run, or have started at least
    `SETTLED_AFTER` seconds of training ago without continuing a series of failures. The latest two
    attempts are always kept.

    For example, a run has four attempts::

        attempt                      A    B    C    D
        sequence number of start    10   20   30   40
        hours of training before     0    1    2    5
        restarts_without_progress    0    1    1    2

    C started three hours of training before D, but D's count shows that B and C failed without
    progress in between. A replay needs both failures, so it cannot start at C. B is also old
    enough, and its failure is the first of that series. The result is
    ``Cut(last_settled=10, first_needed=20)``.
    """
    worlds = ((entry.seq, entry.event) for entry in log if isinstance(entry.event, WorldChanged))
    starts = [(seq, world) for seq, world in worlds if world.status == "running"]
    for index in reversed(range(1, len(starts) - 1)):
        previous_seq, _ = starts[index - 1]
        seq, candidate = starts[index]  # The attempt that would be the first to be kept.
        _, following = starts[index + 1]
        _, latest = starts[-1]

        is_old = latest.worked_seconds - candidate.worked_seconds >= SETTLED_AFTER
        # The count is recorded when an attempt starts, so only the following attempt shows how the
        # candidate ended. The candidate's failure adds 1, and the rest is from earlier attempts.
        earlier_failures_still_count = following.restarts_without_progress > 1
        are_earlier_attempts_settled = is_old and not earlier_failures_still_count
        if candidate.run != latest.run or are_earlier_attempts_settled:
            return Cut(previous_seq, seq, candidate.spare_announcements)
    return None

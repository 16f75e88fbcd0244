"""The rules by which one run at a time owns a job's checkpoints. All functions are pure.

A user can submit a job twice, and a network partition can leave one run with two brokers, each
with its own event log. Ownership is therefore divided into numbered *terms*. In each term, one run,
controlled by one event log, may commit and delete checkpoints. For example:

1. Run A claims term 1 by creating a `RunRecord` in the checkpoint directory. Each of its launchers
   renews a *lease* file there every `RENEW_SECONDS`.
2. A second submission sees the renewals, and is refused.
3. The nodes of A are suspended. A third submission sees no renewal for `EXPIRY_SECONDS`, and claims
   term 2 as run B.
4. A resumes, but can no longer commit, because term 1 is not the latest.

Leases only prevent the takeover of a healthy run. The terms alone protect the checkpoints. See
docs/design/runs.md.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Container, Mapping
from typing import Literal

import msgspec

from reknit.events import JobSubmitted

from .resume import RunRecord

RENEW_SECONDS = 5.0
EXPIRY_SECONDS = 30.0
SUPERSEDED = (
    "the job continues with another broker or as a later run, which has taken over its checkpoints"
)

LeaseState = Literal["running", "disconnected", "stopping"]
Standing = Literal["held", "claimable", "superseded"]


def holds_term(latest: RunRecord | None, run: str, event_log: str) -> bool:
    """Return whether a run may commit and delete checkpoints, given the job's latest record."""
    return latest is not None and latest.run == run and latest.event_log == event_log


def term_status(latest: RunRecord | None, spec: JobSubmitted, event_log: str) -> Standing:
    """Return whether a run holds, may claim or has lost its term, given the latest record.

    A *continuation* is a run that its surviving nodes have registered with a new event log. For
    example, run A started in term 3, and now requests term 5. It may follow its own term 4, or
    another run's term 2, but not a term 4 that run B has claimed with another event log.

    `spec.term`, the requested term, must not be None.
    """
    assert spec.term is not None
    if latest is None:
        return "claimable"
    if holds_term(latest, spec.run, event_log):
        return "held"
    if latest.term >= spec.term:
        return "superseded"
    if spec.continuation is None:
        # The launcher has read the records and the leases before it requested the run.
        return "claimable"
    if latest.run == spec.run and latest.has_succeeded:
        return "superseded"
    # A continuation is opened without reading the storage, where another submission may have taken
    # over.
    follows_own_term = latest.run == spec.run
    first_term = spec.continuation.first_term
    follows_older_run = first_term is not None and latest.term < first_term
    # A replacement node opened a new run on this broker before the surviving nodes reconnected.
    # The membership service has withdrawn that run in favor of the continuation.
    follows_withdrawn_run = latest.event_log == event_log
    may_claim = follows_own_term or follows_older_run or follows_withdrawn_run
    return "claimable" if may_claim else "superseded"


def decide_registration(
    record: RunRecord | None, spec: JobSubmitted
) -> Literal["now", "defer", "completed"]:
    """Decide when a node that has lost its event log registers its run with the new log.

    The first node to register determines the next term. Suppose that this node was disconnected in
    term 3 (`spec`), and the run has since continued in term 4 (`record`). This node would request
    term 4 again and fail the run, so it defers to the nodes that know of term 4.
    """
    if record is None or spec.term is None:
        return "now"
    if record.has_succeeded:
        return "completed"
    return "defer" if record.term > spec.term else "now"


def is_late(checkpoint: str, unfinished: Container[str]) -> bool:
    """Return whether readers ignore a checkpoint, because its term ended before its commit.

    `unfinished` lists the checkpoint directories that had no manifest when the next term was
    claimed. A directory that is created later cannot be committed in the old term, because a commit
    checks its term before it writes the manifest.
    """
    return checkpoint in unfinished


class LauncherLease(msgspec.Struct, frozen=True, kw_only=True):
    """One launcher's evidence that it still takes part in a term."""

    node: str
    renewals: int
    state: LeaseState
    # A hash of the address at which the launcher expects its broker.
    broker: str
    # The remaining fields let a process on the same machine prove that the launcher has died.
    machine: str | None = None
    pid: int = 0
    started: int = 0  # The start time of the process, in clock ticks since boot.


@dataclasses.dataclass(frozen=True, slots=True)
class LeaseWatch:
    """What a new submission has observed of the leases.

    The launcher reads the leases repeatedly, passes each reading to `with_reading`, and continues
    for as long as `verdict` returns `wait`. A renewal proves that the term is alive, and
    `EXPIRY_SECONDS` without a change make it free. All times are on the observer's own clock, so
    the clocks of the nodes need not agree.

    Slow storage prolongs the wait. If the readings are 10 s apart, the second one restarts the
    count, and each further one adds only 5 s, so an expiry of 30 s takes 70 s.
    """

    # The latest reading, by file name. A lease is None if its file is incomplete.
    leases: Mapping[str, LauncherLease | None] = dataclasses.field(default_factory=dict)
    # The time for which no lease has changed. Each reading adds at most `RENEW_SECONDS`.
    unchanged_seconds: float = 0.0
    # The time of the latest reading, or None before the first.
    read_at: float | None = None
    # A lease that was renewed since the previous reading, and is not stopping.
    renewed_lease: LauncherLease | None = None
    # Whether `unchanged_seconds` counts from a slow reading, which has followed the previous
    # reading by more than `RENEW_SECONDS`.
    was_slow: bool = False

    def with_reading(self, leases: Mapping[str, LauncherLease | None], now: float) -> LeaseWatch:
        """Apply one successful reading of all leases of the latest term."""
        gap = 0.0 if self.read_at is None else now - self.read_at
        is_slow = gap > RENEW_SECONDS
        # A new or rewritten file is a change, but a deleted file is not.
        has_changed = any(entry not in self.leases.items() for entry in leases.items())
        # A storage outage that delayed this reading may have prevented the renewals too, so the
        # expiry restarts. It does so only once, or leases on slow storage would never expire.
        is_first_slow_reading = is_slow and not self.was_slow

        if has_changed or is_first_slow_reading:
            unchanged_seconds = 0.0
            was_slow = is_slow
        else:
            unchanged_seconds = self.unchanged_seconds + min(gap, RENEW_SECONDS)
            was_slow = self.was_slow
        return LeaseWatch(
            leases,
            unchanged_seconds=unchanged_seconds,
            read_at=now,
            renewed_lease=self._find_renewed(leases),
            was_slow=was_slow,
        )

    def _find_renewed(self, leases: Mapping[str, LauncherLease | None]) -> LauncherLease | None:
        for name, lease in leases.items():
            # A lease that is seen for the first time may belong to a launcher that has died.
            was_rewritten = name in self.leases and lease != self.leases[name]
            if was_rewritten and lease is not None and lease.state != "stopping":
                return lease
        return None

    def verdict(self, broker: str, *, awaits_survivors: bool) -> Literal["free", "wait", "refuse"]:
        """Decide whether a submission that uses `broker` may request the next term.

        With `awaits_survivors`, it waits for live lease holders that may connect to `broker`.
        """
        if self.read_at is None:
            return "wait"
        if not self.leases or self.unchanged_seconds >= EXPIRY_SECONDS:
            return "free"
        if self.renewed_lease is None:
            return "wait"
        readable = [lease for lease in self.leases.values() if lease is not None]
        # This node may replace the one that ran the broker of the lease holders. They will then
        # continue their run on this node's broker, so it waits to join them instead of refusing.
        may_arrive = any(
            lease.broker == broker or lease.state == "disconnected" for lease in readable
        )
        if may_arrive and awaits_survivors:
            return "wait"
        return "refuse"

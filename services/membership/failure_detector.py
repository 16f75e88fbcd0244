"""Detects failed workers and decides when to remove them from the job.

A worker is declared dead after one conclusive observation, such as a process exit, or after two
independent inconclusive observations. A single inconclusive observation only marks the worker as
suspected. The next membership change is delayed briefly, so that related failures are handled
together.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterable, Mapping, Sequence
from typing import Literal, NamedTuple, TypeAlias

from reknit._utils.formatting import format_names
from reknit.events import Evidence, EvidenceSource, Member, WorkerHeartbeat
from reknit.network.gossip.config import TRAIN, Preset
from reknit.network.gossip.observers import Reachability, aggregate_reports, observers

from .observations import (
    has_heartbeat_since,
    is_cut_off,
    is_late,
    is_unresponsive,
    node_is_gone,
    phi_of,
)
from .phi_accrual import SLOW
from .state import LocalObservations, LogState, Worker, node_key

# ---------------------------------------------------------------------------------------------------- Kinds of evidence
# A worker is dead after one certain observation or after observations from two different channels.
# Anything less makes it a suspect. Observations from the same channel count once: a worker that
# loses its broker connection is both disconnected and missing heartbeats, but may still be training
# normally.
#
# To add a source, add it to `KINDS`, to `_collect_evidence` and to docs/design/membership.md.


Channel: TypeAlias = Literal["process", "broker", "dial", "ring", "work", "kernel", "peers"]


class EvidenceKind(NamedTuple):
    """Describes how one kind of worker failure evidence is observed, and whether it is conclusive by itself."""

    channel: Channel  # How the evidence was observed. Only different channels count as independent.
    certain: bool  # Whether one observation is enough to declare the worker dead.


KINDS: dict[EvidenceSource, EvidenceKind] = {
    "exit": EvidenceKind("process", certain=True),
    "dying": EvidenceKind("process", certain=True),
    "refused": EvidenceKind("process", certain=True),
    "verification": EvidenceKind("work", certain=True),
    "leave": EvidenceKind("process", certain=True),
    "join": EvidenceKind("process", certain=True),
    "disconnect": EvidenceKind("broker", certain=False),
    "heartbeat": EvidenceKind("broker", certain=False),
    "unreachable": EvidenceKind("dial", certain=False),
    "ring": EvidenceKind("ring", certain=False),
    "gossip": EvidenceKind("peers", certain=False),
    "progress": EvidenceKind(
        "work", certain=False
    ),  # Marked as certain once the worker has been stuck for `stuck_after`.
    "frozen": EvidenceKind("kernel", certain=False),
}


def make_evidence(
    source: EvidenceSource, about: str, observer: str, detail: str, *, certain: bool | None = None
) -> Evidence:
    """Create a record of evidence that a worker may have failed.

    `certain` specifies whether the evidence is conclusive by itself. The default depends on
    `source` (see `KINDS`).
    """
    weight = KINDS[source].certain if certain is None else certain
    return Evidence(about=about, source=source, observer=observer, detail=detail, certain=weight)


def is_conclusive(evidence: Iterable[Evidence]) -> bool:
    """Return whether this evidence is sufficient to declare a worker dead."""
    seen = list(evidence)
    channels = {KINDS[item.source].channel for item in seen if item.source in KINDS}
    return any(item.certain for item in seen) or len(channels) >= 2


# ---------------------------------------------------------------------------------------------------------- The verdict


MIN_STALL = 1.0
"""Minimum seconds that the ring must wait before the stall counts against a worker on an
unresponsive node.
"""
# The ring must also have waited this many step times, because a long step is not a failure.
LONG_STEPS = 3.0
REPORT_TTL = 3.0  # Seconds for which an agent's reachability report is valid.
NO_REPORTS = Reachability({}, frozenset())


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The failure detector's result: which workers of a job are dead, finished, suspected of failure, or slow."""

    dead: Mapping[str, tuple[Evidence, ...]]  # Workers with sufficient failure evidence.
    done: frozenset[str]  # Members that finished or left gracefully.
    suspect: Mapping[str, tuple[Evidence, ...]]  # Workers with insufficient failure evidence.
    slow: frozenset[str]  # Members whose heartbeats are late.
    # Members with late heartbeats on nodes that some observers, but too few, report as unreachable.
    between: frozenset[str] = frozenset()
    # Members on unreachable nodes whose heartbeats are just starting to be late.
    nearly: frozenset[str] = frozenset()

    @property
    def gone(self) -> frozenset[str]:
        """The workers that have died, finished training or left the job."""
        return frozenset(self.dead) | self.done

    @property
    def unstable(self) -> frozenset[str]:
        """The workers whose heartbeats are late, but for which there is not yet enough evidence of a failure."""
        return (self.slow & frozenset(self.suspect)) | self.between

    @property
    def certain(self) -> bool:
        """Whether the evidence against every dead worker is conclusive, so that they can be removed without delay."""
        return all(any(e.certain for e in evidence) for evidence in self.dead.values())


@dataclasses.dataclass(frozen=True, slots=True)
class RingWaits:
    """The workers that are blocked in the all-reduce and those that are computing, according to their heartbeats."""

    waiting: tuple[WorkerHeartbeat, ...]  # Latest heartbeats of the waiting workers.
    computing: frozenset[str]  # Workers whose heartbeats show that they are computing.
    waited: float = 0.0  # Longest wait so far, in seconds.
    step: float = 0.0  # Longest step time of the waiting workers, in seconds.
    blocked: str = ""  # Names of the waiting workers, for messages.


def classify_workers(log_state: LogState, local: LocalObservations, now: float) -> Verdict:
    """Classify each worker of a job as dead, finished, suspected or slow, based on the evidence of failures."""
    dead: dict[str, tuple[Evidence, ...]] = {}
    suspect: dict[str, tuple[Evidence, ...]] = {}
    done: set[str] = set()
    slow: set[str] = set()
    between: set[str] = set()
    nearly: set[str] = set()
    named = frozenset(worker for _, worker in local.noticed) | local.disconnected.keys()
    candidates = [  # Usually empty, which skips the more expensive checks below.
        m
        for m in log_state.members
        if m.worker in named
        or log_state.ending(m) is not None
        or not _is_healthy(log_state, local, m, now)
    ]
    ring_waits, reached = (
        (_ring_waits(log_state, local, now), compute_reachability(log_state, local, now))
        if candidates
        else (RingWaits((), frozenset()), NO_REPORTS)
    )
    for member in candidates:
        ending = log_state.ending(member)
        if ending is not None and ending.how in ("finished", "left"):
            done.add(member.worker)
            continue
        # Heartbeats are late from both the worker and its agent.
        missed = is_late(local, member.worker, now) and is_late(local, node_key(member.node), now)
        by = reached.out.get(member.node, ()) if missed else ()
        evidence = (
            *_heartbeat_evidence(log_state, local, member, by, now),
            *_collect_evidence(log_state, local, member, ring_waits, now),
        )
        if ending is not None:
            evidence = (ending.evidence, *evidence)
        if is_conclusive(evidence):
            dead[member.worker] = evidence
        elif evidence:
            suspect[member.worker] = evidence
        if phi_of(local, member.worker, now) >= SLOW:
            slow.add(member.worker)
        if missed and member.node in reached.unstable:
            between.add(member.worker)
        if not missed and member.node in reached.out and phi_of(local, member.worker, now) > 0.0:
            nearly.add(member.worker)
    return Verdict(
        dead, frozenset(done), suspect, frozenset(slow), frozenset(between), frozenset(nearly)
    )


def _is_healthy(log_state: LogState, local: LocalObservations, member: Member, now: float) -> bool:
    """Return whether a member's heartbeats are on time and its current step has not exceeded the stuck timeout."""
    if phi_of(local, member.worker, now) > 0.0:
        return False
    working = local.working.get(member.worker)
    return (
        working is None
        or log_state.spec is None
        or now - working[2] <= log_state.spec.ring_stuck_after
    )


def _collect_evidence(
    log_state: LogState, local: LocalObservations, member: Member, ring_waits: RingWaits, now: float
) -> tuple[Evidence, ...]:
    worker = log_state.workers.get(member.worker)
    if worker is None or worker.incarnation != member.incarnation:
        return ()
    found: list[Evidence | None] = [
        _disconnect(local, member, now),
        _unreachable(log_state, local, worker, now),
        *_neighbor_evidence(log_state, local, member),
        _frozen(log_state, local, worker),
        _progress(log_state, local, member, ring_waits, now),
    ]
    return tuple(e for e in found if e is not None)


def _disconnect(local: LocalObservations, member: Member, now: float) -> Evidence | None:
    if member.worker not in local.disconnected or is_cut_off(local, now):
        return None
    return make_evidence("disconnect", member.worker, "broker", "disconnected from the broker")


def _heartbeat_evidence(
    log_state: LogState, local: LocalObservations, member: Member, by: tuple[str, ...], now: float
) -> tuple[Evidence, ...]:
    """Return the evidence that a worker has failed, based on its missed heartbeats and on reports from other nodes.

    If other nodes report the worker's node as unreachable, fewer missed heartbeats are required.
    """
    worker = log_state.workers.get(member.worker)
    found = []
    if worker is None or worker.incarnation != member.incarnation:
        return ()
    if by or is_unresponsive(local, member.worker, now):
        silence = local.streams[member.worker].silence(now)
        phi = phi_of(local, member.worker, now)
        text = f"no heartbeat for {silence:.1f} s (phi {phi:.0f})"
        found.append(make_evidence("heartbeat", member.worker, "membership", text))
    if by:
        text = f"node {member.node} is unreachable from {', '.join(by)}"
        found.append(make_evidence("gossip", member.worker, "gossip", text))
    return tuple(found)


def _unreachable(
    log_state: LogState, local: LocalObservations, worker: Worker, now: float
) -> Evidence | None:
    at = local.noticed.get(("unreachable", worker.worker))
    if at is None or is_cut_off(local, now):
        return None
    if not worker.unreachable or has_heartbeat_since(log_state, local, worker.worker, at):
        return None
    detail = f"{worker.address} is unreachable ({worker.unreachable})"
    return make_evidence("unreachable", worker.worker, "membership", detail)


def _neighbor_evidence(
    log_state: LogState, local: LocalObservations, member: Member
) -> list[Evidence]:
    """Return evidence that a worker has failed, based on ring neighbors that lost their connection to it.

    When a connection breaks, both ends close their other connections, so reports propagate around
    the ring. Reports are therefore ignored if the worker has itself reported a broken connection,
    or has sent a heartbeat since.
    """
    at = local.noticed.get(("ring", member.worker))
    reported_break = any(b.worker == member.worker for b in log_state.breaks)
    if at is None or reported_break or has_heartbeat_since(log_state, local, member.worker, at):
        return []
    reports = {b.worker: b for b in log_state.breaks if b.peer == member.worker}
    return [
        make_evidence(
            "ring",
            member.worker,
            b.worker,
            f"{b.worker} lost its connection" + (f" ({b.error})" if b.error else ""),
        )
        for b in reports.values()
    ]


def _frozen(log_state: LogState, local: LocalObservations, worker: Worker) -> Evidence | None:
    at = local.noticed.get(("frozen", worker.worker))
    if not worker.frozen or at is None or has_heartbeat_since(log_state, local, worker.worker, at):
        return None
    return make_evidence(
        "frozen",
        worker.worker,
        f"agent of {worker.node}",
        f"process is frozen (state {worker.frozen})",
    )


def _ring_waits(log_state: LogState, local: LocalObservations, now: float) -> RingWaits:
    """Determine from heartbeats which workers are blocked in the all-reduce and which are still computing."""
    waiting = []
    computing = set()
    for member in log_state.members:
        heartbeat = local.heartbeats.get(member.worker)
        if (
            heartbeat is None
            or heartbeat.incarnation != member.incarnation
            or heartbeat.generation < log_state.oldest_running_generation
        ):
            continue
        if is_unresponsive(local, member.worker, now):
            continue
        if heartbeat.phase == "reduce" or (
            heartbeat.phase == "finish" and log_state.ending(member) is None
        ):
            # After the last step, workers wait until all have left the training loop.
            waiting.append(heartbeat)
        elif heartbeat.phase in ("compute", "user", "evaluate"):
            computing.add(member.worker)
    waited = max((p.in_phase + local.streams[p.worker].silence(now) for p in waiting), default=0.0)
    step = max((p.step_seconds for p in waiting), default=0.0)
    return RingWaits(tuple(waiting), frozenset(computing), waited, step, _waiting_names(waiting))


def _progress(
    log_state: LogState, local: LocalObservations, member: Member, ring_waits: RingWaits, now: float
) -> Evidence | None:
    if not ring_waits.waiting or log_state.spec is None:
        return None
    working = local.working.get(member.worker)
    limit = log_state.spec.ring_stuck_after
    if working is not None and working[0] == member.incarnation and now - working[2] > limit:
        # A worker that is between steps or evaluating blocks the next step.
        waiting = [p for p in ring_waits.waiting if p.worker != member.worker]
        waits = [
            p.in_phase + local.streams[p.worker].silence(now)
            for p in waiting
            if p.step >= working[1]
        ]
        took = min(now - working[2], max(waits, default=0.0))
        if took > limit:
            detail = (
                f"stuck at step {working[1]} for {took:.0f} s (timeout {limit:g} s), blocking "
                f"{_waiting_names(waiting)}"
            )
            return make_evidence("progress", member.worker, "membership", detail, certain=True)
    gone = is_unresponsive(local, member.worker, now) and node_is_gone(local, member.node, now)
    if not gone or ring_waits.computing:
        return None  # The ring may be waiting for a worker that is still computing.
    # The unresponsive member itself is not in `ring_waits.waiting`.
    if ring_waits.waited <= max(MIN_STALL, LONG_STEPS * ring_waits.step):
        return None
    return make_evidence(
        "progress",
        member.worker,
        "membership",
        f"blocking {ring_waits.blocked} for {ring_waits.waited:.1f} s",
    )


def _waiting_names(waiting: Sequence[WorkerHeartbeat]) -> str:
    """Format the names of the blocked workers for a message, truncating a long list."""
    return format_names(sorted(p.worker for p in waiting), 4)


def compute_reachability(log_state: LogState, local: LocalObservations, now: float) -> Reachability:
    """Find the nodes that their neighbors cannot reach, from the recent reports in the agents' heartbeats."""
    recent = {node: silent for node, (at, silent) in local.reports.items() if now - at < REPORT_TTL}
    reports = {node: silent for node, silent in recent.items() if silent is not None}
    if not reports or log_state.spec is None:
        return NO_REPORTS
    names = tuple(
        sorted(name for name, node in log_state.nodes.items() if node.gossip and not node.left)
    )
    watched = _watched(names, TRAIN)
    isolated = frozenset(node for node, silent in recent.items() if silent is None)
    return aggregate_reports(
        {node: silent for node, silent in reports.items() if node in watched},
        watched,
        TRAIN,
        isolated,
    )


@functools.lru_cache(maxsize=16)
def _watched(names: tuple[str, ...], preset: Preset) -> dict[str, tuple[str, ...]]:
    return observers(names, preset)


# ------------------------------------------------------------------------------------------------- Batching of failures
# A death with certain evidence is only delayed for information that arrives within milliseconds:
# the result of a probe in progress or, if several workers died, further deaths, because processes
# that are killed together exit one by one. Other deaths wait until the set of failed workers has
# been stable for `SETTLE` and no other member is unstable, but at most `MAX_DELAY`. This is the cut
# detection of Rapid (Suresh et al., 2018). A broken link without a death waits slightly longer, in
# case a death turns out to be the cause.


SETTLE = 0.1
MAX_DELAY = 3.0
UNSTABLE_WAIT = 0.5  # Maximum seconds that a membership change waits for unstable members.
CHECK_WAIT = 0.05  # Maximum seconds that a certain death waits for the results of urgent probes.
BURST = 0.03
BURST_EACH = 0.015
"""Seconds to wait for further failures after two workers have died, and the extra wait per
additional failure.

A machine that is tearing down many processes is slow to schedule the agent that reports them.
"""
MAX_BURST = 0.15
RELINK = 0.15
"""Seconds from the first report of a broken connection until the ring is rebuilt.

Doubles with each retry.
"""
# Replaces `RELINK` if a worker broke the link because results diverged, since no death will follow.
DIVERGED = 0.01


def is_removal_due(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    """Return whether the workers that have failed or left should be removed from the job now."""
    gone = removable_workers(log_state, verdict)
    if not gone:
        return False
    since = now - local.gone_since
    if since >= MAX_DELAY:
        return True
    stable = now - local.gone_changed >= SETTLE
    if not verdict.certain:
        return stable and (since >= UNSTABLE_WAIT or not verdict.unstable)
    staying = [m for m in log_state.members if m.worker not in gone]
    if not verdict.dead and any(log_state.is_leaving(m) for m in staying):
        return stable  # Workers that leave at the same step boundary share one membership change.
    if since < CHECK_WAIT and _probes_pending(log_state, local, verdict, now):
        return False
    quiet = BURST + BURST_EACH * max(0, len(verdict.dead) - 2)
    return (
        since >= MAX_BURST
        or now - local.gone_changed >= quiet
        or not _is_burst(log_state, local, verdict, now)
    )


def removable_workers(log_state: LogState, verdict: Verdict) -> frozenset[str]:
    """Return the workers that have died, finished or left, and must be removed by a membership change.

    After the run has completed, a finished worker only counts if it finished in an earlier
    generation. Its new neighbors would otherwise wait for a worker that has already left the
    training loop.
    """
    if not log_state.completed():
        return verdict.gone
    return frozenset(verdict.dead) | {
        m.worker for m in log_state.members if _finished_before(log_state, m)
    }


def _finished_before(log_state: LogState, member: Member) -> bool:
    ending = log_state.ending(member)
    return (
        ending is not None
        and ending.how == "finished"
        and 0 < ending.generation < log_state.generation
    )


def _probes_pending(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    processes = {m.worker: m.incarnation for m in log_state.members if m.worker not in verdict.gone}
    return any(
        check.urgent and processes.get(worker) == check.incarnation and now - check.at < CHECK_WAIT
        for worker, check in local.checks.items()
    )


def _is_burst(log_state: LogState, local: LocalObservations, verdict: Verdict, now: float) -> bool:
    """Return whether several workers have failed and more failures are likely.

    The loss of a single node is excluded.
    """
    nodes = {m.node for m in log_state.members if m.worker in verdict.dead}
    left = {m.node for m in log_state.members if m.worker not in verdict.gone}
    gone = all(log_state.has_left(node) or node_is_gone(local, node, now) for node in nodes)
    return len(verdict.dead) > 1 and not (gone and len(nodes) == 1 and not nodes & left)


def is_ring_rebuild_due(
    log_state: LogState, local: LocalObservations, verdict: Verdict, now: float
) -> bool:
    """Return whether to rebuild the ring with the same workers, because a connection broke but no worker died."""
    if not log_state.breaks or verdict.dead or local.breaks_since is None:
        return False
    return now - local.breaks_since >= ring_rebuild_delay(log_state)


def ring_rebuild_delay(log_state: LogState) -> float:
    """Return the seconds to wait after a broken connection before the ring is rebuilt with the same workers."""
    first = DIVERGED if any(b.diverged for b in log_state.breaks) else RELINK
    wait: float = min(first * 2 ** min(log_state.relinks, 8), MAX_DELAY)
    return wait

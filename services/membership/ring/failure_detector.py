"""Detects the failed workers of a ring.

A worker is declared dead after one *certain* observation: its process has ended, or its computation
has blocked the ring for `--stuck-after`. It is also declared dead after observations from two of
these independent channels, which `evidence.KINDS` defines:

* The broker: missed heartbeats or a disconnect.
* A TCP probe that fails.
* A ring neighbor that has lost its connection.
* Gossip, in which other nodes report the worker's node as unreachable.
* The kernel, which shows the process as frozen.
* The progress of the ring, which waits while the worker's node is unresponsive.

One channel alone makes the worker *suspected*. `failure_batching` decides when dead workers are
removed.

For example, a worker that misses heartbeats may only be holding the GIL, so it is suspected. If a
ring neighbor also loses its connection to that worker, the worker is declared dead.

*Phi* rates a sender's silence: at phi = n, a healthy sender would be silent for that long with a
probability of 10**-n (see `phi_accrual`). The thresholds are, in ascending order:

    above 0           A heartbeat is overdue, so the member is examined. Until then, phi is 0.
    LATE_PHI          It is *late*, which confirms reports that its node is unreachable.
    SLOW_PHI          It is *slow*. If it is also suspected, it can delay the removal of others.
    UNRESPONSIVE_PHI  It is *unresponsive*, which is an observation of the broker channel.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Iterator, Mapping, Sequence

from reknit._utils.formatting import format_names
from reknit.events import Evidence, Member, WorkerHeartbeat
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import Reachability, aggregate_reports, observers
from reknit.services.membership.evidence import is_conclusive, make_evidence
from reknit.services.membership.local_state import LocalObservations, node_key
from reknit.services.membership.observations import (
    has_open_report,
    is_cut_off,
    is_late,
    is_unresponsive,
    node_is_gone,
    phi_of,
)
from reknit.services.membership.participants import Worker
from reknit.services.membership.phi_accrual import SLOW_PHI
from reknit.services.membership.state import LogState

# Minimum seconds that the ring must wait before the stall counts against a worker on an
# unresponsive node.
MIN_STALL_SECONDS = 1.0
# The ring must also have waited this many step times, because a long step is not a failure.
MIN_STALL_STEPS = 3.0
# Seconds for which an agent's reachability report is valid.
REPORT_TTL = 3.0

# A member notices a new generation only between micro-batches, so it may connect late.
RECOVERY_STUCK_FACTOR = 10

COMPUTING_PHASES = ("starting", "compute", "user", "evaluate")

NO_REPORTS = Reachability({}, frozenset())
# The maximum number of workers that a message lists.
_MAX_NAMES = 4


@dataclasses.dataclass(frozen=True, slots=True)
class Verdict:
    """The failure detector's result: which workers are dead, finished, suspected or slow.

    `dead`, `done` and `suspect` are disjoint. The remaining sets can include any member that is not
    `done`.

    Attributes:
        dead: Workers with sufficient failure evidence.
        done: Members that finished or left gracefully.
        suspect: Workers with insufficient failure evidence.
        slow: Members that have reached `SLOW_PHI`.
        disputed: Members with late heartbeats on nodes that some observers, but too few, report as
            unreachable.
        nearly_dead: Members with an overdue heartbeat on unreachable nodes. Such a member is dead
            once both it and its agent are late, so the caller should check again soon.
    """

    dead: Mapping[str, tuple[Evidence, ...]]
    done: frozenset[str]
    suspect: Mapping[str, tuple[Evidence, ...]]
    slow: frozenset[str]
    disputed: frozenset[str] = frozenset()
    nearly_dead: frozenset[str] = frozenset()
    awaits_ring: bool = False  # Whether a member cannot continue without a new ring.

    @property
    def gone(self) -> frozenset[str]:
        """The workers that have died, finished training or left the job."""
        return frozenset(self.dead) | self.done

    @property
    def unstable(self) -> frozenset[str]:
        """The workers that are disputed, or both slow and suspected."""
        return (self.slow & frozenset(self.suspect)) | self.disputed

    @property
    def certain(self) -> bool:
        """Whether there is certain evidence against every dead worker."""
        return all(any(item.certain for item in evidence) for evidence in self.dead.values())


@dataclasses.dataclass(frozen=True, slots=True)
class RingWaits:
    """The workers whose heartbeats show that they are blocked in the all-reduce, or computing."""

    waiting: tuple[WorkerHeartbeat, ...]  # Latest heartbeats of the waiting workers.
    computing: frozenset[str]  # Workers whose heartbeats show that they are computing.
    wait_seconds: float = 0.0  # Longest wait so far, in seconds.
    step_seconds: float = 0.0  # Longest step time of the waiting workers, in seconds.
    waiting_names: str = ""  # Names of the waiting workers, for messages.


def classify_workers(log_state: LogState, local: LocalObservations, now: float) -> Verdict:
    """Classify the members of a ring by the evidence of their failure."""
    reported = {
        worker for _, worker in local.liveness.failure_reported_at
    } | local.liveness.disconnected.keys()
    candidates = [
        member
        for member in log_state.members
        if member.worker in reported or not _is_healthy(log_state, local, member, now)
    ]
    if not candidates:  # The usual case skips the more expensive checks below.
        return Verdict(dead={}, done=frozenset(), suspect={}, slow=frozenset())

    ring_waits = _ring_waits(log_state, local, now)
    reachability = compute_reachability(log_state, local, now)
    dead: dict[str, tuple[Evidence, ...]] = {}
    suspect: dict[str, tuple[Evidence, ...]] = {}
    done: set[str] = set()
    slow: set[str] = set()
    disputed: set[str] = set()
    nearly_dead: set[str] = set()
    for member in candidates:
        ending = log_state.termination_of(member)
        if ending is not None and ending.is_graceful:
            done.add(member.worker)
            continue

        phi = phi_of(local, member.worker, now)
        if phi >= SLOW_PHI:
            slow.add(member.worker)

        # A node that its peers cannot reach may be alive, so heartbeats must confirm the gossip.
        reporters: tuple[str, ...] = ()
        if _are_worker_and_agent_late(local, member, now):
            reporters = reachability.unreachable.get(member.node, ())
            if member.node in reachability.unstable:  # Too few observers have reported the node.
                disputed.add(member.worker)
        elif member.node in reachability.unreachable and phi > 0.0:
            nearly_dead.add(member.worker)

        evidence = tuple(
            _collect_evidence(
                log_state, local, member, now, reporters=reporters, ring_waits=ring_waits
            )
        )
        if is_conclusive(evidence):
            dead[member.worker] = evidence
        elif evidence:
            suspect[member.worker] = evidence

    return Verdict(
        dead=dead,
        done=frozenset(done),
        suspect=suspect,
        slow=frozenset(slow),
        disputed=frozenset(disputed),
        nearly_dead=frozenset(nearly_dead),
        awaits_ring=bool(done)
        and any(
            heartbeat.phase in ("recover", "sync", "wait")
            for heartbeat in live_heartbeats(log_state, local, now)
        ),
    )


def _are_worker_and_agent_late(local: LocalObservations, member: Member, now: float) -> bool:
    return is_late(local, member.worker, now) and is_late(local, node_key(member.node), now)


def _is_healthy(log_state: LogState, local: LocalObservations, member: Member, now: float) -> bool:
    """Return whether a member is running, sends its heartbeats on time, and is not stuck."""
    if log_state.termination_of(member) is not None or phi_of(local, member.worker, now) > 0.0:
        return False
    return _computing_seconds(local, member, now) <= log_state.settings.ring_stuck_after


def _computing_seconds(local: LocalObservations, member: Member, now: float) -> float:
    heartbeat = local.liveness.heartbeats.get(member.worker)
    if heartbeat is None or heartbeat.incarnation != member.incarnation:
        return 0.0
    return longest_wait(local, [heartbeat], now) if heartbeat.phase in COMPUTING_PHASES else 0.0


def live_heartbeats(
    log_state: LogState, local: LocalObservations, now: float
) -> Iterator[WorkerHeartbeat]:
    """Yield the latest heartbeats of the responsive members that have not ended."""
    for member in log_state.members:
        heartbeat = local.liveness.heartbeats.get(member.worker)
        if heartbeat is None or heartbeat.incarnation != member.incarnation:
            continue
        if not log_state.termination_of(member) and not is_unresponsive(local, member.worker, now):
            yield heartbeat


def _collect_evidence(
    log_state: LogState,
    local: LocalObservations,
    member: Member,
    now: float,
    *,
    reporters: Sequence[str],
    ring_waits: RingWaits,
) -> Iterator[Evidence]:
    """Yield all evidence against a member. `reporters` are the nodes that cannot reach its node."""
    if ending := log_state.termination_of(member):
        yield ending.evidence
    worker = log_state.worker_of(member)
    if worker is None:
        return

    yield from _heartbeat_evidence(local, member, reporters, now)
    yield from _connection_evidence(log_state, local, worker, now)
    yield from _neighbor_evidence(log_state, local, member)
    if worker.frozen_state and has_open_report(log_state, local, "frozen", worker.worker):
        detail = f"process is frozen (state {worker.frozen_state})"
        yield make_evidence("frozen", worker.worker, f"agent of {worker.node}", detail)
    if stuck := _stuck_evidence(log_state, local, member, ring_waits, now):
        yield stuck
    elif blocking := _blocking_evidence(local, member, ring_waits, now):
        yield blocking


def _heartbeat_evidence(
    local: LocalObservations, member: Member, reporters: Sequence[str], now: float
) -> Iterator[Evidence]:
    """Yield the evidence from missed heartbeats and from the reports of other nodes.

    If other nodes report the worker's node as unreachable, fewer missed heartbeats are required.
    """
    if reporters or is_unresponsive(local, member.worker, now):
        silence = local.liveness.heartbeat_windows[member.worker].silence(now)
        phi = phi_of(local, member.worker, now)
        detail = f"no heartbeat for {silence:.1f} s (phi {phi:.0f})"
        yield make_evidence("heartbeat", member.worker, "membership", detail)
    if reporters:
        detail = f"node {member.node} is unreachable from {', '.join(reporters)}"
        yield make_evidence("gossip", member.worker, "gossip", detail)


def _connection_evidence(
    log_state: LogState, local: LocalObservations, worker: Worker, now: float
) -> Iterator[Evidence]:
    """Yield the evidence from a worker's broker connection and from TCP probes."""
    if is_cut_off(local, now):
        return  # This service has lost contact with all workers, so the fault is probably local.
    if worker.worker in local.liveness.disconnected:
        yield make_evidence("disconnect", worker.worker, "broker", "disconnected from the broker")
    if worker.probe_error and has_open_report(log_state, local, "unreachable", worker.worker):
        detail = f"{worker.address} is unreachable ({worker.probe_error})"
        yield make_evidence("unreachable", worker.worker, "membership", detail)


def _neighbor_evidence(
    log_state: LogState, local: LocalObservations, member: Member
) -> Iterator[Evidence]:
    """Yield the evidence from ring neighbors that lost their connection to a worker.

    When a connection breaks, both ends close their other connections, so reports propagate around
    the ring. Reports are therefore ignored if the worker has itself reported a broken connection,
    or has sent a heartbeat since.
    """
    if any(report.worker == member.worker for report in log_state.breaks):
        return
    if not has_open_report(log_state, local, "ring", member.worker):
        return

    reports = {report.worker: report for report in log_state.breaks if report.peer == member.worker}
    for neighbor, report in reports.items():
        detail = f"{neighbor} lost its connection"
        if report.error:
            detail += f" ({report.error})"
        yield make_evidence("ring", member.worker, neighbor, detail)


def _ring_waits(log_state: LogState, local: LocalObservations, now: float) -> RingWaits:
    """Determine which workers are blocked in the all-reduce and which are still computing."""
    waiting = []
    computing = set()
    for heartbeat in live_heartbeats(log_state, local, now):
        if heartbeat.phase in ("reduce", "finish"):
            if heartbeat.generation >= log_state.oldest_running_generation:
                waiting.append(heartbeat)
        elif heartbeat.phase == "recover" or (heartbeat.phase == "wait" and log_state.breaks):
            waiting.append(heartbeat)
        elif heartbeat.phase in COMPUTING_PHASES:
            computing.add(heartbeat.worker)
    waited = longest_wait(local, waiting, now)
    step = max((heartbeat.step_seconds for heartbeat in waiting), default=0.0)
    return RingWaits(tuple(waiting), frozenset(computing), waited, step, _waiting_names(waiting))


def longest_wait(local: LocalObservations, waiting: Sequence[WorkerHeartbeat], now: float) -> float:
    """Return the most seconds that any of these workers has spent in its phase."""
    waits = (
        heartbeat.in_phase + local.liveness.heartbeat_windows[heartbeat.worker].silence(now)
        for heartbeat in waiting
    )
    return max(waits, default=0.0)


def _stuck_evidence(
    log_state: LogState, local: LocalObservations, member: Member, ring_waits: RingWaits, now: float
) -> Evidence | None:
    """Return certain evidence if a worker's computation has blocked its peers for too long."""
    busy = _computing_seconds(local, member, now)
    limit = log_state.settings.ring_stuck_after
    if busy <= limit:
        return None
    step = local.liveness.heartbeats[member.worker].step
    recovering = [peer for peer in ring_waits.waiting if peer.phase in ("recover", "wait")]
    # A worker that is between steps or evaluating blocks the next step.
    blocked = [peer for peer in ring_waits.waiting if peer not in recovering and peer.step >= step]
    factor = RECOVERY_STUCK_FACTOR if log_state.workers[member.worker].has_state else 1
    for peers, timeout in (blocked, limit), (recovering, factor * limit):
        seconds = min(busy, longest_wait(local, peers, now))
        if seconds > timeout:
            detail = (
                f"stuck at step {step} for {seconds:.0f} s (timeout {timeout:g} s), blocking "
                f"{_waiting_names(peers)}"
            )
            return make_evidence("progress", member.worker, "membership", detail, certain=True)
    return None


def _blocking_evidence(
    local: LocalObservations, member: Member, ring_waits: RingWaits, now: float
) -> Evidence | None:
    """Return evidence if the whole ring is waiting while a worker and its node are unresponsive."""
    if not is_unresponsive(local, member.worker, now) or not node_is_gone(local, member.node, now):
        return None
    if ring_waits.computing:
        return None  # The ring may be waiting for a worker that is still computing.
    # The unresponsive member itself is not in `ring_waits.waiting`.
    if ring_waits.wait_seconds <= max(MIN_STALL_SECONDS, MIN_STALL_STEPS * ring_waits.step_seconds):
        return None

    detail = f"blocking {ring_waits.waiting_names} for {ring_waits.wait_seconds:.1f} s"
    return make_evidence("progress", member.worker, "membership", detail)


def _waiting_names(waiting: Sequence[WorkerHeartbeat]) -> str:
    """Format the names of the blocked workers for a message, truncating a long list."""
    return format_names(sorted(heartbeat.worker for heartbeat in waiting), _MAX_NAMES)


def compute_reachability(log_state: LogState, local: LocalObservations, now: float) -> Reachability:
    """Find the nodes that their neighbors cannot reach, from the agents' recent reports."""
    recent = {
        node: report
        for node, report in local.liveness.reachability_reports.items()
        if now - report.at < REPORT_TTL
    }
    reports = {
        node: report.unreachable for node, report in recent.items() if not report.is_isolated
    }
    if not reports:
        return NO_REPORTS

    names = sorted(name for name, node in log_state.present_nodes.items() if node.gossip_address)
    # `TRAIN` is the default gossip preset, which determines the observers of each node.
    watched = _cached_observers(tuple(names))
    isolated = frozenset(node for node, report in recent.items() if report.is_isolated)
    relevant = {node: peers for node, peers in reports.items() if node in watched}
    return aggregate_reports(relevant, watched, TRAIN, isolated)


@functools.lru_cache(maxsize=16)
def _cached_observers(names: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    return observers(names, TRAIN)

"""Detects the failed members of a ring, and batches their removal.

A member is *dead* if the evidence against it is conclusive (see `evidence`), and *suspect* if there
is less. For example, a worker that misses heartbeats may only be holding the GIL, so it is a
suspect. If a ring neighbor also loses its connection to that worker, the worker is dead.

*Phi* rates a sender's silence (see `observations`). Its thresholds are, in ascending order:

    above 0           A heartbeat is overdue, so the member is examined.
    LATE_PHI          It is *late*, which confirms reports that its node is unreachable.
    SLOW_PHI          If it is also a suspect, it can delay the removal of others.
    UNRESPONSIVE_PHI  It is *unresponsive*, which is evidence of the broker channel.
"""

from __future__ import annotations

import functools
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence

from reknit._utils.formatting import format_names
from reknit.events import Evidence, EvidenceSource, Member, WorkerHeartbeat
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import Reachability, aggregate_reports, observers
from reknit.services.membership.evidence import is_conclusive, make_evidence
from reknit.services.membership.observations import (
    LATE_PHI,
    SLOW_PHI,
    LocalObservations,
    PendingRemoval,
    node_key,
)

from .state import RingState, Termination, Worker

# A stall counts against a worker on an unresponsive node after this many seconds and step times.
MIN_STALL_SECONDS = 1.0
MIN_STALL_STEPS = 3.0
WARMUP_FACTOR = 10  # Multiplies `--stuck-after` for a worker's first micro-batch.
REPORT_TTL = 3.0  # Seconds for which an agent's reachability report is valid.
CONNECT_SECONDS = 1.75  # A member reports within this time that it cannot connect to its successor.

# The seconds for which a removal waits:
MAX_DELAY = 3.0  # At most.
SETTLE_SECONDS = 0.1  # After the set of failed workers has changed.
UNSTABLE_WAIT = 0.5  # For members with some evidence against them.
PROBE_WAIT = 0.05  # For the probe of a member that has just disconnected.
FINISH_WAIT = 0.35  # After the last step, for a heartbeat that corrects an outdated phase.
# For each death in a burst. A machine that tears down many processes is slow to report them.
BURST_WAIT_PER_FAILURE = 0.015
MAX_BURST_WAIT = 0.15

MAX_NAMES = 4  # The most workers that a message lists.
_COMPUTING_PHASES = ("starting", "warmup", "compute", "user", "trainer", "evaluate")

_cached_observers = functools.lru_cache(maxsize=16)(observers)


class Verdict:
    """The condition of a ring's members at one moment."""

    def __init__(self, log_state: RingState, local: LocalObservations) -> None:
        self._log_state = log_state
        self._local = local
        self._now = local.now
        self.dead: dict[str, list[Evidence]] = {}
        self.suspects: list[Worker] = []
        self.done: dict[str, Termination] = {}  # The members that finished or left gracefully.
        self.is_death_imminent = False  # Whether only late heartbeats have yet to confirm gossip.
        self._has_unstable_member = False

        reported = {worker for _, worker in local.failure_reported_at}
        reported.update(local.disconnected)
        for member in log_state.members:
            ending = log_state.termination_of(member)
            if ending and ending.is_graceful:
                self.done[member.worker] = ending
            elif ending or member.worker in reported or not self._is_healthy(member):
                self._examine(member, [ending.evidence] if ending else [])

        self.gone = frozenset(self.dead).union(self.done)
        self.staying = [member for member in log_state.members if member.worker not in self.gone]
        self.is_certain = all(any(item.certain for item in items) for items in self.dead.values())

    def _is_healthy(self, member: Member) -> bool:
        """Recognize the usual case, which skips the more expensive checks."""
        if self._local.phi(member.worker):
            return False
        return self._computing_seconds(member) <= self._log_state.spec.ring_stuck_after

    def _examine(self, member: Member, evidence: list[Evidence]) -> None:
        local, name = self._local, member.worker
        phi = local.phi(name)
        reporters = self._reachability.unreachable.get(member.node, ())
        # A node that its peers cannot reach may be alive, so heartbeats must confirm the gossip.
        if phi >= LATE_PHI and local.phi(node_key(member.node)) >= LATE_PHI:
            self._has_unstable_member |= member.node in self._reachability.unstable
        elif reporters:
            self.is_death_imminent |= phi > 0
            reporters = ()

        worker = self._log_state.worker_of(member)
        if worker:
            for source, observer, detail in self._signs_of_failure(worker, reporters):
                # If this service has lost contact with all workers, the fault is probably local.
                if source not in ("disconnect", "unreachable") or not local.is_cut_off:
                    evidence.append(make_evidence(source, name, observer, detail))
            hang = self._describe_hang(worker)
            if stall := hang or self._describe_blocking(worker):
                evidence.append(
                    make_evidence("progress", name, "membership", stall, certain=bool(hang))
                )
        if is_conclusive(evidence):
            self.dead[name] = evidence
        elif worker and evidence:
            self.suspects.append(worker)
            self._has_unstable_member |= phi >= SLOW_PHI

    def _signs_of_failure(
        self, worker: Worker, reporters: Sequence[str]
    ) -> Iterator[tuple[EvidenceSource, str, str]]:
        """Yield each source, observer and detail. `reporters` cannot reach the worker's node."""
        log_state, local, name = self._log_state, self._local, worker.worker
        if reporters or local.is_unresponsive(name):
            detail = f"no heartbeat for {self._silence(name):.1f} s"
            yield "heartbeat", "membership", f"{detail} (phi {local.phi(name):.0f})"
        if reporters:
            detail = f"node {worker.node} is unreachable from {', '.join(reporters)}"
            yield "gossip", "gossip", detail

        if name in local.disconnected:
            yield "disconnect", "broker", "disconnected from the broker"
        if worker.probe_error and self._has_open_report("unreachable", worker):
            detail = f"{worker.address} is unreachable ({worker.probe_error})"
            yield "unreachable", "membership", detail
            # This confirms no other evidence, because a healthy worker may be slow to reconnect.
            if self.has_not_reconnected(worker) and not local.is_local_outage:
                yield "disconnect", "broker", "not connected to the new broker"

        # Both ends of a broken link close their other links, so reports propagate around the ring.
        # They do not count against a worker that has itself reported a break.
        has_reported = any(report.worker == name for report in log_state.breaks)
        if not has_reported and self._has_open_report("ring", worker):
            errors = {each.worker: each.error for each in log_state.breaks if each.peer == name}
            for neighbor, error in errors.items():
                cause = f" ({error})" if error else ""
                yield "ring", neighbor, f"{neighbor} lost its connection{cause}"

        if worker.frozen_state and self._has_open_report("frozen", worker):
            detail = f"process is frozen (state {worker.frozen_state})"
            yield "frozen", f"agent of {worker.node}", detail

    def _has_open_report(self, source: EvidenceSource, worker: Worker) -> bool:
        """Return whether a worker was reported, and its process has sent no heartbeat since."""
        reported_at = self._local.failure_reported_at.get((source, worker.worker))
        if reported_at is None:
            return False
        window = self._local.windows.get(worker.worker)
        return not (window and window.last_received > reported_at and self._heartbeat(worker))

    def _describe_hang(self, worker: Worker) -> str | None:
        """Describe a computation that has blocked the worker's peers for too long."""
        busy = self._computing_seconds(worker)
        limit = self._log_state.spec.ring_stuck_after
        if busy <= limit:
            return None
        heartbeat = self._local.worker_heartbeats[worker.worker]
        if heartbeat.phase == "trainer" and not self._log_state.spec.stuck_after:
            return None  # A Trainer shows no progress while it saves, which may take any time.
        if heartbeat.phase == "warmup":
            limit *= WARMUP_FACTOR
        # A worker that is between steps or evaluating blocks the next step.
        peers = [peer for peer in self._activities["reduce"] if peer.step >= heartbeat.step]
        peers += self._activities["recover"]
        seconds = min(busy, max(map(self._seconds_in_phase, peers), default=0))
        if seconds <= limit:
            return None
        return (
            f"stuck at step {heartbeat.step} for {seconds:.0f} s (timeout {limit:g} s), blocking "
            f"{_names(peers)}"
        )

    def _describe_blocking(self, worker: Worker) -> str | None:
        """Describe a wait of the whole ring while a worker and its node are unresponsive."""
        if self._local.is_unresponsive(worker.worker) and self._local.is_gone(worker.node):
            return self._stall
        return None

    @functools.cached_property
    def _stall(self) -> str | None:
        waiting = self._activities["reduce"] + self._activities["recover"]
        if not waiting or self._activities["compute"]:
            return None  # The ring may be waiting for a worker that is still computing.
        seconds = max(map(self._seconds_in_phase, waiting))
        step_seconds = max(peer.step_seconds for peer in waiting)
        if seconds <= max(MIN_STALL_SECONDS, MIN_STALL_STEPS * step_seconds):
            return None
        return f"blocking {_names(waiting)} for {seconds:.1f} s"

    @functools.cached_property
    def _activities(self) -> defaultdict[str, list[WorkerHeartbeat]]:
        """The heartbeats of the responsive members by phase, with equivalent phases merged."""
        log_state = self._log_state
        activities = defaultdict(list)
        for member in log_state.members:
            heartbeat = self._heartbeat(member)
            is_silent = self._local.is_unresponsive(member.worker)
            if not heartbeat or is_silent or log_state.termination_of(member):
                continue
            phase: str = heartbeat.phase
            if phase in _COMPUTING_PHASES:
                phase = "compute"
            elif phase in ("reduce", "finish"):
                if heartbeat.generation < log_state.oldest_running_generation:
                    continue  # This wait has ended with its ring.
                phase = "reduce"
            elif phase == "wait" and log_state.breaks:
                phase = "recover"  # The rebuild may be waiting for a member to try its link.
            activities[phase].append(heartbeat)
        return activities

    @functools.cached_property
    def _reachability(self) -> Reachability:
        """The nodes that their observers cannot reach, according to the agents' recent reports."""
        reports = self._local.reachability_reports
        recent = [node for node in reports if self._now - reports[node].at < REPORT_TTL]
        if not recent:
            return Reachability({}, frozenset())
        isolated = frozenset(node for node in recent if reports[node].is_isolated)
        nodes = sorted(
            name for name, node in self._log_state.present_nodes.items() if node.gossip_address
        )
        watched = _cached_observers(tuple(nodes), TRAIN)
        relevant = {
            node: reports[node].unreachable
            for node in recent
            if node in watched and node not in isolated
        }
        return aggregate_reports(relevant, watched, TRAIN, isolated)

    def _heartbeat(self, member: Member | Worker) -> WorkerHeartbeat | None:
        heartbeat = self._local.worker_heartbeats.get(member.worker)
        return heartbeat if heartbeat and heartbeat.incarnation == member.incarnation else None

    def _silence(self, worker: str) -> float:
        return self._local.windows[worker].silence(self._now)

    def _seconds_in_phase(self, heartbeat: WorkerHeartbeat) -> float:
        return heartbeat.in_phase + self._silence(heartbeat.worker)

    def _computing_seconds(self, member: Member | Worker) -> float:
        heartbeat = self._heartbeat(member)
        if heartbeat and heartbeat.phase in _COMPUTING_PHASES:
            return self._seconds_in_phase(heartbeat)
        return 0.0

    def has_not_reconnected(self, worker: Worker) -> bool:
        """Return whether a member from a lost event log has not contacted this broker yet."""
        return worker.is_inherited and not self._heartbeat(worker)

    def is_responsive(self, joiner: Worker) -> bool:
        """Return whether a waiting worker shows no sign of failure."""
        # A broken link concerns an earlier incarnation.
        return all(source == "ring" for source, *_ in self._signs_of_failure(joiner, ()))

    def has_untried_links(self) -> bool:
        """Return whether a member has yet to find out if it can connect to its successor."""
        activities = self._activities
        if any(peer.generation < self._log_state.generation for peer in activities["compute"]):
            return True
        return any(
            peer.phase != "wait" and self._seconds_in_phase(peer) < CONNECT_SECONDS
            for peer in activities["recover"] + activities["sync"]
        )

    def pending_removal(self) -> PendingRemoval | None:
        """Return the members that the next change must remove, and since when they are known."""
        log_state, workers = self._log_state, self.gone
        # After the last step, the members finish one by one, which needs no change. However, they
        # never join another ring, so they must be removed if a peer waits for one.
        if (
            self.done
            and log_state.completions
            and not any(self._activities[phase] for phase in ("recover", "sync", "wait"))
        ):
            workers = frozenset(self.dead).union(
                name
                for name, ending in self.done.items()
                if 0 < ending.generation < log_state.generation
            )
        if not workers:
            return None
        previous = self._local.removal
        if previous and previous.workers == workers:
            return previous
        return PendingRemoval(workers, previous.started_at if previous else self._now, self._now)

    def removal_delay(self, removal: PendingRemoval) -> float:
        """Return the seconds until a removal is due, so that related failures cause one change."""
        log_state, now = self._log_state, self._now
        waited = now - removal.started_at
        unchanged = now - removal.changed_at
        delays = [0.0]
        if not self.dead and log_state.completions:
            delays.append(FINISH_WAIT - waited)
        elif not self.is_certain:  # This is the cut detection of Rapid (Suresh et al., 2018).
            delays.append(SETTLE_SECONDS - unchanged)
            if self._has_unstable_member:
                delays.append(UNSTABLE_WAIT - waited)
        elif not self.dead and any(map(log_state.is_leaving, self.staying)):
            # Workers that leave at the same step boundary share one membership change.
            delays.append(SETTLE_SECONDS - unchanged)
        else:
            for member in self.staying:
                probe = self._local.pending_probes.get(member.worker)
                if probe and probe.urgent and probe.incarnation == member.incarnation:
                    delays.append(PROBE_WAIT - max(waited, now - probe.at))
            if len(self.dead) > 1 and not self._is_loss_of_one_node():
                burst_wait = BURST_WAIT_PER_FAILURE * len(self.dead)
                delays.append(min(burst_wait - unchanged, MAX_BURST_WAIT - waited))
        return min(max(delays), MAX_DELAY - waited)

    def _is_loss_of_one_node(self) -> bool:
        """Return whether a lost node explains all deaths, so that no further one is expected."""
        node, *others = {each.node for each in self._log_state.members if each.worker in self.dead}
        if others or any(member.node == node for member in self.staying):
            return False
        return self._log_state.has_left(node) or self._local.is_gone(node)


def _names(heartbeats: Iterable[WorkerHeartbeat]) -> str:
    return format_names(sorted(heartbeat.worker for heartbeat in heartbeats), MAX_NAMES)

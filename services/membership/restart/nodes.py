"""Decides which nodes the next attempt may use, and how long the job waits for the others.

A restart is expensive, and missing heartbeats do not prove that a node has failed. Suppose that one
of four nodes stops sending heartbeats while the ranks are running:

* With ``--nnodes 2:4``, the job restarts on three nodes after ``--unresponsive-timeout``.
* With ``--nnodes 4``, it cannot restart without the node. It waits for ``join_timeout``, and fails.
* If the node holds the only copy of a *snapshot part*, which is one rank's share of the training
  state in memory, the job waits for ``join_timeout`` before it uses an older state.

A node that may have caused a failure is *blamed*, and must pass a new health check before it starts
ranks. It usually reports that it is ready before it is blamed, so each ``node.ready`` names the
attempt after which the node last passed its check. See docs/design/restart-mode.md.
"""

from __future__ import annotations

import functools
from collections.abc import Collection, Iterable

from reknit._utils.formatting import format_count, format_names
from reknit.events import Evidence, JobFinished, NodeReady
from reknit.events.job import JOIN_TIMEOUT
from reknit.job.run.sizes import in_effect, without_failures
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.observations import node_key
from reknit.services.membership.state import MembershipState, natural_sort_key

from .bad_nodes import judge
from .growth import withheld_nodes
from .state import Attempt, RestartState
from .world_sizes import (
    can_run,
    last_resort,
    permitted_node_counts,
    rank_counts,
    reason_against_nodes,
    select,
    select_size,
)

# All durations are in seconds.
SUSPECT_AFTER = 2.0  # Without heartbeats, until a node is unresponsive.
# For a healthy node to prepare its new processes. This exceeds the time for which an agent waits
# for the killed children of its ranks to release their devices.
RETURN_TIMEOUT = 150.0
_RECONNECT_SECONDS = 10.0  # For a node to reconnect after all heartbeats were interrupted.
_SPARE_TIMEOUT = 30.0  # For a spare of which a new job does not know whether it exists.
_HANDOVER_TIMEOUT = 10.0  # For a node that has left to stop its broker, if it has a successor.
MAX_NAMES = 8  # The most nodes that a message lists.


class Nodes:
    """The condition of a job's nodes on one tick. The constructor updates the run's timers."""

    def __init__(self, state: MembershipState[RestartState]) -> None:
        self._state = state
        self._log_state = log_state = state.log_state
        self._local = local = state.local
        self.limits = in_effect(log_state.size_limits, local.broker_time)
        running = log_state.running_nodes
        self._gone = set(filter(local.is_gone, log_state.nodes))
        self._joined = log_state.present_nodes.keys() - log_state.dead_agents

        # These send no heartbeats, but their agents are not known to have exited.
        self.unresponsive = {
            name
            for name, node in log_state.nodes.items()
            if node.lost or (not node.left and (name in self._gone or self._lags_behind(name)))
        } - log_state.dead_agents
        # An outage suspends hang detection, resizes and remediations.
        self.is_in_outage = local.is_local_outage or not self.unresponsive.isdisjoint(running)
        if self.is_in_outage:
            local.outage_at = local.now

        # These may run ranks, although their heartbeats may be late.
        self.live = {name for name in log_state.staying_nodes if log_state.targets.get(name) != 0}
        self.live -= log_state.unhealthy.keys() | self._gone
        self.bad = judge(log_state, local.broker_time)
        self._quarantined = set(log_state.quarantined_nodes(local.broker_time))
        for node, verdict in self.bad.items():
            # A script that is not known to resume has no restart left for a retry on the node.
            if verdict.is_conclusive or not log_state.spec.known_to_resume:
                self._quarantined.add(node)
        self._being_checked = {
            node
            for node, report in log_state.ready.items()
            if report.awaits_health_check(log_state.blamed.get(node, 0))
        }

        # Only these count toward `--nnodes`. An agent can send heartbeats although it never starts
        # a process, for example if an import hangs, and the job must not wait for it forever.
        self.usable = (self.live & self._joined) - self.unresponsive
        local.idle_since = local.timer(local.idle_since, not running)
        if local.has_elapsed(local.idle_since, RETURN_TIMEOUT):
            self.usable.intersection_update(log_state.ready)

        self._are_too_few = not can_run(log_state, self.usable, last_resort(self.limits))
        self.shortage = self._describe_shortage()
        local.missing_since = local.timer(local.missing_since, self.shortage)
        # Even without a `join_timeout`, the wait for the holders of a snapshot is limited. Any new
        # node can remedy a lack of nodes, but none can replace a holder that never returns.
        lacks_nodes = bool(self.shortage) and self._are_too_few
        timeout = log_state.spec.join_timeout
        is_in_time = local.is_recent(local.missing_since, timeout or JOIN_TIMEOUT)
        self.is_waiting = is_in_time or (lacks_nodes and not timeout)
        self.has_timed_out = lacks_nodes and not self.is_waiting

        # If this timer ran along with the ranks, spares would use up the wait for further nodes.
        is_free = not (running or self.is_waiting)
        could_start = is_free and can_run(log_state, self.available, last_resort(self.limits))
        local.ready_since = local.timer(local.ready_since, could_start)

    def suffice(self, nodes: Iterable[str]) -> bool:
        """Return whether some of these nodes give a usable size that has not failed."""
        return can_run(self._log_state, nodes, self.limits)

    def _last_heartbeat(self, node: str) -> float | None:
        window = self._local.windows.get(node_key(node))
        return window.last_received if window and window.intervals else None

    def _lags_behind(self, node: str) -> bool:
        # After a local outage, all timeouts restart, but this comparison still finds a dead node.
        own, latest = self._last_heartbeat(node), self._local.last_heartbeat
        return own is not None and latest is not None and latest - own > SUSPECT_AFTER

    # -------------------------------------------------------------------------------- Missing nodes

    def _describe_shortage(self) -> str | None:
        """Describe the nodes that a restart from the latest state lacks."""
        log_state, usable = self._log_state, self.usable
        if all(log_state.nodes[name].draining for name in self._joined):
            return None  # The run is interrupted, and occupies no node.
        needed = log_state.spec.min_nodes
        if len(usable) < needed:
            details = f"{len(usable)} of {needed} present"
            if usable:
                details += f": {_names(usable)}"
            if unhealthy := log_state.unhealthy.keys() & self._joined:
                details += f"; unhealthy: {_names(unhealthy)}"
            return f"{format_count(needed - len(usable), 'more node')} ({details})"
        if self._are_too_few:
            counts, limits = rank_counts(log_state, sorted(usable)), log_state.size_limits
            # The ranks may reject 5 nodes because of the batch size, and may have crashed on 4.
            # The user needs to see the crash, so describe the largest size that the ranks accept.
            largest = select(log_state, counts, without_failures(limits))
            cause = reason_against_nodes(log_state, largest or counts, limits)
            return f"a usable number of nodes ({len(usable)} present: {_names(usable)}; {cause})"
        if holders := self._unresponsive_holders():
            return f"the unresponsive nodes that hold the latest snapshot ({_names(holders)})"
        return None

    def evidence_of_losses(self, attempt: Attempt) -> tuple[Evidence, ...]:
        """Return the evidence against each node with running ranks that is no longer awaited."""
        local = self._local
        for node, report in self._log_state.unhealthy.items():
            is_replaceable = node in self.bad and self.spares(attempt)
            if node in attempt.running and (report.cause == "unkillable" or is_replaceable):
                return (make_evidence("frozen", node, node, report.description),)
        # If the job could not restart without the unresponsive nodes, its ranks keep running.
        if local.is_cut_off or (self.is_waiting and not attempt.stopping):
            return ()
        timeout = self._log_state.spec.unresponsive_timeout
        may_be_saving = attempt.planned_stop_reason and not all(map(local.is_gone, attempt.running))
        if attempt.stopping and not may_be_saving:
            timeout = min(timeout, SUSPECT_AFTER)  # A mistake costs no additional restart.

        evidence = []
        for node in attempt.running:
            # Timeouts restart after a local outage. With a timeout of 300 s and a broker restart
            # every 200 s, a dead node would never be lost, so it only gets the time to reconnect.
            is_overdue = local.has_elapsed(self._last_heartbeat(node), timeout)
            if local.is_gone(node, min(timeout, _RECONNECT_SECONDS) if is_overdue else timeout):
                detail = f"no heartbeat for at least {timeout:g} s"
                evidence.append(make_evidence("heartbeat", node, "membership", detail))
            elif self.is_replaced_host(node) and local.is_gone(node):
                detail = "another node has taken over its control plane"
                evidence.append(make_evidence("heartbeat", node, "membership", detail))
        return tuple(evidence)

    def is_replaced_host(self, node: str) -> bool:
        """Return whether a node ran the previous broker. If it is alive, it kills its ranks."""
        return node == self._state.previous_host and node not in self._log_state.nodes

    def awaits_handover(self, previous: Attempt) -> bool:
        """Return whether the control plane is about to move, which would restart the ranks."""
        host = self._state.host
        return (
            bool(previous.planned_stop_reason)
            and host in previous.nodes.intersection(self._log_state.nodes)
            and host not in self._log_state.staying_nodes
            and self._local.is_recent(self._local.idle_since, _HANDOVER_TIMEOUT)
        )

    def delays_end(self, end: JobFinished) -> bool:
        """Return whether a failed run still awaits health checks or parts of its snapshot."""
        log_state, local, attempt = self._log_state, self._local, self._log_state.attempt
        if attempt and not log_state.stop_request:
            # A failed check could still explain the end.
            may_be_hardware = end.numerical_fault or attempt.has_failed_to_start
            if may_be_hardware and self._awaits_reports(attempt.checked_nodes):
                return True
        # No restart follows, so this wait is shorter than `join_timeout`.
        is_in_time = local.is_recent(local.missing_since, log_state.spec.unresponsive_timeout)
        return is_in_time and bool(self._unresponsive_holders())

    def _awaits_reports(self, nodes: Collection[str]) -> bool:
        """Return whether one of these nodes will soon be ready, or fail its check."""
        live = self.live.intersection(nodes)
        if live & self._being_checked:
            return True  # The agents enforce the timeout of the check.
        may_return = not self._local.has_elapsed(self._local.idle_since, RETURN_TIMEOUT)
        return may_return and bool(live.difference(self._log_state.ready))

    # ------------------------------------------------------------------------------------ Bad nodes

    def spares(self, attempt: Attempt) -> set[str]:
        """Return the good nodes that are not part of an attempt, even if they are not ready yet."""
        return self.usable - attempt.nodes - self.bad.keys() - self._quarantined

    def awaits_alternatives(self) -> bool:
        """Return whether the job may soon learn that it does not need its bad nodes."""
        log_state, local = self._log_state, self._local
        if self._awaits_reports(self.usable):
            return True
        if allocated := log_state.spec.allocated_nodes:
            is_incomplete = len(log_state.nodes) < allocated
            return is_incomplete and local.is_recent(local.idle_since, RETURN_TIMEOUT)
        # The ranks can fail before a spare that was started along with them has joined.
        is_last_restart = log_state.attempt and not log_state.spec.known_to_resume
        return bool(is_last_restart) and local.is_recent(local.idle_since, _SPARE_TIMEOUT)

    def to_replace(self) -> set[str]:
        """Return the nodes that the job needs although it has conclusive evidence against them."""
        faulty = {node for node, verdict in self.bad.items() if verdict.is_conclusive}
        # A node that is missing or slow to exit may return, and `join_timeout` limits that wait.
        others = self._joined.intersection(self._log_state.staying_nodes) - faulty
        if faulty and not can_run(self._log_state, others, last_resort(self.limits)):
            return faulty & self._joined
        return set()

    # ----------------------------------------------------------------------------- The next attempt

    @functools.cached_property
    def available(self) -> dict[str, NodeReady]:
        """The nodes that may start ranks now, in order of arrival."""
        excluded = self._being_checked | self._gone
        # Training on unreliable nodes is better than waiting. If the job needs more nodes, it first
        # uses the withheld nodes, and then the quarantined nodes too.
        reliable = self.live - self._quarantined
        if self.suffice(reliable):
            excluded |= self._quarantined
            if withheld := withheld_nodes(self._log_state):
                established = reliable - withheld
                if withheld.isdisjoint(self._holders(established)) and self.suffice(established):
                    excluded |= withheld
        nodes = self._log_state.nodes
        return {
            name: report
            for name, report in self._log_state.ready.items()
            if name in nodes and not nodes[name].draining and name not in excluded
        }

    def select(self) -> dict[str, int]:
        """Return the available nodes that the next attempt would use, with their rank counts."""
        log_state, limits, previous = self._log_state, self.limits, self._log_state.attempt
        counts = rank_counts(log_state, self.available)
        if not self.suffice(self.usable):
            return select(log_state, counts, last_resort(limits))
        fallback = None
        if previous and previous.has_failed_size and limits.failed and limits.fallback:
            fallback = select_size(log_state, counts, [limits.fallback])
        return fallback or select(log_state, counts, limits)

    def awaits_more(self, selected: Collection[str]) -> bool:
        """Return whether a possible start waits for nodes that would each cost another restart."""
        log_state, local, previous = self._log_state, self._local, self._log_state.attempt
        ready = self.available
        waited = 0.0 if local.ready_since is None else local.now - local.ready_since
        is_last_call = waited < log_state.spec.last_call
        maximum = permitted_node_counts(log_state)[-1]
        if not previous:
            return len(ready) < maximum and (is_last_call or bool(self._being_checked & self.live))

        if self.bad.keys() & selected and self.awaits_alternatives():
            return True
        # A spare is ready sooner than a node that must first stop its ranks. If the attempt started
        # with only the spares, the two groups would alternate forever.
        reliable = self.live - self._quarantined
        survivors = previous.nodes.difference(previous.lost, withheld_nodes(log_state))
        returning = reliable & (survivors | self._holders(selected))
        if len(selected) >= len(previous.nodes):
            returning -= self.bad.keys()  # Spares have replaced them.
        if returning & self._being_checked:
            return True  # The agents enforce the timeout of the check.
        # A node that only supplies a snapshot must have reported its address in a heartbeat.
        unprepared = returning.difference(ready) or returning.difference(
            selected, local.node_heartbeats
        )
        if unprepared and waited < RETURN_TIMEOUT:
            return True
        # If the event log was replaced, nodes of the previous attempt may not have rejoined yet.
        absent = previous.nodes.difference(log_state.nodes)
        known = reliable | {node for node in absent if not self.is_replaced_host(node)}
        return is_last_call and len(ready) < min(maximum, len(known))

    # ------------------------------------------------------------------------------------ Snapshots

    def _holders(self, sources: Collection[str]) -> set[str]:
        """Return the latest attempt's nodes that may hold a part which all `sources` lack."""
        attempt = self._log_state.attempt
        parts = {node: each.snapshot_parts for node, each in self._local.node_heartbeats.items()}
        known = {part for held in parts.values() for part in held}
        if not attempt or not known:
            return set()
        latest, _ = max(known)
        if latest == attempt.generation:  # Each rank has a part, even if no heartbeat lists it.
            needed = {(latest, rank) for rank in range(attempt.size)}
        else:
            needed = {(generation, rank) for generation, rank in known if generation == latest}
        for node in sources:
            needed.difference_update(parts.get(node, ()))
        # After its own restart, this service does not know the parts of the unreachable nodes.
        return {node for node in attempt.by_node if not needed.isdisjoint(parts.get(node, needed))}

    def _unresponsive_holders(self) -> set[str]:
        if not self.unresponsive:
            return set()
        return self._holders(self._joined - self.unresponsive) & self.unresponsive

    def awaits_snapshot_reports(self, previous: Attempt) -> bool:
        """Return whether a node was lost, and a survivor has not reported its parts yet."""
        unreported = previous.nodes.difference(previous.lost, self._local.node_heartbeats)
        return bool(previous.lost and unreported & self.live)

    def snapshot_spares(
        self, previous: Attempt, selected: Collection[str]
    ) -> tuple[tuple[str, str], ...]:
        """Return the name and address of each unselected node from which ranks may fetch parts."""
        staying = self._joined.intersection(self._log_state.staying_nodes)
        return tuple(
            (node, heartbeat.snapshot_address)
            for node in sorted(staying.difference(selected, self.unresponsive))
            if (heartbeat := self._local.node_heartbeats.get(node))
            and heartbeat.snapshot_address
            # The latest heartbeat of a node that has run ranks may precede their first snapshot.
            and (heartbeat.snapshot_parts or node in previous.by_node)
        )


def _names(nodes: Collection[str]) -> str:
    return format_names(sorted(nodes, key=natural_sort_key), MAX_NAMES)

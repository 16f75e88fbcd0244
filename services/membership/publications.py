"""Builds the publications that both ring mode and restart mode use.

Several service instances may decide concurrently. The broker drops a repeated message ID, so an ID
that is derived from the event log stores their common decision only once. Decisions that could
differ use compare-and-set (`expect_last`), which accepts only the first one.
"""

from __future__ import annotations

import xxhash

from reknit.bus.reducer_types import (
    Decision,
    Publication,
    TraceStart,
    not_yet_requested,
)
from reknit.events import (
    AgentLeft,
    DrainRequested,
    JobFinished,
    JobScaled,
    NodeQuarantined,
    TargetsSet,
    WorldChanged,
)

from .hosts import unlisted_nodes
from .local_state import LocalObservations
from .observations import is_cut_off, node_is_gone, quarantined_nodes
from .participants import Node
from .quarantine import Quarantine
from .state import LogState, MembershipState
from .state_updates import update_local

# Seconds without agent heartbeats after which `_lost_nodes` declares a node lost.
LOST_AFTER = 60.0


def decide_to_publish(
    state: MembershipState, publications: list[Publication], now: float, reason: str
) -> Decision[MembershipState]:
    """Return a decision with the publications that have not been requested recently."""
    new, requested_at = not_yet_requested(publications, state.local.requested_at, now)
    state = update_local(state, requested_at=requested_at)
    if not new:
        return Decision(state)
    return Decision(state, publications=new, reason=reason)


def world_event(state: MembershipState, world: WorldChanged) -> Publication:
    """Return the publication of a membership change."""
    # Instances may propose different members for one generation. The ID names the instance, so that
    # the later proposal fails the compare-and-set instead of being acknowledged as a duplicate.
    message_id = f"world/{world.run}/{world.generation}/{state.proposer}"
    return Publication(world, id=message_id, expect_last=state.log_state.world_seq)


def targets_event(state: MembershipState, event: TargetsSet) -> Publication:
    """Return the publication of each node's number of workers."""
    latest_seq = state.log_state.targets_seq
    digest = xxhash.xxh3_64_hexdigest(repr(sorted(event.targets.items())).encode())
    return Publication(
        event, id=f"targets/{state.job}/{latest_seq}/{digest}", expect_last=latest_seq
    )


def remediation_event(state: MembershipState, request: DrainRequested | JobScaled) -> Publication:
    """Return the publication of the remediation of an alert."""
    log_state = state.log_state
    latest_seq = log_state.scale_seq if isinstance(request, JobScaled) else log_state.drain_seq
    return Publication(request, id=f"foreseen/{state.job}/{request.alert}", expect_last=latest_seq)


def finished_event(state: MembershipState, end: JobFinished) -> Publication:
    """Return the publication of the end of a run. A failure starts a trace."""
    trace = TraceStart("run.failed", end.reason) if end.outcome == "failed" else None
    return Publication(end, id=f"finished/{state.job}/{end.run}", new_trace=trace)


def node_events(state: MembershipState, now: float) -> list[Publication]:
    """Return the events about nodes that were lost, quarantined or removed from the host list."""
    log_state = state.log_state
    lost = _lost_nodes(log_state, state.local, now)
    publications = [_node_lost_event(state, node) for node in lost]
    for name, quarantine in quarantined_nodes(log_state, state.local, now).items():
        if _is_unannounced(log_state, name, quarantine):
            publications.append(_quarantine_event(state, name, quarantine))
    return publications + [_drain_event(state, node) for node in unlisted_nodes(log_state)]


def _lost_nodes(log_state: LogState, local: LocalObservations, now: float) -> list[Node]:
    """Return the nodes with long-unresponsive agents that no other failure detection covers."""
    if is_cut_off(local, now):
        return []

    if log_state.mode == "restart":
        # `restart.missing_nodes` decides about the nodes of running ranks.
        monitored_elsewhere = set(log_state.attempts.running_nodes)
    else:
        # The failure detector and the TCP probes cover the nodes of registered workers, except for
        # workers that only process leased shards.
        monitored_elsewhere = {
            worker.node
            for worker in log_state.live_workers
            if worker.key not in log_state.leasing_workers
        }
    return [
        node
        for name, node in log_state.present_nodes.items()
        if name not in monitored_elsewhere and node_is_gone(local, name, now, at_least=LOST_AFTER)
    ]


def _node_lost_event(state: MembershipState, node: Node) -> Publication:
    # The ID contains the join sequence and the generation, so all instances publish each loss only
    # once.
    reason = "agent is unresponsive and no workers are alive"
    event = AgentLeft(node=node.node, reason=reason, lost_join_seq=node.seq, lost=True)
    return Publication(
        event, id=f"lost/{state.job}/{node.node}/{node.seq}/{state.log_state.generation}"
    )


def _drain_event(state: MembershipState, node: Node) -> Publication:
    # The ID contains the join sequence, so the drain is requested once each time the node joins.
    host = node.host or node.node
    requested = DrainRequested(target=node.node, reason=f"{host} is not in the host list")
    return Publication(requested, id=f"unlisted/{state.job}/{node.node}/{node.seq}")


def _is_unannounced(log_state: LogState, node: str, quarantine: Quarantine) -> bool:
    return log_state.announced_quarantines.get((node, quarantine.kind)) != quarantine.until


def _quarantine_event(state: MembershipState, node: str, quarantine: Quarantine) -> Publication:
    event = NodeQuarantined(
        node=node,
        run=state.log_state.run,
        cause=quarantine.kind,
        until=quarantine.until,
        seconds=quarantine.seconds,
        count=quarantine.count,
        reason=quarantine.reason,
    )
    # The end time comes from the event log, so all instances derive the same ID.
    return Publication(
        event, id=f"held/{state.job}/{node}/{quarantine.kind}/{round(quarantine.until * 1000)}"
    )

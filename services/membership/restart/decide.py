"""Decides on each tick what to publish and which agents to probe for a job in restart mode.

An *attempt* is one launch of all ranks, and `reconfiguration` proposes the events that start and
stop it. *Targets* are the numbers of ranks that the nodes should run, after a scale request or a
change of the host list. The growth of a job is *deferred* if nodes are waiting to join, but the job
should not restart for them yet (see `growth_deferral`).
"""

from __future__ import annotations

from dataclasses import replace

from reknit.bus.reducer_types import Decision, Disconnected, Publication
from reknit.events import (
    GrowthDeferred,
    JobFinished,
    ResizePlanned,
    SizeLimited,
    WorkerFailed,
    WorldChanged,
)
from reknit.services.membership.local_state import LocalObservations, node_key
from reknit.services.membership.observations import is_local_outage, update_timer
from reknit.services.membership.probes import probe_agents
from reknit.services.membership.publications import (
    decide_to_publish,
    finished_event,
    node_events,
    remediation_event,
    targets_event,
    world_event,
)
from reknit.services.membership.state import LogState, MembershipState
from reknit.services.membership.state_updates import put, update_liveness, update_local
from reknit.services.membership.targets import propose_targets

from . import growth_deferral, missing_nodes, node_selection, reconfiguration, remediation
from .availability import available_nodes
from .node_sets import unresponsive_nodes


def on_tick(state: MembershipState, now: float) -> Decision[MembershipState]:
    """Return the next decision for an open run."""
    unresponsive = unresponsive_nodes(state.log_state, state.local, now)
    state, probes = probe_agents(state, unresponsive, now)
    state = _update_timers(state, unresponsive, now)
    return replace(_decide(state, now), actions=probes)


def on_disconnect(
    state: MembershipState, client: Disconnected, now: float
) -> Decision[MembershipState]:
    """Probe an agent that has lost its broker connection.

    If its port refuses the TCP probe, the agent has died, and the ranks are stopped without waiting
    for the heartbeat timeout.
    """
    role, _, node = client.name.partition("/")
    if role != "agent" or node not in state.log_state.present_nodes:
        return Decision(state)

    disconnected = put(state.local.liveness.disconnected, node_key(node), now)
    state = update_liveness(state, disconnected=disconnected)
    state, probes = probe_agents(state, {node}, now)
    return Decision(state, actions=probes)


def _update_timers(state: MembershipState, unresponsive: set[str], now: float) -> MembershipState:
    """Start or reset the timers of the job.

    The order matters: `describe_shortage` reads `idle_since`, and `_has_enough_ready_nodes` reads
    `missing_since`.
    """
    log_state = state.log_state
    running = log_state.attempts.running_nodes
    idle_since = update_timer(state.local.restart.idle_since, now, is_active=not running)
    # Either kind of outage suspends hang detection, resizes and remediation.
    is_in_outage = is_local_outage(state.local, now) or not unresponsive.isdisjoint(running)
    restart = replace(state.local.restart, idle_since=idle_since, is_in_outage=is_in_outage)
    if is_in_outage:
        restart = replace(restart, outage_at=now)
    state = update_local(state, restart=restart)

    lacks_nodes = missing_nodes.describe_shortage(log_state, state.local, now) is not None
    missing_since = update_timer(state.local.missing_since, now, is_active=lacks_nodes)
    state = update_local(state, missing_since=missing_since)

    # `ready_since` starts the wait for further nodes. It must not run while ranks are running, or
    # spares that have been ready for an hour would have used up that wait before the restart.
    could_start = not running and _has_enough_ready_nodes(log_state, state.local, now)
    ready_since = update_timer(state.local.ready_since, now, is_active=could_start)
    return update_local(state, ready_since=ready_since)


def _has_enough_ready_nodes(log_state: LogState, local: LocalObservations, now: float) -> bool:
    if missing_nodes.is_waiting(log_state, local, now):
        return False
    available = available_nodes(log_state, local, now)
    return node_selection.can_run(log_state, available, local.broker_time(now))


def _decide(state: MembershipState, now: float) -> Decision[MembershipState]:
    """Publish the events about nodes, and either new targets or the attempt's next event.

    Targets take precedence, unless they are deferred. An alert is remediated only on a tick that
    publishes no targets, and on which `reconfiguration` proposes nothing.
    """
    log_state = state.log_state
    publications = node_events(state, now)

    # New targets would make the agents restart their ranks.
    keeps_size = log_state.attempts.latest is not None and not log_state.settings.may_resize
    targets = None if keeps_size else propose_targets(state)
    if targets is not None:
        deferred = growth_deferral.deferral_of_targets(
            log_state, targets, state.local.broker_time(now)
        )
        if deferred is None:
            # The agents must know their new sizes before ranks are assigned.
            publications.append(targets_event(state, targets))
            return decide_to_publish(state, publications, now, targets.reason)
        if deferred != log_state.growth.announced:
            publications.append(_deferral_event(state, deferred))

    reason = ""
    match proposal := reconfiguration.propose(state, now):
        case JobFinished():
            publications.append(finished_event(state, proposal))
            reason = proposal.reason
        case ResizePlanned():
            publications.append(_resize_event(state, proposal))
            reason = "a resize is planned"
        # With deferred targets, this proposal is dropped. The state holds only the latest
        # announced deferral, so two different ones would be published alternately without end.
        case GrowthDeferred() if targets is None:
            publications.append(_deferral_event(state, proposal))
        case SizeLimited():
            publications.append(_size_limit_event(state, proposal))
        case WorkerFailed():
            publications.append(_failure_event(state, proposal))
            reason = proposal.error
        case WorldChanged():
            publications.append(world_event(state, proposal))
            reason = proposal.reason
        case None:
            if request := remediation.propose(log_state, state.local, now):
                publications.append(remediation_event(state, request))
    return decide_to_publish(state, publications, now, reason)


def _deferral_event(state: MembershipState, deferred: GrowthDeferred) -> Publication:
    number = state.log_state.growth.announcements
    return Publication(deferred, id=f"deferred/{state.job}/{deferred.generation}/{number}")


def _resize_event(state: MembershipState, proposal: ResizePlanned) -> Publication:
    attempt = state.log_state.attempts.latest
    assert attempt is not None  # Only a running attempt is resized.
    message_id = f"planned/{state.job}/{attempt.generation}/{attempt.plan.announcements}"
    return Publication(proposal, id=message_id)


def _size_limit_event(state: MembershipState, proposal: SizeLimited) -> Publication:
    attempt = state.log_state.attempts.latest
    assert attempt is not None  # Only a running attempt has a size.
    message_id = f"limited/{state.job}/{attempt.generation}/{attempt.limit_announcements}"
    return Publication(proposal, id=message_id)


def _failure_event(state: MembershipState, proposal: WorkerFailed) -> Publication:
    message_id = f"failed/{state.job}/{proposal.worker}/{proposal.incarnation}"
    return Publication(proposal, id=message_id)

"""Decides when a job may restart in order to use more nodes. See docs/design/restart-mode.md.

**Backoff.** Each second that a resize costs adds ``--grow-after`` seconds to a backoff, which only
training reduces. For example, with ``--grow-after 10``::

      0 s  The ranks stop in order to admit a node.
      5 s  The new ranks start, so the *downtime* is 5 s.
     20 s  They report a step, so the *setup* is 15 s. The backoff is 10 * (5 + 15) = 200 s.
    220 s  The backoff has expired, and the job may grow again.
    300 s  A node is lost. The backoff is -80 s, a *credit* toward the cost of this resize.

**Arrivals.** Nodes that join shortly after each other share one restart.

**Flapping.** An admitted node is *new* until the backoff expires. If a new node leaves, the job is
flapping until then, and *withholds* the waiting nodes from its restarts, with two exceptions.
*Stable spares* have been waiting since before the backoff started, and *requested* nodes were
waiting at the latest request to scale, restart or drain. A node loses either status when it leaves.
"""

from __future__ import annotations

from collections.abc import Collection

from reknit.events import (
    AgentJoined,
    AgentLeft,
    DrainRequested,
    Event,
    GrowthDeferred,
    JobRestartRequested,
    JobScaled,
    MilestoneReached,
    TargetsSet,
    WorldChanged,
)
from reknit.services.membership.quarantine import CLOCK_TOLERANCE
from reknit.services.membership.state import MembershipState

from .state import Attempt, Growth, RestartState

# The highest cost in seconds that counts. It exceeds the default timeouts of torch's collectives.
MAX_COST = 3600.0
_MAX_DOUBLINGS = 12  # With a factor of 2**12, a cost of one second exceeds `MAX_COST`.
MAX_ARRIVAL_WINDOW = 30.0  # The most seconds for which a job with slow restarts awaits one node.
ARRIVAL_WINDOWS = 3  # A series of arrivals postpones growth for at most this many windows.


def deferral(
    state: MembershipState[RestartState], attempt: Attempt, waiting: Collection[str]
) -> GrowthDeferred | None:
    """Return why a running attempt does not restart for the waiting nodes yet, if it does not."""
    log_state, now = state.log_state, state.local.broker_time
    growth = log_state.growth
    if not waiting or attempt.is_resizing or growth.requested.intersection(waiting):
        return None
    if now < attempt.started_at - CLOCK_TOLERANCE:
        return None  # The broker's clock was set back.

    until: float | None
    backoff = _backoff(log_state, growth.setup_seconds)
    if backoff > 0 and now < (until := backoff_end(log_state, attempt)):
        duration = f"{backoff:.0f} s"
        if _awaits_first_step(log_state):
            duration, until = f"about {duration} after its next step", None
        reason = (
            f"the job must train for {duration} to make up for its recent resizes (--grow-after)"
        )
    else:
        ranks = (len(attempt.nodes) + len(waiting)) * log_state.spec.nproc_per_node
        window, latest = _arrival_window(log_state), growth.latest_arrival
        until = min(latest + window, growth.first_arrival + ARRIVAL_WINDOWS * window)
        if ranks >= log_state.max_active or not latest - CLOCK_TOLERANCE <= now < until:
            return None
        reason = "more nodes may arrive, and one restart admits them all"
    return GrowthDeferred(log_state.run, attempt.generation, tuple(sorted(waiting)), reason, until)


def deferral_of_targets(
    state: MembershipState[RestartState], attempt: Attempt, proposed: TargetsSet
) -> GrowthDeferred | None:
    """Return why the ranks of an earlier ``reknit scale`` do not move to new nodes yet, if so."""
    log_state = state.log_state
    before, after = set(log_state.targets), set(proposed.targets)
    is_scaled_by_user = log_state.requested_workers is not None and not log_state.is_autoscaled
    # The first targets and the removal of a node are not growth.
    if attempt.running and is_scaled_by_user and before and before <= after:
        return deferral(state, attempt, after - before)
    return None


def withheld_nodes(log_state: RestartState) -> set[str]:
    """Return the nodes to omit, so that a flapping node misses the restart that it has caused."""
    growth, attempt = log_state.growth, log_state.attempt
    if not attempt or attempt.running or not _has_lost_new_node(log_state, attempt):
        return set()
    _, remaining = _setup_and_remaining_backoff(log_state, attempt)
    if remaining <= 0:
        return set()
    trusted = _survivors(log_state, attempt) | growth.stable_spares | growth.requested
    return log_state.nodes.keys() - trusted


def backoff_end(log_state: RestartState, attempt: Attempt) -> float:
    """Return the time from which a running attempt may restart in order to grow."""
    setup = log_state.growth.setup_seconds
    backoff = _backoff(log_state, setup)
    if backoff <= 0:
        return attempt.started_at
    # The limit keeps a missing report of the first step from blocking growth forever.
    return attempt.started_at + (MAX_COST if _awaits_first_step(log_state) else setup) + backoff


def _backoff(log_state: RestartState, setup: float) -> float:
    """Return the seconds that the latest attempt must train before growth; possibly negative."""
    growth, multiple = log_state.growth, log_state.spec.grow_after
    added = multiple * (growth.downtime + setup) * growth.cost_factor
    return min(growth.carried_backoff + added, multiple * MAX_COST)


def _awaits_first_step(log_state: RestartState) -> bool:
    return log_state.uses_state and not log_state.growth.has_stepped


def _arrival_window(log_state: RestartState) -> float:
    # If a restart takes 20 s and two nodes arrive 10 s apart, waiting is cheaper than two restarts.
    restart_seconds = log_state.growth.setup_seconds if log_state.spec.grow_after else 0.0
    return max(log_state.spec.last_call, min(restart_seconds, MAX_ARRIVAL_WINDOW))


def _spares(log_state: RestartState, attempt: Attempt) -> set[str]:
    return log_state.present_nodes.keys() - attempt.nodes


def _survivors(log_state: RestartState, attempt: Attempt) -> set[str]:
    draining = {name for name, node in log_state.nodes.items() if node.draining}
    return attempt.nodes - log_state.growth.departed - draining


def _has_lost_new_node(log_state: RestartState, attempt: Attempt) -> bool:
    growth = log_state.growth
    return growth.was_flapping or not growth.new_nodes <= _survivors(log_state, attempt)


def _setup_and_remaining_backoff(log_state: RestartState, ended: Attempt) -> tuple[float, float]:
    growth = log_state.growth
    duration = 0.0 if growth.stopped_at is None else max(0.0, growth.stopped_at - ended.started_at)
    setup = growth.setup_seconds
    if not growth.has_stepped:  # Only `reknit.State` reports the end of the setup.
        if ended.worked_seconds:
            setup = max(0.0, duration - ended.worked_seconds)
        elif ended.exits and _has_lost_new_node(log_state, ended):
            # If a new node interrupted every setup, the cost would otherwise never be measured.
            setup = max(setup, duration)
    return setup, _backoff(log_state, setup) - max(0.0, duration - setup)


# ----------------------------------------------------------------------------- Recording the events


def apply(log_state: RestartState, attempt: Attempt, event: Event, at: float) -> None:
    """Record an event that has not started a new attempt."""
    growth = log_state.growth
    match event:
        case MilestoneReached(generation=attempt.generation, milestone="first_step"):
            growth.has_stepped = True
            growth.setup_seconds = at - attempt.started_at
        case AgentJoined(is_reregistration=False):
            record_departures(growth, {event.node})  # Any previous agent of this node has left.
            if at - growth.latest_arrival >= _arrival_window(log_state):
                growth.first_arrival = at
            growth.latest_arrival = at
        case AgentLeft() if log_state.has_left(event.node):
            record_departures(growth, {event.node})
        case WorldChanged(run=log_state.run):
            record_departures(growth, {evidence.about for evidence in event.evidence})
            if event.awaiting or event.retry_at is not None:
                growth.has_waited = True
            if event.planned and at >= backoff_end(log_state, attempt):
                # The exits may show that the ranks have trained slightly less than the backoff. The
                # next attempt would then omit the very nodes for which the ranks have stopped.
                growth.was_flapping = False
        case JobScaled(is_manual=True) | JobRestartRequested():
            growth.requested = _spares(log_state, attempt)
        case DrainRequested(replace=False) if event.is_manual or event.alert:
            growth.requested = _spares(log_state, attempt)
            growth.new_nodes.discard(event.target)  # A requested drain is not flapping.


def record_departures(growth: Growth, nodes: Collection[str]) -> None:
    """Record that nodes have left, so that they count as new nodes if they return."""
    growth.departed.update(nodes)
    growth.stable_spares.difference_update(nodes)
    growth.requested.difference_update(nodes)


def record_end(growth: Growth, attempt: Attempt, at: float) -> None:
    """Record when an attempt stopped training. A hang must not reduce the backoff."""
    idle = [exit_.idle_seconds for exit_ in attempt.exits.values() if exit_.idle_seconds]
    growth.stopped_at = at - min(idle, default=0.0)


def record_restart(log_state: RestartState, previous: Attempt, attempt: Attempt) -> None:
    """Carry the backoff over to a new attempt, and record the cost of its start."""
    old = log_state.growth
    setup, remaining = _setup_and_remaining_backoff(log_state, previous)
    survivors = _survivors(log_state, previous)
    admitted = attempt.nodes - survivors
    new = Growth(setup, remaining, new_nodes=set(admitted), requested=old.requested - attempt.nodes)
    if remaining > 0:
        new.new_nodes |= old.new_nodes & attempt.nodes
        new.stable_spares = old.stable_spares
        new.was_flapping = _has_lost_new_node(log_state, previous)
    else:
        new.stable_spares = _spares(log_state, attempt)
        if admitted:
            new.carried_backoff = 0.0  # Growth discards any credit.

    # A wait for nodes or for a retry is not the cost of a resize. Neither is the time without any
    # node, for example in a scheduler's queue.
    if old.stopped_at is not None and survivors and not old.has_waited:
        new.downtime = max(0.0, attempt.started_at - old.stopped_at)
    if previous.rejection:
        # A temporary rejection may expire with the next step. Doubling the cost keeps the job from
        # retrying the same growth at a constant rate.
        new.cost_factor = 1 << old.rejections
        new.rejections = min(old.rejections + 1, _MAX_DOUBLINGS)
    else:
        new.cost_factor = 1 if admitted or survivors != previous.nodes else 0
        new.rejections = 0 if old.new_nodes and old.has_stepped else old.rejections
    log_state.growth = new

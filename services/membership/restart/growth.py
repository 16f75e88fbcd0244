"""Decides when a job in restart mode restarts in order to use more nodes. All functions are pure.

Each second that a change of nodes costs adds ``--grow-after`` seconds to a *backoff*, which only
training reduces. The job grows when no backoff remains. All times are on the broker's clock. See
docs/design/resizing.md.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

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
from reknit.services.membership.attempts import Arrivals, Attempt, Growth
from reknit.services.membership.quarantine import CLOCK_TOLERANCE
from reknit.services.membership.state import LogState

# The highest cost in seconds that counts. It exceeds the default timeouts of torch's collectives.
MAX_COST = 3600.0
# Limits the seconds for which a job with slow restarts waits for one more node.
MAX_ARRIVAL_WINDOW = 30.0
# A series of arrivals postpones growth for at most this many windows.
ARRIVAL_WINDOWS = 3
# Even a cost of one second then exceeds `MAX_COST`.
_MAX_DOUBLINGS = 12


# ------------------------------------------------------------------------------------ The event log


def apply(before: LogState, after: LogState, event: Event, at: float) -> LogState:
    """Update ``after.growth`` with an event that the other handlers have applied to ``before``."""
    attempt = after.attempts.latest
    previous = before.attempts.latest
    if attempt is None or not after.open:
        return after

    if previous is None:
        growth = Growth()
    elif previous.generation != attempt.generation:
        growth = _restarted(before, previous, attempt)
    else:
        growth = _with_event(after, attempt, event, at)
        if attempt is not previous and _has_just_ended(previous, attempt):
            idle_times = [
                exit_.idle_seconds for exit_ in attempt.exits.values() if exit_.idle_seconds
            ]
            growth = replace(growth, stopped_at=at - min(idle_times, default=0.0))
        if after.attempts.dead_agents != before.attempts.dead_agents:
            growth = _record_departures(growth, attempt, after.attempts.dead_agents)

    if growth is after.growth:
        return after
    return replace(after, growth=growth)


def _has_just_ended(previous: Attempt, attempt: Attempt) -> bool:
    return previous.is_running and not attempt.is_running


def _with_event(log_state: LogState, attempt: Attempt, event: Event, at: float) -> Growth:
    """Return the growth state after an event that has not started a new attempt."""
    growth = log_state.growth
    match event:
        case MilestoneReached(
            run=log_state.run, generation=attempt.generation, milestone="first_step"
        ):
            growth = replace(growth, has_stepped=True, setup_seconds=at - attempt.started_at)
        case AgentJoined(run=log_state.run, is_reregistration=False):
            growth = _record_departures(growth, attempt, {event.node})
            growth = replace(growth, arrivals=_with_arrival(log_state, at))
        case AgentLeft() if log_state.has_left(event.node):
            growth = _record_departures(growth, attempt, {event.node})
        case WorldChanged(run=log_state.run):
            growth = _record_departures(
                growth, attempt, {evidence.about for evidence in event.evidence}
            )
            if event.awaiting or event.retry_at is not None:
                growth = replace(growth, has_waited=True)
            if event.planned and at >= backoff_end(log_state, attempt):
                # The exits may revise the training time, but a restart for new nodes must still
                # admit them.
                growth = replace(growth, is_flapping=False)
        case JobScaled(alert="") | JobRestartRequested(run=log_state.run):
            growth = replace(growth, requested=_spares(log_state, attempt))
        case DrainRequested(replace=False) if event.is_manual or event.alert:
            growth = replace(
                growth,
                requested=_spares(log_state, attempt),
                new_nodes=growth.new_nodes - {event.target},
            )
        case GrowthDeferred(run=log_state.run, generation=attempt.generation):
            growth = replace(growth, announced=event, announcements=growth.announcements + 1)
    return growth


def _with_arrival(log_state: LogState, at: float) -> Arrivals:
    """Extend the current series of arrivals, or start a new one if its window has expired."""
    arrivals = log_state.growth.arrivals
    if arrivals is not None and at - arrivals.latest < _arrival_window(log_state):
        return Arrivals(first=arrivals.first, latest=at)
    return Arrivals(first=at, latest=at)


def _spares(log_state: LogState, attempt: Attempt) -> frozenset[str]:
    return frozenset(log_state.present_nodes) - attempt.nodes


def _record_departures(growth: Growth, attempt: Attempt, nodes: Collection[str]) -> Growth:
    """Record that nodes have left, so that they count as new nodes if they return."""
    departed = growth.departed | attempt.nodes.intersection(nodes)
    stable_spares = growth.stable_spares.difference(nodes)
    return replace(
        growth,
        departed=departed,
        stable_spares=stable_spares,
        requested=growth.requested.difference(nodes),
    )


def _restarted(log_state: LogState, previous: Attempt, attempt: Attempt) -> Growth:
    """Return the state for a new attempt, given the log state before its start."""
    settled = _settle(log_state, previous)
    survivors = _survivors(log_state, previous)
    admitted = attempt.nodes - survivors
    has_changed_nodes = bool(admitted) or survivors != previous.nodes
    downtime = None
    if has_changed_nodes or previous.rejection is not None:
        downtime = _downtime(settled, attempt, survivors)

    backoff = max(0.0, settled.backoff) if admitted else settled.backoff
    stable_spares = settled.stable_spares if settled.backoff > 0 else _spares(log_state, attempt)
    # Some restrictions expire with the next step, so the ranks may reject the same growth
    # repeatedly.
    cost_factor = 1 if previous.rejection is None else 2**settled.rejections
    return Growth(
        setup_seconds=settled.setup_seconds,
        backoff=backoff,
        rejections=_count_rejections(log_state.growth, previous),
        new_nodes=(settled.new_nodes & attempt.nodes) | admitted,
        stable_spares=stable_spares,
        is_flapping=settled.is_flapping,
        requested=settled.requested - attempt.nodes,
        downtime=downtime,
        cost_factor=cost_factor,
    )


def _downtime(growth: Growth, attempt: Attempt, survivors: Collection[str]) -> float:
    """Return the seconds without training that a resize has cost before a new attempt."""
    if growth.stopped_at is None:
        return 0.0
    # The time for which a job cannot run at all, for example in a scheduler's queue, is not the
    # cost of a resize.
    if growth.has_waited or not survivors:
        return 0.0
    return max(0.0, attempt.started_at - growth.stopped_at)


def _count_rejections(growth: Growth, previous: Attempt) -> int:
    if previous.rejection is not None:
        return min(growth.rejections + 1, _MAX_DOUBLINGS)
    if growth.new_nodes and growth.has_stepped:
        return 0
    return growth.rejections


def _survivors(log_state: LogState, attempt: Attempt) -> set[str]:
    draining = {name for name, node in log_state.nodes.items() if node.draining}
    return attempt.nodes - log_state.growth.departed - draining


def _settle(log_state: LogState, attempt: Attempt) -> Growth:
    """Subtract the training time of an attempt that has ended from the backoff.

    The training time is the attempt's duration minus its setup, which is estimated if the attempt
    has reported no step. Once the backoff has expired, no node counts as new or flapping.
    """
    growth = log_state.growth
    is_flapping = growth.is_flapping or not growth.new_nodes <= _survivors(log_state, attempt)
    duration = 0.0
    if growth.stopped_at is not None:
        duration = max(0.0, growth.stopped_at - attempt.started_at)

    if not growth.has_stepped:
        if attempt.worked_seconds:
            growth = replace(growth, setup_seconds=max(0.0, duration - attempt.worked_seconds))
        elif is_flapping and attempt.exits:
            # Without this lower bound, a flapping node could interrupt every attempt before its
            # setup has been measured.
            growth = replace(growth, setup_seconds=max(growth.setup_seconds, duration))

    training_seconds = max(0.0, duration - growth.setup_seconds)
    remaining = _total_backoff(log_state, growth) - training_seconds
    if remaining <= 0:
        return replace(growth, backoff=remaining, new_nodes=frozenset(), is_flapping=False)
    return replace(growth, backoff=remaining, is_flapping=is_flapping)


def _total_backoff(log_state: LogState, growth: Growth) -> float:
    """Return the seconds that the latest attempt must train before growth; possibly negative."""
    cost = 0.0 if growth.downtime is None else growth.downtime + growth.setup_seconds
    return min(
        growth.backoff + log_state.settings.grow_after * cost * growth.cost_factor,
        log_state.settings.grow_after * MAX_COST,
    )


def _arrival_window(log_state: LogState) -> float:
    """Return the seconds to wait for one more node.

    A wait that is shorter than a restart can save that restart.
    """
    restart_seconds = log_state.growth.setup_seconds if log_state.settings.grow_after else 0.0
    return max(log_state.settings.last_call, min(restart_seconds, MAX_ARRIVAL_WINDOW))


# ---------------------------------------------------------------------------------------- Decisions


def _awaits_first_step(log_state: LogState) -> bool:
    return log_state.attempts.uses_state and not log_state.growth.has_stepped


def backoff_end(log_state: LogState, attempt: Attempt) -> float:
    """Return the time from which a running attempt may restart in order to grow."""
    growth = log_state.growth
    backoff = _total_backoff(log_state, growth)
    if backoff <= 0:
        return attempt.started_at
    setup_seconds = MAX_COST if _awaits_first_step(log_state) else growth.setup_seconds
    return attempt.started_at + setup_seconds + backoff


def deferral(
    log_state: LogState, attempt: Attempt, waiting: Collection[str], now: float
) -> GrowthDeferred | None:
    """Return why a running attempt does not restart for the waiting nodes yet, or ``None``."""
    if not waiting or attempt.plan.is_active:
        return None
    if now < attempt.started_at - CLOCK_TOLERANCE:
        return None  # The broker's clock was set back.
    if log_state.growth.requested.intersection(waiting):
        return None

    nodes = tuple(sorted(waiting))
    if deferred := _deferral_for_backoff(log_state, attempt, nodes, now):
        return deferred
    return _deferral_for_arrivals(log_state, attempt, nodes, now)


def _deferral_for_backoff(
    log_state: LogState, attempt: Attempt, waiting: tuple[str, ...], now: float
) -> GrowthDeferred | None:
    """Defer growth until the job has trained for long enough to make up for its resizes."""
    backoff = _total_backoff(log_state, log_state.growth)
    end = backoff_end(log_state, attempt)
    if backoff <= 0 or now >= end:
        return None

    duration = f"{backoff:.0f} s"
    until: float | None = end
    if _awaits_first_step(log_state):
        duration = f"about {duration} after its next step"
        until = None
    reason = f"the job must train for {duration} to make up for its recent resizes (--grow-after)"
    return GrowthDeferred(log_state.run, attempt.generation, waiting, reason, until)


def _deferral_for_arrivals(
    log_state: LogState, attempt: Attempt, waiting: tuple[str, ...], now: float
) -> GrowthDeferred | None:
    """Defer growth while nodes keep arriving, unless the job could not use any more."""
    growth = log_state.growth
    if growth.arrivals is None or _is_full(log_state, len(attempt.nodes) + len(waiting)):
        return None

    first, latest = growth.arrivals
    window = _arrival_window(log_state)
    until = min(latest + window, first + ARRIVAL_WINDOWS * window)
    if not latest - CLOCK_TOLERANCE <= now < until:
        return None
    reason = "more nodes may arrive, and one restart admits them all"
    return GrowthDeferred(log_state.run, attempt.generation, waiting, reason, until)


def deferral_of_targets(
    log_state: LogState, proposed: TargetsSet, now: float
) -> GrowthDeferred | None:
    """Return why the ranks of an earlier ``reknit scale`` do not move to new nodes yet, if so."""
    attempt = log_state.attempts.latest
    if attempt is None or not attempt.is_running:
        return None
    is_scaled_by_user = log_state.requested_workers is not None and not log_state.scaling_alert
    if not is_scaled_by_user:
        return None
    if not log_state.targets or not log_state.targets.keys() <= proposed.targets.keys():
        return None
    return deferral(log_state, attempt, proposed.targets.keys() - log_state.targets.keys(), now)


def _is_full(log_state: LogState, nodes: int) -> bool:
    return nodes * log_state.settings.nproc_per_node >= log_state.max_active


def withheld_nodes(log_state: LogState) -> set[str]:
    """Return the nodes to omit from the next attempt, because a new node left during the backoff.

    A restart normally admits all waiting nodes. A flapping node would then return in each restart
    that it has caused.
    """
    attempt = log_state.attempts.latest
    if attempt is None or attempt.is_running:
        return set()
    if not _settle(log_state, attempt).is_flapping:
        return set()
    trusted = (
        _survivors(log_state, attempt) | log_state.growth.stable_spares | log_state.growth.requested
    )
    return log_state.nodes.keys() - trusted

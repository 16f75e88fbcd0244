"""Tracks what the resizes of a job in restart mode have cost, and which nodes are unreliable.

`growth_deferral` uses the result to decide when the job restarts in order to use more nodes. All
functions are pure, and all times are on the broker's clock. See docs/design/resizing.md.

An *attempt* is one launch of all ranks, and its *setup* lasts until they train. This module updates
the state of three rules:

**Backoff.** After a resize, the job must train for a time before it grows. `growth_backoff`
computes that time. Training beyond it earns a *credit*, which a restart that admits nodes discards.

**Arrivals.** Nodes that join within `arrival_window` of each other should share one restart.

**Flapping.** An admitted node is *new* until the backoff expires. If a new node leaves, the job is
*flapping* until the backoff expires, and its restarts admit only these waiting nodes:

* *Stable spares*, which have been waiting since before the backoff started.
* *Requested* nodes, which were waiting at the latest request to scale, restart or drain.

A node loses either status when it leaves. All other waiting nodes are *withheld*.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from reknit.events import (
    AgentJoined,
    AgentLeft,
    DrainRequested,
    Event,
    GrowthDeferred,
    JobRestartRequested,
    JobScaled,
    MilestoneReached,
    WorldChanged,
)
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.growth_state import Arrivals, Growth
from reknit.services.membership.state import LogState

from .growth_backoff import backoff_end, count_rejections, next_cost_factor, total_backoff

# Limits the seconds for which a job with slow restarts waits for one more node.
MAX_ARRIVAL_WINDOW = 30.0


class _EndedAttempt(NamedTuple):
    """What an attempt that has ended passes on to the next attempt."""

    setup_seconds: float
    remaining_backoff: float  # Negative for a credit.
    new_nodes: frozenset[str]
    is_flapping: bool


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
            growth = replace(growth, stopped_at=at - _idle_seconds(attempt))
        if after.attempts.dead_agents != before.attempts.dead_agents:
            growth = _record_departures(growth, attempt, after.attempts.dead_agents)

    if growth is after.growth:
        return after
    return replace(after, growth=growth)


def _idle_seconds(attempt: Attempt) -> float:
    """Return for how long no rank had trained before it exited, for example during a hang.

    This time must not reduce the backoff. Ranks that report no idle time are ignored.
    """
    reported = [exit_.idle_seconds for exit_ in attempt.exits.values() if exit_.idle_seconds]
    return min(reported, default=0.0)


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
            # A new agent implies that any previous agent of this node has left.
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
                # Suppose that the ranks stop to admit nodes, because a backoff of 200 s has
                # expired. Their exits may then show that they have trained for only 190 s, so that
                # 10 s of backoff remain. If the job still counted as flapping, the next attempt
                # would omit the very nodes for which the ranks have stopped.
                growth = replace(growth, was_flapping=False)
        case JobScaled(is_manual=True) | JobRestartRequested(run=log_state.run):
            growth = replace(growth, requested=_spares(log_state, attempt))
        case DrainRequested(replace=False) if event.is_manual or event.alert:
            growth = replace(
                growth,
                requested=_spares(log_state, attempt),
                new_nodes=growth.new_nodes - {event.target},  # A requested drain is not flapping.
            )
        case GrowthDeferred(run=log_state.run, generation=attempt.generation):
            growth = replace(growth, announced=event, announcements=growth.announcements + 1)
    return growth


def _with_arrival(log_state: LogState, at: float) -> Arrivals:
    """Extend the current series of arrivals, or start a new one if its window has expired."""
    arrivals = log_state.growth.arrivals
    if arrivals is not None and at - arrivals.latest < arrival_window(log_state):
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
    growth = log_state.growth
    ended = _summarize_ended(log_state, previous)
    survivors = _survivors(log_state, previous)
    admitted = attempt.nodes - survivors
    has_changed_nodes = bool(admitted) or survivors != previous.nodes

    carried_backoff = max(0.0, ended.remaining_backoff) if admitted else ended.remaining_backoff
    is_in_backoff = ended.remaining_backoff > 0
    stable_spares = growth.stable_spares if is_in_backoff else _spares(log_state, attempt)
    # The omitted fields describe the events of one attempt, so they return to their defaults.
    return Growth(
        setup_seconds=ended.setup_seconds,
        carried_backoff=carried_backoff,
        rejections=count_rejections(growth, previous),
        new_nodes=(ended.new_nodes & attempt.nodes) | admitted,
        stable_spares=stable_spares,
        was_flapping=ended.is_flapping,
        requested=growth.requested - attempt.nodes,
        follows_resize=has_changed_nodes or previous.rejection is not None,
        downtime=_downtime(growth, attempt, survivors),
        cost_factor=next_cost_factor(growth, previous),
    )


def _downtime(growth: Growth, attempt: Attempt, survivors: Collection[str]) -> float:
    """Return the seconds without training that a resize has cost before a new attempt."""
    if growth.stopped_at is None:
        return 0.0
    # A wait for missing nodes or for a retry (`has_waited`) is not the cost of a resize. Neither is
    # the time without any node, for example in a scheduler's queue.
    if growth.has_waited or not survivors:
        return 0.0
    return max(0.0, attempt.started_at - growth.stopped_at)


def _survivors(log_state: LogState, attempt: Attempt) -> set[str]:
    """Return the nodes of an attempt that have never left it and are not being drained."""
    draining = {name for name, node in log_state.nodes.items() if node.draining}
    return attempt.nodes - log_state.growth.departed - draining


def _summarize_ended(log_state: LogState, attempt: Attempt) -> _EndedAttempt:
    """Return the backoff and the flapping status that remain after an attempt's training time.

    The training time is the attempt's duration minus its setup, which is estimated if the attempt
    has reported no step. Once the backoff has expired, no node counts as new or flapping.
    """
    growth = log_state.growth
    duration = 0.0
    if growth.stopped_at is not None:
        duration = max(0.0, growth.stopped_at - attempt.started_at)

    setup_seconds = _estimate_setup(log_state, attempt, duration)
    training_seconds = max(0.0, duration - setup_seconds)
    backoff = total_backoff(log_state, replace(growth, setup_seconds=setup_seconds))
    remaining = backoff - training_seconds
    if remaining <= 0:
        return _EndedAttempt(setup_seconds, remaining, new_nodes=frozenset(), is_flapping=False)
    is_flapping = _has_lost_new_node(log_state, attempt)
    return _EndedAttempt(setup_seconds, remaining, growth.new_nodes, is_flapping)


def _has_lost_new_node(log_state: LogState, attempt: Attempt) -> bool:
    """Return whether a new node has left, in this attempt or earlier in the same backoff."""
    growth = log_state.growth
    return growth.was_flapping or not growth.new_nodes <= _survivors(log_state, attempt)


def _estimate_setup(log_state: LogState, attempt: Attempt, duration: float) -> float:
    """Return the seconds of setup of an attempt that has ended after `duration` seconds.

    A script with `reknit.State` reports its first step, so its setup has been measured. For other
    scripts, the setup is the duration minus the training time that the ranks report when they exit.
    If the ranks have not trained at all, the estimate from the previous attempt applies.
    """
    growth = log_state.growth
    if growth.has_stepped:
        return growth.setup_seconds
    if attempt.worked_seconds:
        return max(0.0, duration - attempt.worked_seconds)
    if attempt.exits and _has_lost_new_node(log_state, attempt):
        # A new node has left during the setup, which thus takes at least `duration`. If that node
        # interrupted every setup, the cost would otherwise never be measured or add to the backoff.
        return max(growth.setup_seconds, duration)
    return growth.setup_seconds


def arrival_window(log_state: LogState) -> float:
    """Return the seconds to wait for one more node.

    If a restart takes 20 s and two nodes arrive 10 s apart, waiting for the second node is cheaper
    than restarting twice. The window is therefore as long as the setup, within limits.
    """
    restart_seconds = log_state.growth.setup_seconds if log_state.settings.grow_after else 0.0
    return max(log_state.settings.last_call, min(restart_seconds, MAX_ARRIVAL_WINDOW))


def withheld_nodes(log_state: LogState) -> set[str]:
    """Return the nodes to omit from the next attempt, because a new node left during the backoff.

    A restart normally admits all waiting nodes. A flapping node would then return in each restart
    that it has caused.
    """
    attempt = log_state.attempts.latest
    if attempt is None or attempt.is_running:
        return set()
    if not _summarize_ended(log_state, attempt).is_flapping:
        return set()
    trusted = (
        _survivors(log_state, attempt) | log_state.growth.stable_spares | log_state.growth.requested
    )
    return log_state.nodes.keys() - trusted

"""Decides when a running attempt stops in order to change its size. See docs/design/resizing.md."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reknit._utils.formatting import format_names
from reknit.events import (
    GrowthDeferred,
    Layout,
    NodeReady,
    ResizePlanned,
    SizeLimited,
    WorldChanged,
)
from reknit.job.run import sizes
from reknit.services.membership.attempts import Attempt
from reknit.services.membership.state import MembershipState

from . import growth_deferral, node_selection, resize_plan, size_announcements
from .availability import available_nodes
from .node_sets import live_nodes
from .world_events import paused_world

_MAX_NAMES = 8
# The layout if no resize is planned.
_NO_LAYOUT: Layout = ()

ResizeProposal = WorldChanged | SizeLimited | ResizePlanned | GrowthDeferred


def propose_resize(state: MembershipState, attempt: Attempt, now: float) -> ResizeProposal | None:
    """Return the next event of a planned resize, or an event that explains why there is none.

    A resize has one of two causes. Either waiting nodes allow a larger world size, or running nodes
    have requested to leave or to change their number of ranks (`attempt.plan.requests`). A *layout*
    lists the nodes of the next attempt in rank order, each with its number of ranks.

    The first matching case applies:

    1. A limit on the world size has yet to be announced: return `SizeLimited`.
    2. No larger size is possible: advance a requested resize, or withdraw any announced layout.
    3. Growth is deferred: return `GrowthDeferred`, unless that event has already been published.
    4. Otherwise advance the resize that admits the selected nodes.
    """
    log_state = state.log_state
    broker_time = state.local.broker_time(now)
    running = attempt.nodes
    available = available_nodes(log_state, state.local, now)
    waiting = [report for node, report in available.items() if node not in running]
    rank_counts = resize_plan.candidates(attempt, waiting, live_nodes(log_state, state.local, now))
    limits = sizes.in_effect(log_state.attempts.size_limits, broker_time)

    deferred = growth_deferral.deferral(
        log_state, attempt, [report.node for report in waiting], broker_time
    )
    may_grow = deferred is None
    if limited := size_announcements.announce_limit(
        log_state, attempt, rank_counts, limits, may_grow=may_grow
    ):
        return limited

    selected = node_selection.select(log_state, rank_counts, limits)
    has_larger_size = sum(selected.values()) > len(attempt.members)
    if not has_larger_size:
        # An announced layout becomes obsolete if, for example, the joining node has left again.
        layout = _layout_of(attempt, selected) if attempt.plan.requests else _NO_LAYOUT
        return _advance_resize(state, attempt, layout, joining=())
    if deferred is not None:
        return None if deferred == log_state.growth.announced else deferred
    joining = [report for report in waiting if report.node in selected]
    return _advance_resize(state, attempt, _layout_of(attempt, selected), joining)


def _layout_of(attempt: Attempt, selected: Mapping[str, int]) -> Layout:
    ordered = node_selection.keep_positions(selected, attempt.members)
    return tuple((node, selected[node]) for node in ordered)


def _advance_resize(
    state: MembershipState, attempt: Attempt, layout: Layout, joining: Sequence[NodeReady]
) -> ResizeProposal | None:
    """Announce the next layout, and stop the ranks for joining nodes once it is prepared.

    1. If a plan is in progress, or a joining node's processes depend on their ranks, the service
       announces `layout`, and waits until its nodes have prepared (see `resize_plan`).
    2. It announces that the plan is ready.
    3. The ranks are stopped by the nodes that have requested the resize, or else by the service.

    `_NO_LAYOUT` withdraws an announced layout, and lets any requesting nodes proceed unprepared.
    """
    plan = attempt.plan
    if plan.is_active or any(report.depends_on_rank for report in joining):
        if announcement := resize_plan.propose(attempt, layout, state.log_state.run):
            return announcement
        if not plan.ready:
            return None

    # The nodes that have requested the resize stop the ranks themselves.
    if plan.requests or not joining:
        return None
    noun = "node" if len(joining) == 1 else "nodes"
    names = format_names(sorted(report.node for report in joining), _MAX_NAMES)
    return paused_world(state, f"{noun} {names} joined", planned=True)

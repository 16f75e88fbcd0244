"""Decides when a healthy attempt stops for a resize or a remediation.

A *layout* lists an attempt's nodes with their numbers of ranks, as in ``(("a", 8), ("b", 4))``.
The nodes prepare their standbys for the next layout while the ranks still train:

1. A node joins, or an agent publishes ``node.resizing`` for a drain or a new target.
2. ``world.planned`` announces the layout.
3. Each of its nodes starts standbys with their future ranks, and publishes ``node.prepared``.
4. ``world.planned`` with ``ready`` lets the agents of step 1 stop their ranks. For a join, the
   service stops the ranks itself.

The layout is only a prediction. If the next attempt differs, its ranks import their packages again.
"""

from __future__ import annotations

from reknit._utils.formatting import format_count, format_names
from reknit.bus.reducer_types import Publication
from reknit.events import (
    DrainRequested,
    Event,
    GrowthDeferred,
    JobScaled,
    MilestoneReached,
    NodePrepared,
    NodeResizing,
    ResizePlanned,
    SizeLimited,
    SizeLimits,
    UsableSizesReported,
)
from reknit.job.run.sizes import (
    describe_unusable,
    reason_against,
    without_failures,
    without_temporary,
)
from reknit.services.membership.publications import due_remediations
from reknit.services.membership.state import MembershipState

from .growth import backoff_end, deferral
from .nodes import MAX_NAMES, Nodes
from .state import Attempt, RestartState
from .targets import distribute_request
from .world_sizes import RankCounts, keep_positions, reason_against_nodes, select, size_of


def next_step(
    state: MembershipState[RestartState], nodes: Nodes, attempt: Attempt
) -> Event | str | None:
    """Return the next announcement about the job's size, or the reason to stop the ranks now."""
    log_state, requests = state.log_state, attempt.resize_requests
    waiting = {node: each for node, each in nodes.available.items() if node not in attempt.by_node}
    # A node of the layout is briefly not ready while it replaces its idle processes with standbys.
    counts = {node: ranks for node, ranks in attempt.layout if node in nodes.live}
    counts |= {node: len(report.members) for node, report in waiting.items()}
    counts |= {node: len(members) for node, members in attempt.by_node.items()}
    counts = {node: ranks for node, ranks in (counts | requests).items() if ranks}

    deferred = deferral(state, attempt, waiting)
    limited = _explain_size(log_state, attempt, counts, nodes.limits, may_grow=not deferred)
    if limited != (attempt.announced_limit or SizeLimited(log_state.run, attempt.generation, None)):
        return limited

    selected = select(log_state, counts, nodes.limits)
    joining = []
    if size_of(selected) > attempt.size:
        if deferred:
            return None if deferred == attempt.announced_deferral else deferred
        joining = sorted(waiting.keys() & selected)
    elif not requests:
        selected = {}  # This withdraws any layout, for example after the joining node has left.

    if attempt.is_resizing or any(waiting[node].depends_on_rank for node in joining):
        layout = tuple((node, selected[node]) for node in keep_positions(selected, attempt))
        if layout:
            is_ready = layout == attempt.layout and attempt.prepared.issuperset(selected)
        else:
            is_ready = bool(requests)  # There is nothing to prepare.
        if (layout, is_ready) != (attempt.layout, attempt.is_layout_ready):
            return ResizePlanned(log_state.run, attempt.generation, layout, is_ready)
        if not is_ready:
            return None
    if requests or not joining:  # The nodes that have requested a resize stop the ranks themselves.
        return None
    return f"{'node' if len(joining) == 1 else 'nodes'} {format_names(joining, MAX_NAMES)} joined"


def _explain_size(
    log_state: RestartState,
    attempt: Attempt,
    counts: RankCounts,
    limits: SizeLimits,
    *,
    may_grow: bool,
) -> SizeLimited:
    """Explain why the job differs from its requested size or keeps spare nodes, if it does."""
    size, requested = attempt.size, log_state.requested_workers

    def could_grow(limits: SizeLimits) -> bool:
        return size_of(select(log_state, counts, limits)) > size

    reason = None
    is_deferred = False  # Whether only a temporary rejection prevents the resize.
    if requested is not None:
        has_settled = requested != size == size_of(log_state.targets)
        if has_settled and (cause := reason_against(limits, requested)):
            reason = f"running {format_count(size, 'rank')} instead of {requested}: {cause}"
        lifted = without_temporary(log_state.size_limits)
        is_deferred = distribute_request(log_state, requested, lifted) != log_state.targets
    elif (
        (spares := counts.keys() - attempt.nodes)
        and not could_grow(limits)
        and (cause := reason_against_nodes(log_state, counts, limits))
    ):
        reason = f"keeping {format_count(len(spares), 'spare node')}: {cause}"
        is_deferred = may_grow and could_grow(without_temporary(limits))
    return SizeLimited(log_state.run, attempt.generation, reason, is_deferred)


def slow_node(state: MembershipState[RestartState], nodes: Nodes, attempt: Attempt) -> str | None:
    """Return a node that the monitor proposes to replace, if a spare is ready for that."""
    if state.log_state.growth.has_stepped and nodes.spares(attempt).intersection(nodes.available):
        for request in due_remediations(state):
            match request:
                case DrainRequested(replace=True, target=node) if node in attempt.by_node:
                    if node in nodes.bad:  # Otherwise, the slowness has followed its rank.
                        return node
    return None


def remediate(
    state: MembershipState[RestartState], nodes: Nodes, attempt: Attempt
) -> JobScaled | DrainRequested | None:
    """Return the first remediation that is due, loses no step, and leaves a usable size."""
    log_state = state.log_state
    is_changing = log_state.stop_request or attempt.is_resizing or not attempt.keeps_all_ranks
    if is_changing or nodes.is_in_outage or not log_state.growth.has_stepped:
        return None
    for request in due_remediations(state):
        if isinstance(request, JobScaled):
            # New nodes would be idle until the end of the backoff.
            may_grow = state.local.broker_time >= backoff_end(log_state, attempt)
            is_safe = may_grow or request.workers <= attempt.size
        elif request.replace:
            is_safe = any(member.worker == request.target for member in attempt.members)
        else:
            remaining = attempt.nodes.union(nodes.available) - {request.target}
            is_safe = request.target in log_state.staying_nodes and nodes.suffice(remaining)
        if is_safe and not any(
            log_state.is_drained(each.worker, each.node) for each in attempt.members
        ):
            return request
    return None


def announcement(
    job: str, attempt: Attempt, event: ResizePlanned | SizeLimited | GrowthDeferred
) -> Publication:
    """Give an announcement a message ID, which changes once one of its type has been stored."""
    kind = type(event)
    return Publication(
        event, f"{kind.__name__}/{job}/{event.generation}/{attempt.announcements[kind]}"
    )


def apply(log_state: RestartState, attempt: Attempt, event: Event) -> bool:
    """Record an event about the size of the latest attempt, and return whether it is one."""
    match event:
        case NodeResizing(generation=attempt.generation):
            attempt.resize_requests[event.node] = event.ranks
        case ResizePlanned(generation=attempt.generation):
            if event.layout != attempt.layout:
                attempt.prepared.clear()
            attempt.layout, attempt.is_layout_ready = event.layout, event.ready
        case NodePrepared(generation=attempt.generation, layout=attempt.layout):
            attempt.prepared.add(event.node)
        case SizeLimited(generation=attempt.generation):
            attempt.announced_limit = event
        case GrowthDeferred(generation=attempt.generation):
            attempt.announced_deferral = event
        case UsableSizesReported(generation=attempt.generation):
            if event.usable and event.excludes(attempt.size):
                attempt.rejection = describe_unusable(event.usable, attempt.size)
                attempt.excuse_exits(attempt.rejection)
        case MilestoneReached(generation=attempt.generation):
            if event.milestone == "restore":
                attempt.restored_step = event.step
                log_state.uses_state = True
        case JobScaled(is_manual=True):
            log_state.size_limits = without_failures(log_state.size_limits)
        case _:
            return False
    attempt.announcements[type(event)] += 1
    return True

"""Lets nodes prepare their standbys for a planned resize while the ranks still train.

An *attempt* is one start of all ranks. Its *layout* lists its nodes with their numbers of ranks, as
in ``(("a", 8), ("b", 4))``. A *standby* is a process that imports a future rank's packages early.

1. A node joins, or an agent publishes ``node.resizing`` instead of stopping its ranks for a drain
   or a new target.
2. ``world.planned`` announces the next layout.
3. Each node of that layout starts standbys with their future ranks, and publishes
   ``node.prepared``.
4. ``world.planned`` with ``ready`` lets the agents of step 1 proceed. For a join, the service stops
   the ranks itself.

The layout is only a prediction. If the next attempt differs from it, its ranks import their
packages again.
"""

from __future__ import annotations

import collections
from collections.abc import Collection, Sequence
from dataclasses import replace

from reknit.events import Layout, NodePrepared, NodeReady, NodeResizing, ResizePlanned
from reknit.services.membership.attempts import Attempt, ResizePlan
from reknit.services.membership.state_updates import put


def apply(attempt: Attempt, event: ResizePlanned | NodePrepared | NodeResizing) -> Attempt:
    """Update an attempt with an event about its resize."""
    plan = attempt.plan
    if event.generation != attempt.generation:
        return attempt

    if isinstance(event, NodeResizing):
        plan = replace(plan, requests=put(plan.requests, event.node, event.ranks))
    elif isinstance(event, ResizePlanned):
        prepared = plan.prepared if event.layout == plan.layout else frozenset()
        plan = ResizePlan(
            requests=plan.requests,
            layout=event.layout,
            prepared=prepared,
            ready=event.ready,
            announcements=plan.announcements + 1,
        )
    elif event.layout == plan.layout:  # A `NodePrepared` counts only for the announced layout.
        plan = replace(plan, prepared=plan.prepared | {event.node})
    return replace(attempt, plan=plan)


def candidates(
    attempt: Attempt, waiting: Sequence[NodeReady], live: Collection[str]
) -> dict[str, int]:
    """Return the number of ranks of each node that could take part in the next attempt."""
    # A node of the plan is briefly not ready while it replaces its idle processes with standbys.
    planned = {node: ranks for node, ranks in attempt.plan.layout if node in live}
    running = collections.Counter(member.node for member in attempt.members)
    joining = {report.node: len(report.members) for report in waiting}
    # Later entries take precedence. For example, a running node that has requested 0 ranks leaves.
    counts = {**planned, **joining, **running, **attempt.plan.requests}
    return {node: ranks for node, ranks in counts.items() if ranks}


def propose(attempt: Attempt, layout: Layout, run: str) -> ResizePlanned | None:
    """Return the event that announces ``layout`` or its readiness, unless it was published.

    An empty ``layout`` withdraws the announced layout, for example after a joining node has left.
    """
    plan = attempt.plan
    if layout:
        ready = layout == plan.layout and plan.prepared >= {node for node, _ in layout}
    else:
        # There is nothing to prepare, so any agents that have requested a resize may proceed.
        ready = bool(plan.requests)
    if (layout, ready) == (plan.layout, plan.ready):
        return None
    return ResizePlanned(run=run, generation=attempt.generation, layout=layout, ready=ready)

"""Distributes the requested number of workers and the spares of a ring over its nodes."""

from __future__ import annotations

from reknit._utils.formatting import format_count
from reknit.events import TargetsSet
from reknit.services.membership.state import MembershipState
from reknit.services.membership.targets import (
    changed_targets,
    distribute_workers,
    listed_targets,
    slots_of,
)

from .state import RingState


def propose_targets(state: MembershipState[RingState]) -> TargetsSet | None:
    """Return new targets, unless the published ones are up to date."""
    log_state = state.log_state
    workers = log_state.requested_workers
    if workers is None:
        return listed_targets(state)
    maxima = slots_of(log_state, log_state.staying_nodes)
    if log_state.is_autoscaled:  # Only a user may oversubscribe a node.
        for name, slots in maxima.items():
            if capacity := log_state.nodes[name].capacity:
                maxima[name] = capacity if slots is None else min(slots, capacity)
    targets = distribute_workers(workers + log_state.spec.spares, maxima)
    size = f"{format_count(workers, 'worker')} on {format_count(len(targets), 'node')}"
    return changed_targets(state, targets, f"scaled to {size}")

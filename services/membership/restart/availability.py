"""Determines which of the ready nodes the next attempt of a job in restart mode may use."""

from __future__ import annotations

from reknit.events import NodeReady
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import node_is_gone, quarantined_nodes
from reknit.services.membership.state import LogState

from . import growth, health, world_sizes
from .node_sets import live_nodes
from .snapshot_locations import possible_holders


def available_nodes(
    log_state: LogState, local: LocalObservations, now: float
) -> dict[str, NodeReady]:
    """Return the nodes that are ready to start ranks, in order of arrival."""
    excluded = health.being_checked(log_state.attempts) | _avoided_nodes(log_state, local, now)
    available = {}
    for name, report in log_state.attempts.ready.items():
        node = log_state.nodes.get(name)
        if node is None or node.draining:
            continue
        if name not in excluded and not node_is_gone(local, name, now):
            available[name] = report
    return available


def _avoided_nodes(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the unreliable nodes that the next attempt should omit.

    These are the quarantined nodes and the *withheld* nodes, which arrived recently while nodes
    kept joining and leaving (see `growth`). Training on unreliable nodes is better than waiting. If
    the job needs more nodes, it first uses the withheld nodes, and then the quarantined nodes too.
    """
    broker_time = local.broker_time(now)
    quarantined = set(quarantined_nodes(log_state, local, now))
    healthy = live_nodes(log_state, local, now) - quarantined
    if not world_sizes.has_alternative(log_state, healthy, broker_time):
        return set()

    if withheld := growth.withheld_nodes(log_state):
        established = healthy - withheld
        holders = possible_holders(log_state, local, established)
        can_restore = withheld.isdisjoint(holders)  # No withheld node has a needed snapshot part.
        if can_restore and world_sizes.has_alternative(log_state, established, broker_time):
            return quarantined | withheld
    return quarantined

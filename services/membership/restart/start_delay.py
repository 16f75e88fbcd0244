"""Decides whether an attempt that has enough ready nodes (a quorum) waits for further nodes.

Each node that misses the start would cost another restart. In this module, `ready` is the set of
nodes that could start ranks now, and `selected` is the subset that the attempt would use. All
functions are pure.
"""

from __future__ import annotations

from reknit.services.membership.attempts import Attempt
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.observations import quarantined_nodes
from reknit.services.membership.state import LogState, MembershipState

from . import growth, health, node_selection
from .node_sets import RETURN_TIMEOUT, live_nodes
from .snapshot_locations import possible_holders


def awaits_more_nodes(
    state: MembershipState, ready: set[str], selected: set[str], now: float
) -> bool:
    """Return whether an attempt that could start should wait for further nodes.

    The first attempt waits for any node that may still join. A later attempt waits for:

    1. The health checks of *returning* nodes, which ran the previous attempt and are needed again.
       The agents enforce the timeout of these checks.
    2. Returning nodes that are not prepared yet, for up to `RETURN_TIMEOUT` after the quorum.
    3. Other *known* nodes, such as live spares, for up to ``--last-call`` after the quorum.
    """
    previous = state.log_state.attempts.latest
    if previous is None:
        return _awaits_first_nodes(state, ready, now)

    returning = _returning_nodes(state, previous, selected, now)
    if returning & health.being_checked(state.log_state.attempts):
        return True
    are_prepared = all(_is_prepared(state.local, node, ready, selected) for node in returning)
    if not are_prepared and _seconds_since_quorum(state, now) < RETURN_TIMEOUT:
        return True
    return _awaits_known_nodes(state, previous, ready, now)


def _awaits_first_nodes(state: MembershipState, ready: set[str], now: float) -> bool:
    """Return whether a first attempt below the maximum size awaits arrivals or health checks."""
    log_state = state.log_state
    if len(ready) >= _max_node_count(log_state):
        return False
    unchecked = health.being_checked(log_state.attempts) & live_nodes(log_state, state.local, now)
    return _is_last_call(state, now) or bool(unchecked)


def _returning_nodes(
    state: MembershipState, previous: Attempt, selected: set[str], now: float
) -> set[str]:
    """Return the nodes of the previous attempt that should run again or supply a snapshot.

    A spare is ready sooner than a node that must first stop its ranks. If the attempt started with
    only the spares, the returning nodes would cause another restart, and the two groups would
    alternate forever. Nodes that are withheld because of flapping count only as snapshot holders.
    """
    survivors = previous.nodes - previous.lost.keys() - growth.withheld_nodes(state.log_state)
    holders = possible_holders(state.log_state, state.local, selected)
    return _unquarantined_nodes(state, now) & (survivors | holders)


def _is_prepared(local: LocalObservations, node: str, ready: set[str], selected: set[str]) -> bool:
    """Return whether a node is ready and, unless it is selected, has a known snapshot address."""
    if node not in ready:
        return False
    return node in selected or node in local.restart.snapshot_addresses


def _awaits_known_nodes(
    state: MembershipState, previous: Attempt, ready: set[str], now: float
) -> bool:
    """Return whether a restart could use known nodes that may become ready during the last call."""
    # If the event log was replaced, nodes of the previous attempt may not have rejoined yet.
    unregistered = previous.nodes - state.log_state.nodes.keys()
    known = _unquarantined_nodes(state, now) | unregistered
    expected = min(_max_node_count(state.log_state), len(known))
    return _is_last_call(state, now) and len(ready) < expected


def _unquarantined_nodes(state: MembershipState, now: float) -> set[str]:
    live = live_nodes(state.log_state, state.local, now)
    return live - quarantined_nodes(state.log_state, state.local, now).keys()


def _max_node_count(log_state: LogState) -> int:
    return node_selection.permitted_node_counts(log_state)[-1]


def _is_last_call(state: MembershipState, now: float) -> bool:
    """Return whether the grace period for further nodes, which follows the quorum, still lasts."""
    return _seconds_since_quorum(state, now) < state.log_state.settings.last_call


def _seconds_since_quorum(state: MembershipState, now: float) -> float:
    ready_since = state.local.ready_since
    return 0.0 if ready_since is None else now - ready_since

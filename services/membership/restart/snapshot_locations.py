"""Finds the nodes that hold the parts of the latest snapshot, according to their heartbeats.

A *snapshot part* is one rank's share of the training state in memory. It is identified by the
generation of its attempt and by its rank.
"""

from __future__ import annotations

from collections.abc import Collection

from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.state import LogState

from .node_sets import joined_nodes, unresponsive_nodes


def possible_holders(
    log_state: LogState, local: LocalObservations, sources: Collection[str]
) -> set[str]:
    """Return the latest attempt's nodes that may hold a snapshot part which all `sources` lack.

    For example, if node a holds the parts of ranks 0 and 1, b those of 1 and 2, and c those of 2
    and 0, the result is {b, c} for the sources {a}, and empty for the sources {a, b}.

    If any part is lacking, the result includes the nodes that have not reported their parts.
    """
    attempt = log_state.attempts.latest
    known_parts = {part for parts in local.restart.snapshot_parts.values() for part in parts}
    if attempt is None or not known_parts:
        return set()

    latest_generation = max(generation for generation, _ in known_parts)
    if latest_generation == attempt.generation:
        # Each rank of this attempt has a part, even if no heartbeat has listed that part.
        needed = {(latest_generation, rank) for rank in range(len(attempt.members))}
    else:
        needed = {
            (generation, rank)
            for generation, rank in known_parts
            if generation == latest_generation
        }
    for node in sources:
        needed.difference_update(local.restart.snapshot_parts.get(node, ()))

    if not needed:
        return set()

    # After a restart, this service has no heartbeats from nodes that were already unreachable.
    unknown = attempt.nodes - local.restart.snapshot_parts.keys()
    holders = {
        node for node, parts in local.restart.snapshot_parts.items() if needed.intersection(parts)
    }
    return unknown | (holders & attempt.nodes)


def unresponsive_holders(log_state: LogState, local: LocalObservations, now: float) -> set[str]:
    """Return the unresponsive nodes that may hold a snapshot part which no responsive node has."""
    unresponsive = unresponsive_nodes(log_state, local, now)
    if not unresponsive:
        return set()
    responsive = joined_nodes(log_state) - unresponsive
    return possible_holders(log_state, local, responsive) & unresponsive


def snapshot_spares(
    log_state: LogState, local: LocalObservations, selected: Collection[str], now: float
) -> tuple[tuple[str, str], ...]:
    """Return the name and address of each unselected node from which ranks may fetch parts.

    Such a node has joined, is responsive, is not being drained, and has reported its address.
    """
    attempt = log_state.attempts.latest
    if attempt is None:
        return ()

    # The latest heartbeat of a node that has just run ranks may precede their first snapshot.
    holders = attempt.nodes | {
        node for node, parts in local.restart.snapshot_parts.items() if parts
    }
    holders &= log_state.staying_nodes.keys() & joined_nodes(log_state)
    spares = holders.difference(selected, unresponsive_nodes(log_state, local, now))
    return tuple(
        (node, address)
        for node in sorted(spares)
        if (address := local.restart.snapshot_addresses.get(node))
    )

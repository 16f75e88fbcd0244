"""Matches the nodes of a job against its host list."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence

from reknit.config.hosts import HostIndex, unresolved
from reknit.events import ListedHost

from .participants import Node
from .state import LogState
from .topology import natural_sort_key


def match_hosts(nodes: Mapping[str, Node], hosts: Sequence[ListedHost]) -> dict[str, Node]:
    """Return the nodes, each annotated with its entry in the host list."""
    index = HostIndex(hosts)
    return {
        name: _with_entry(node, index.find(node.node, node.host, node.labels))
        for name, node in nodes.items()
    }


def _with_entry(node: Node, entry: ListedHost | None) -> Node:
    """Set a node's entry. A node without one keeps `listed_as`, the name of its last entry."""
    if entry is None:
        return dataclasses.replace(node, host_entry=None)
    return dataclasses.replace(node, host_entry=entry, listed_as=entry.host)


def unlisted_nodes(log_state: LogState) -> tuple[Node, ...]:
    """Return the nodes that must be drained because they are certainly not on the host list."""
    if not log_state.hosts:
        return ()
    unlisted = tuple(node for node in log_state.staying_nodes.values() if node.host_entry is None)
    if not unlisted:
        return ()

    entries = [node.host_entry for node in log_state.present_nodes.values()]
    if all(entry is None for entry in entries):
        return ()  # The list is probably premature, or meant for a different cluster.
    if not unresolved(log_state.hosts, entries):
        return unlisted

    # An unresolved hostname could belong to any of these nodes. A node is therefore drained only if
    # the name under which it was previously listed has been removed.
    names = {host.host for host in log_state.hosts}
    return tuple(node for node in unlisted if node.listed_as and node.listed_as not in names)


def host_slots(log_state: LogState) -> dict[str, int]:
    """Return the number of workers for each remaining node whose host is listed with slots.

    Nodes on the same host share its slots evenly.
    """
    if not log_state.hosts:
        return {}

    names = sorted(log_state.staying_nodes, key=natural_sort_key)
    nodes_by_host: dict[str, list[str]] = {}
    slots_by_host: dict[str, int] = {}
    for name in names:
        entry = log_state.nodes[name].host_entry
        if entry is not None and entry.slots:
            nodes_by_host.setdefault(entry.host, []).append(name)
            slots_by_host[entry.host] = entry.slots

    shares: dict[str, int] = {}
    for host, nodes in nodes_by_host.items():
        shares |= distribute_workers(slots_by_host[host], dict.fromkeys(nodes))
    return {name: shares[name] for name in names if name in shares}


def distribute_workers(workers: int, capacities: Mapping[str, int | None]) -> dict[str, int]:
    """Distribute workers evenly over nodes, up to each node's capacity.

    A capacity of ``None`` is unlimited. Earlier nodes get the remainder.
    """
    counts = dict.fromkeys(capacities, 0)
    remaining = workers
    while remaining > 0:
        available = [
            node for node, limit in capacities.items() if limit is None or counts[node] < limit
        ]
        if not available:
            break

        # At this point, all nodes with free capacity have the same number of workers.
        share = max(remaining // len(available), 1)
        for node in available[:remaining]:
            limit = capacities[node]
            added = share if limit is None else min(share, limit - counts[node])
            counts[node] += added
            remaining -= added
    return counts

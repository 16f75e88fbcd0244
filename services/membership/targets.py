"""Decides how many workers each node runs, according to scale requests and the host list.

For example, ``reknit scale 5`` on two nodes gives the targets 3 and 2. A node's *slots* are the
workers that the host list allows, and its *capacity* is what its agent reports for the hardware.
Each mode has a `targets` module for the rules that apply only to it.

The result depends only on the event log, so two instances never publish conflicting targets.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from reknit._utils.formatting import format_count
from reknit.config.hosts import HostIndex, unresolved
from reknit.events import ListedHost, TargetsSet

from .state import LogState, MembershipState, Node, natural_sort_key

NodeLimits = Mapping[str, int | None]  # The most workers on each node, or None for no limit.


def changed_targets(
    state: MembershipState[LogState], targets: dict[str, int], reason: str
) -> TargetsSet | None:
    """Return the event for these targets, unless the published ones are up to date."""
    log_state = state.log_state
    # If the host list no longer specifies slots, the nodes keep their current workers.
    if log_state.is_ending or not targets or targets == log_state.targets:
        return None
    return TargetsSet(log_state.run, targets, reason, state.proposer, log_state.spec.spares)


def listed_targets(state: MembershipState[LogState]) -> TargetsSet | None:
    """Return new targets from the host list, which apply until the first scale request."""
    targets = host_slots(state.log_state)
    reason = f"the host list sets the worker count of {format_count(len(targets), 'node')}"
    return changed_targets(state, targets, reason)


def distribute_workers(workers: int, maxima: NodeLimits) -> dict[str, int]:
    """Distribute workers evenly, up to each node's maximum. Earlier nodes get the remainder."""
    counts = dict.fromkeys(maxima, 0)
    while workers > 0 and (available := [node for node in counts if counts[node] != maxima[node]]):
        share = max(workers // len(available), 1)
        for node in available[:workers]:
            limit = maxima[node]
            added = share if limit is None else min(share, limit - counts[node])
            counts[node] += added
            workers -= added
    return counts


# ------------------------------------------------------------------------------------ The host list


def match_hosts(nodes: Iterable[Node], hosts: Sequence[ListedHost]) -> None:
    """Record the entry of each node in the host list."""
    index = HostIndex(hosts)
    for node in nodes:
        node.host_entry = entry = index.find(node.node, node.host, node.labels)
        if entry:
            node.listed_as = entry.host


def unlisted_nodes(log_state: LogState) -> list[Node]:
    """Return the nodes that must be drained because they are certainly not on the host list."""
    entries = [node.host_entry for node in log_state.present_nodes.values()]
    if not any(entries):
        return []  # Any list is probably premature, or meant for a different cluster.
    unlisted = [node for node in log_state.staying_nodes.values() if not node.host_entry]
    if not unlisted or not unresolved(log_state.hosts, entries):
        return unlisted
    # An unresolved hostname could belong to any of these nodes. A node is therefore drained only if
    # the name under which it was previously listed has been removed.
    names = {host.host for host in log_state.hosts}
    return [node for node in unlisted if node.listed_as and node.listed_as not in names]


def host_slots(log_state: LogState) -> dict[str, int]:
    """Return the slots of each staying node that has any. Nodes on one host share them evenly."""
    if not log_state.hosts:
        return {}
    names = sorted(log_state.staying_nodes, key=natural_sort_key)
    by_host: dict[tuple[str, int], list[str]] = {}
    for name in names:
        entry = log_state.nodes[name].host_entry
        if entry and entry.slots:
            by_host.setdefault((entry.host, entry.slots), []).append(name)
    shares: dict[str, int] = {}
    for (_, slots), nodes in by_host.items():
        shares |= distribute_workers(slots, dict.fromkeys(nodes))
    return {name: shares[name] for name in names if name in shares}


def slots_of(log_state: LogState, nodes: Iterable[str]) -> dict[str, int | None]:
    """Return the limits that the host list sets for some nodes, in the order of their names."""
    slots = host_slots(log_state)
    return {name: slots.get(name) for name in sorted(nodes, key=natural_sort_key)}

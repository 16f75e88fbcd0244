"""Orders the members of a ring, assigns their roles, and avoids the links that do not work.

A new ring follows the topology, and active workers precede spares. Survivors keep their relative
order, so that the slots of the current step stay where they were computed.

If only the link between A and B fails in the ring [A, B, C, D], the order [A, C, B, D] avoids it.
If D reaches the broker but no other worker, every order fails and the failure detector never
intervenes. After several attempts, `surviving_partition` lets A, B and C continue without D.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

import msgspec

from reknit.events import Evidence, Member
from reknit.services.membership.evidence import make_evidence
from reknit.services.membership.state import natural_sort_key

from .state import Link, LinkHistory, Worker, ring_links
from .topology import Topology

REROUTE_AFTER = 2  # The number of breaks of a link between live workers after which it is avoided.

# The consecutive failed attempts to connect after which a partition is evicted:
TRIES_IF_NO_ORDER = 2  # No order works, but a single failure may be transient.
TRIES_BEFORE_EVICTION = 4  # Some links are untested, or one node is part of all failures.
MAX_TRIES = 8  # An order may still work, but the working links do not connect all members.

# The number of orders grows factorially, so these limits keep a search from blocking the service.
_MAX_SEARCH_STEPS = 4096
_MAX_STARTS = 8
_MAX_EVIDENCE = 4  # The most failed links that are reported for an evicted worker.

FLAT = Topology()

_Segment = tuple[Member, ...]  # Workers of one node and role, which a search moves together.


def first_order(
    workers: Collection[Worker], max_active: int, topology: Topology = FLAT
) -> tuple[Member, ...]:
    """Return the members of a new ring, of which the first `max_active` are active."""
    nodes = topology.order(worker.node for worker in workers)
    positions = {node: position for position, node in enumerate(nodes)}
    ordered = sorted(
        workers, key=lambda each: (positions[each.node], natural_sort_key(each.worker))
    )
    return tuple(
        worker.member("active" if rank < max_active else "spare")
        for rank, worker in enumerate(ordered)
    )


def next_order(
    members: Sequence[Member],
    gone: Collection[str],
    joiners: Sequence[Worker],
    max_active: int,
    state_holders: Collection[str],
    *,
    topology: Topology = FLAT,
) -> tuple[Member, ...]:
    """Return the ring without the workers in `gone`, and with `joiners`.

    If B dies in the ring [A, B, C] with the spare S, the result is [A, S, C]. Spares fill the
    vacancies before joiners do. A scale-down demotes no worker; the agents drain the surplus.
    """
    staying = [member for member in members if member.worker not in gone]
    spares = _with_role(staying, "spare")
    vacancies = max_active - len(staying) + len(spares)
    actives = []
    for member in _with_role(members, "active"):
        if member.worker not in gone:
            actives.append(member)
        elif spares and vacancies > 0:
            spare = max(
                spares,
                key=lambda each: (
                    each.worker in state_holders,
                    topology.shared_levels(each.node, member.node),
                ),
            )
            spares.remove(spare)
            actives.append(_promote(spare))
            vacancies -= 1

    def insert(group: list[Member], new: Member) -> None:
        # The place after the last of its nearest members never separates two closer ones.
        places = [
            (topology.shared_levels(new.node, each.node), place)
            for place, each in enumerate(group, 1)
        ]
        group.insert(max(places)[1] if places else 0, new)

    while spares and len(actives) < max_active:
        insert(actives, _promote(spares.pop(0)))
    for worker in joiners:
        if len(actives) < max_active:
            insert(actives, worker.member("active"))
        else:
            insert(spares, worker.member("spare"))
    return tuple(actives + spares)


def _promote(spare: Member) -> Member:
    return msgspec.structs.replace(spare, role="active")


def _with_role(members: Iterable[Member], role: str) -> list[Member]:
    return [member for member in members if member.role == role]


def _first_group(segments: Sequence[_Segment]) -> Sequence[_Segment]:
    """Return the segments that may be placed next: the active ones, or else the spares."""
    return [each for each in segments if each[0].role == "active"] or segments


# ------------------------------------------------------------------------------- Avoiding bad links


def neighbors(members: Sequence[Member]) -> set[Link]:
    """Return the sorted pairs of workers that are adjacent in this ring order."""
    return {(min(link), max(link)) for link in ring_links(members)}


def _both_directions(links: Collection[Link]) -> frozenset[Link]:
    return frozenset(links) | {(target, source) for source, target in links}


def _unreliable(break_counts: Mapping[Link, int]) -> dict[Link, int]:
    return {pair: count for pair, count in break_counts.items() if count >= REROUTE_AFTER}


def route_around(
    members: tuple[Member, ...], break_counts: Mapping[Link, int]
) -> tuple[tuple[Member, ...], str | None]:
    """Return a ring order that avoids repeatedly broken links, and describe the change, if any."""
    unreliable = _unreliable(break_counts)
    in_use = sorted(neighbors(members).intersection(unreliable))
    if not in_use:
        return members, None

    def count_breaks(order: Sequence[Member]) -> int:
        return sum(unreliable.get(pair, 0) for pair in neighbors(order))

    cause = f"link {' and '.join(map('–'.join, in_use))} broke repeatedly: "
    avoided = sorted(unreliable, key=lambda pair: (-unreliable[pair], pair))
    while avoided:
        order = _search_order(members, _both_directions(avoided))
        if order and count_breaks(order) < count_breaks(members):
            remedy = (
                "using the most reliable links" if count_breaks(order) else "reordering the ring"
            )
            return order, cause + remedy
        avoided.pop()  # The link that broke least often is the most likely to work again.
    # As a last resort, the other end of each link initiates the connection.
    backward = _with_role(members, "active")[::-1] + _with_role(members, "spare")[::-1]
    return tuple(backward), cause + "reversing the ring"


def order_without(
    members: Sequence[Member],
    failed_links: Collection[Link],
    break_counts: Mapping[Link, int] | None = None,
) -> tuple[Member, ...] | None:
    """Return a ring order without the links that failed to connect, if a bounded search finds one.

    If possible, it also avoids their reverse links, and the links that have broken repeatedly.
    """
    doubtful = [*failed_links, *_unreliable(break_counts or {})]
    preferences = (
        _both_directions(doubtful),
        _both_directions(failed_links),
        frozenset(failed_links),
    )
    for avoided in dict.fromkeys(preferences):  # Equal sets are searched only once.
        if order := _search_order(members, avoided):
            return order
    return None


def _segments(members: Sequence[Member], avoided: Collection[Link]) -> list[_Segment]:
    """Group the members by node and role, except where a link within the group is avoided."""
    groups: dict[tuple[str, str], _Segment] = defaultdict(tuple)
    for member in members:
        groups[member.node, member.role] += (member,)
    segments: list[_Segment] = []
    for group in groups.values():
        is_intact = ring_links(group).isdisjoint(avoided)
        segments += [group] if is_intact else [(member,) for member in group]
    return segments


def _search_order(
    members: Sequence[Member], avoided: Collection[Link]
) -> tuple[Member, ...] | None:
    """Return an order without `avoided`, in which each node's workers are adjacent if possible."""
    segments = _segments(members, avoided)
    # With three nodes, the only detour between A and B passes through C twice.
    divided = [part for each in segments for part in (each[:1], each[1:]) if part]
    return _arrange(segments, avoided) or _arrange(divided, avoided)


def _arrange(segments: list[_Segment], avoided: Collection[Link]) -> tuple[Member, ...] | None:
    """Search depth-first for an order without `avoided`, starting close to the current order."""
    # Without spares, all rotations are equivalent. With spares, the first active worker matters.
    starts = _first_group(segments)
    if len(starts) == len(segments):
        starts = starts[:1]
    order: dict[str, _Segment] = {}  # By first worker.
    untried = [iter(starts)]  # The remaining candidates for each position.
    for _ in range(_MAX_SEARCH_STEPS):
        last = next(untried[-1], None)
        if last is None:
            if not order:
                break
            untried.pop()
            order.popitem()
            continue
        order[last[0].worker] = last
        position, sender = segments.index(last), last[-1].worker
        rotated = segments[position:] + segments[:position]
        rest = [each for each in rotated if each[0].worker not in order]
        if not rest and (sender, next(iter(order))) not in avoided:
            return sum(order.values(), ())
        reachable = [each for each in _first_group(rest) if (sender, each[0].worker) not in avoided]
        untried.append(iter(reachable))
    return None


def exploratory_order(members: Sequence[Member], history: LinkHistory) -> tuple[Member, ...] | None:
    """Return a ring order with many untested pairs, unless a greedy search finds none."""
    tested = history.working_links | history.failed_links
    times_tested = Counter(map(frozenset, tested))
    segments = _segments(members, history.failed_links)

    def greedy_order(first: _Segment) -> tuple[Member, ...]:
        order, rest = list(first), list(segments)
        rest.remove(first)
        while rest:
            segment = min(
                _first_group(rest),
                key=lambda each: times_tested[frozenset((order[-1].worker, each[0].worker))],
            )
            order += segment
            rest.remove(segment)
        return tuple(order)

    def count_untested(order: Sequence[Member]) -> int:
        return len(ring_links(order) - _both_directions(tested))

    best = max(map(greedy_order, _first_group(segments)[:_MAX_STARTS]), key=count_untested)
    return best if count_untested(best) else None


# ------------------------------------------------------------------------------- Network partitions


def _connected_groups(members: Sequence[Member], history: LinkHistory) -> dict[str, set[str]]:
    """Map each worker to the workers with which working links connect it."""
    groups = {member.worker: {member.worker} for member in members}
    for source, target in history.among(groups).working_links:
        if target not in groups[source]:
            merged = groups[source] | groups[target]
            groups.update(dict.fromkeys(merged, merged))
    return groups


def surviving_partition(  # noqa: PLR0911 - One return per rule.
    members: tuple[Member, ...],
    history: LinkHistory,
    tries: int,
    workers: Mapping[str, Worker],
    evicted_before: set[str] | frozenset[str] = frozenset(),
) -> tuple[Member, ...]:
    """Return the members that continue after `tries` failed attempts to connect, in ring order.

    `evicted_before` were evicted in an earlier partition, and have not committed a step since.
    """
    failed = history.failed_links
    if not failed or not tries:
        return members

    def only(names: Collection[str]) -> tuple[Member, ...]:
        return tuple(member for member in members if member.worker in names)

    def nodes_of(names: Iterable[str]) -> set[str]:
        return {workers[name].node for name in names}

    groups = _connected_groups(members, history)
    holders = {name for name in groups if workers[name].has_state}

    has_order = order_without(members, failed)
    has_options = has_order or exploratory_order(members, history)
    if tries < (TRIES_BEFORE_EVICTION if has_options else TRIES_IF_NO_ORDER):
        # Workers that have split the ring before get no retries if they explain all failures.
        if holders - evicted_before and all(map(evicted_before.intersection, failed)):
            return only(set(groups) - evicted_before)
        return members

    # If no node reaches another, nothing shows which is at fault. Two nodes are only a bad pair.
    if len(nodes_of(groups)) > 2 and all(len(nodes_of(each)) == 1 for each in groups.values()):
        return members

    # One node has failed with several peers. Testing all other peers would take a rebuild each.
    common = set.intersection(*map(nodes_of, failed))
    others = {name for name in groups if workers[name].node not in common}
    if len(common) == 1 and others & holders and any(map(others.intersection, failed)):
        return only(others)

    def strength(group: set[str]) -> tuple[int, int, int]:
        return len(group & holders), len(group), -min(workers[name].seq for name in group)

    survivors = max(groups.values(), key=strength)
    if has_order and (tries < MAX_TRIES or len(survivors) == len(members)):
        return members

    def weakness(name: str) -> tuple[bool, int, int]:
        failures = sum(name in link for link in failed if survivors.issuperset(link))
        return name not in holders, failures, workers[name].seq

    while not order_without(only(survivors), failed):
        survivors.remove(max(sorted(survivors), key=weakness))
    return only(survivors)


def partition_evidence(
    worker: str, survivors: Collection[str], history: LinkHistory
) -> list[Evidence]:
    """Return the failed links that justify the eviction of a worker."""
    evidence = []
    for source, target in sorted(history.among([worker, *survivors]).failed_links):
        if worker in (source, target):
            detail = (
                f"cannot connect to {target}" if source == worker else f"unreachable from {source}"
            )
            evidence.append(make_evidence("ring", worker, source, detail))
    detail = "no working ring order includes this worker"
    return evidence[:_MAX_EVIDENCE] or [make_evidence("ring", worker, "membership", detail)]

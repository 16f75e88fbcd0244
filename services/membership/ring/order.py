"""Orders the workers in the all-reduce ring, and assigns their roles.

A new ring follows the topology: host by host and rack by rack. Survivors keep their relative order,
so that the slots of the current step stay where they were computed. Only a spare takes the position
of a lost active worker. A joining worker is placed after the last of its nearest members, which
never separates two members that are closer to each other. Active workers precede spares, so that
the result of the all-reduce passes through the spares.

If a link between two live workers breaks repeatedly, the ring is reordered so that they are not
neighbors. If that is impossible, the links that broke least often are used. As a last resort, the
ring is reversed, so that the other end initiates the connection. A link that fails to connect is
avoided after the first failure (`order_without`). If no order avoids all such links, `partitions`
decides which workers continue.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from reknit.events import Member
from reknit.services.membership.link_history import Link, LinkHistory, ring_links
from reknit.services.membership.participants import Worker
from reknit.services.membership.topology import Topology, natural_sort_key

Pair = tuple[str, str]  # Two worker IDs, sorted.

# The number of orders grows factorially, so these limits keep a search from blocking the service.
_MAX_SEARCH_STEPS = 4096  # Maximum number of steps in the search for a ring order.
_MAX_STARTS = 8  # Number of starting members for the greedy search.
REROUTE_AFTER = 2  # Number of breaks of a link between live workers after which the ring avoids it.


FLAT = Topology()  # A topology without any location information.


def first_order(
    workers: Iterable[Worker], max_active: int, topology: Topology = FLAT
) -> tuple[Member, ...]:
    """Return the members of a new ring in topology order.

    The first `max_active` are active, the rest are spares.
    """
    present = list(workers)
    nodes = topology.order(worker.node for worker in present)
    positions = {node: position for position, node in enumerate(nodes)}
    ordered = sorted(
        present, key=lambda worker: (positions[worker.node], natural_sort_key(worker.worker))
    )

    actives = [worker.member("active") for worker in ordered[:max_active]]
    spares = [worker.member("spare") for worker in ordered[max_active:]]
    return (*actives, *spares)


def next_order(
    members: Sequence[Member],
    gone: Collection[str],
    joiners: Sequence[Worker],
    max_active: int,
    state_holders: Collection[str],
    *,
    topology: Topology = FLAT,
) -> tuple[Member, ...]:
    """Return the ring order and roles after removing the workers in `gone` and adding `joiners`.

    For example, if B dies in the ring [A, B, C] with the spare S, the result is [A, S, C]. Spares
    fill the vacancies up to `max_active` first, then `joiners` do, and the remaining joiners become
    spares. `state_holders` are the workers that have the training state.
    """
    staying = [member for member in members if member.worker not in gone]
    spares = _with_role(staying, "spare")
    # A scale-down demotes no worker; the agents drain the surplus.
    vacancies = max(0, max_active - len(_with_role(staying, "active")))

    actives: list[Member] = []
    for member in _with_role(members, "active"):
        if member.worker not in gone:
            actives.append(member)
        elif spares and vacancies:
            spare = _choose_replacement(member, spares, state_holders, topology)
            spares.remove(spare)
            actives.append(_promote(spare))
            vacancies -= 1
    while spares and vacancies:
        _insert_near(actives, _promote(spares.pop(0)), topology)
        vacancies -= 1

    for worker in joiners[:vacancies]:
        _insert_near(actives, worker.member("active"), topology)
    for worker in joiners[vacancies:]:
        _insert_near(spares, worker.member("spare"), topology)
    return (*actives, *spares)


def _choose_replacement(
    lost: Member, spares: Sequence[Member], state_holders: Collection[str], topology: Topology
) -> Member:
    """Return the nearest spare, preferring those that have the training state."""
    synced = [spare for spare in spares if spare.worker in state_holders]
    if synced:
        spares = synced
    return max(spares, key=lambda spare: topology.shared_levels(spare.node, lost.node))


def _insert_near(members: list[Member], joining: Member, topology: Topology) -> None:
    """Insert a joining worker after the last of the members that are closest to it."""
    position = 0
    most_shared = 0
    for index, member in enumerate(members):
        shared = topology.shared_levels(joining.node, member.node)
        if shared >= most_shared:
            most_shared = shared
            position = index + 1
    members.insert(position, joining)


def _promote(spare: Member) -> Member:
    return msgspec.structs.replace(spare, role="active")


def _with_role(members: Sequence[Member], role: Literal["active", "spare"]) -> list[Member]:
    return [member for member in members if member.role == role]


def _first_group(members: Sequence[Member]) -> Sequence[Member]:
    """Return the workers that may be placed first: the active workers, or else the spares."""
    return _with_role(members, "active") or members


def both_directions(links: Collection[Link]) -> frozenset[Link]:
    """Return the links together with their reverse links."""
    return frozenset(links) | {(target, source) for source, target in links}


def route_around(
    members: Sequence[Member], break_counts: Mapping[Pair, int]
) -> tuple[tuple[Member, ...], str | None]:
    """Return a ring order that avoids repeatedly broken links, and describe the change, if any."""
    unreliable = {pair: count for pair, count in break_counts.items() if count >= REROUTE_AFTER}
    in_use = unreliable.keys() & neighbors(members)
    if not in_use:
        return tuple(members), None

    def count_breaks(order: Sequence[Member]) -> int:
        return sum(unreliable.get(pair, 0) for pair in neighbors(order))

    names = " and ".join("–".join(pair) for pair in sorted(in_use))
    avoided = sorted(unreliable, key=lambda pair: (-unreliable[pair], pair))
    while avoided:
        order = _search_order(members, both_directions(avoided))
        if order is not None and count_breaks(order) < count_breaks(members):
            if count_breaks(order) == 0:
                return order, f"link {names} broke repeatedly: reordering the ring"
            return order, f"link {names} broke repeatedly: using the most reliable links"
        avoided.pop()  # The link that broke least often is the most likely to work again.

    backward = members[::-1]
    order = tuple(_with_role(backward, "active") + _with_role(backward, "spare"))
    return order, f"link {names} broke repeatedly: reversing the ring"


def order_without(
    members: Sequence[Member],
    failed_links: Collection[Link],
    break_counts: Mapping[Pair, int] | None = None,
) -> tuple[Member, ...] | None:
    """Return a ring order that avoids the links that failed to connect, or ``None``.

    The preferred order also avoids the repeatedly broken links in `break_counts`. The next best
    avoids the failed links in both directions. Each search stops after `_MAX_SEARCH_STEPS`, so
    ``None`` does not prove that a large ring has no such order.
    """
    unreliable = set(failed_links)
    if break_counts is not None:
        unreliable.update(pair for pair, count in break_counts.items() if count >= REROUTE_AFTER)

    preferences = (
        both_directions(unreliable),
        both_directions(failed_links),
        frozenset(failed_links),
    )
    for avoided in dict.fromkeys(preferences):  # Equal sets are searched only once.
        order = _search_order(members, avoided)
        if order is not None:
            return order
    return None


def _search_order(
    members: Sequence[Member], avoided: Collection[Link]
) -> tuple[Member, ...] | None:
    """Search depth-first for an order of the ring's workers that uses no link in `avoided`.

    Orders that are close to the current order are tried first.
    """
    if len(members) < 2:
        return tuple(members)
    positions = {member.worker: position for position, member in enumerate(members)}

    def choices(last: Member, taken: Collection[str]) -> list[Member]:
        """Return the workers that may follow `last`, with the best candidate at the end."""

        def distance(member: Member) -> int:
            return (positions[member.worker] - positions[last.worker]) % len(members)

        candidates = _first_group([member for member in members if member.worker not in taken])
        reachable = [member for member in candidates if (last.worker, member.worker) not in avoided]
        return sorted(reachable, key=distance, reverse=True)

    # Without spares, all rotations are equivalent. With spares, the choice of the first active
    # worker matters.
    starts = _first_group(members)
    if len(starts) == len(members):
        starts = starts[:1]

    remaining_steps = _MAX_SEARCH_STEPS
    for first in starts:
        order = [first]
        taken = {first.worker}
        # `stack[i]` holds the successors of `order[i]` that have not been tried yet.
        stack = [choices(first, taken)]
        while stack and remaining_steps:
            remaining_steps -= 1
            if len(order) == len(members) and (order[-1].worker, first.worker) not in avoided:
                return tuple(order)
            if stack[-1]:
                member = stack[-1].pop()
                order.append(member)
                taken.add(member.worker)
                stack.append(choices(member, taken))
            else:
                stack.pop()
                taken.discard(order.pop().worker)
    return None


def exploratory_order(
    members: Sequence[Member], link_history: LinkHistory
) -> tuple[Member, ...] | None:
    """Return a ring order that tries many links that have not been tested yet.

    This gathers connectivity information for `surviving_partition` when no order avoids the failed
    links. A pair that was tested in one direction counts as tested. The result is ``None`` if a
    greedy search finds no untested link.
    """
    if len(members) < 2:
        return None
    tested = link_history.working_links | link_history.failed_links
    actives = _with_role(members, "active")
    spares = _with_role(members, "spare")

    def times_tested(member: Member, peer: Member) -> int:
        return len(tested & {(member.worker, peer.worker), (peer.worker, member.worker)})

    def greedy_order(first: Member) -> tuple[Member, ...]:
        order = [first]
        for group in (actives, spares):
            rest = [member for member in group if member is not first]
            while rest:
                order.append(min(rest, key=lambda member: times_tested(order[-1], member)))
                rest.remove(order[-1])
        return tuple(order)

    def count_untested(order: Sequence[Member]) -> int:
        return len(ring_links(order) - both_directions(tested))

    orders = [greedy_order(first) for first in _first_group(members)[:_MAX_STARTS]]
    best = max(orders, key=count_untested)
    return best if count_untested(best) else None


def neighbors(members: Sequence[Member]) -> set[Pair]:
    """Return the pairs of workers that are adjacent in this ring order."""
    return {(min(link), max(link)) for link in ring_links(members)}

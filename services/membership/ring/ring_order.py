"""Orders the workers in the all-reduce ring, and decides which of them continue after a network partition."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from reknit.events import Evidence, Member
from reknit.services.membership.failure_detector import make_evidence
from reknit.services.membership.state import Link, LinkHistory, Worker, ring_links
from reknit.services.membership.topology import Topology, natural_sort_key

# ------------------------------------------------------------------------------------------------------ Order and roles
# A new ring follows the topology: host by host and rack by rack. Survivors keep their relative
# order, so that the slots of the current step stay where they were computed. Only a spare takes the
# position of a lost active worker. A joining worker is placed after the last of its nearest
# members, which never separates two members that are closer to each other. Active workers precede
# spares, so that the result of the all-reduce passes through the spares.
#
# If a link between two live workers breaks repeatedly, the ring is reordered so that they are not
# neighbors. If that is impossible, the links that broke least often are used. As a last resort, the
# ring is reversed, so that the other end initiates the connection. A link that fails to connect is
# avoided after the first failure (`order_without`). If no order avoids all such links,
# `surviving_partition` decides which workers continue.


Pair = tuple[str, str]  # Two worker IDs, sorted.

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
    rank = {node: i for i, node in enumerate(topology.order(w.node for w in present))}
    ordered = sorted(present, key=lambda w: (rank[w.node], natural_sort_key(w.worker)))
    return tuple(w.member("active" if i < max_active else "spare") for i, w in enumerate(ordered))


def next_order(
    members: Sequence[Member],
    gone: Collection[str],
    joiners: Sequence[Worker],
    max_active: int,
    current: Collection[str],
    *,
    topology: Topology = FLAT,
) -> tuple[Member, ...]:
    """Return the ring order and roles after removing the workers in `gone` and adding the joining workers."""
    spares = [m for m in members if m.role == "spare" and m.worker not in gone]
    staying = sum(m.role == "active" and m.worker not in gone for m in members)
    # A scale-down demotes no worker; the agents drain the surplus.
    vacancies = max(0, max_active - staying)
    actives: list[Member] = []
    for member in members:
        if member.role != "active":
            continue
        if member.worker not in gone:
            actives.append(member)
        elif spares and vacancies:
            # Prefer a spare that has the current state, then the nearest one.
            spare = min(
                spares,
                key=lambda s: (
                    s.worker not in current,
                    -topology.shared_levels(s.node, member.node),
                ),
            )
            spares.remove(spare)
            actives.append(_as(spare, "active"))
            vacancies -= 1
    promoted = spares[:vacancies]
    spares = spares[vacancies:]
    vacancies -= len(promoted)
    for member in [
        *(_as(m, "active") for m in promoted),
        *(j.member("active") for j in joiners[:vacancies]),
    ]:
        _insert_near(actives, member, topology)
    for joining_worker in joiners[vacancies:]:
        _insert_near(spares, joining_worker.member("spare"), topology)
    return (*actives, *spares)


def _insert_near(members: list[Member], joining: Member, topology: Topology) -> None:
    """Insert a joining worker into the ring after the last of the workers that are closest to it in the network."""
    near = [topology.shared_levels(joining.node, m.node) for m in members]
    place = len(near) - near[::-1].index(max(near)) if near else 0
    members.insert(place, joining)


def _as(member: Member, role: Literal["active", "spare"]) -> Member:
    return member if member.role == role else msgspec.structs.replace(member, role=role)


def route_around(
    members: Sequence[Member], links: Mapping[Pair, int]
) -> tuple[tuple[Member, ...], str]:
    """Return a ring order that avoids repeatedly broken links, and a description (empty if nothing changed)."""
    bad = {pair: count for pair, count in links.items() if count >= REROUTE_AFTER}
    touching = bad.keys() & neighbors(members)
    if not touching:
        return tuple(members), ""

    def broke(order: Sequence[Member]) -> int:
        return sum(bad.get(pair, 0) for pair in neighbors(order))

    named = " and ".join(f"{a}–{b}" for a, b in sorted(touching))
    avoided = sorted(bad, key=lambda pair: (-bad[pair], pair))
    while avoided:
        order = _order_without(members, {*avoided, *((b, a) for a, b in avoided)})
        if order is not None and broke(order) < broke(members):
            how = "using the most reliable links" if broke(order) else "reordering the ring"
            return order, f"link {named} broke repeatedly: {how}"
        avoided.pop()  # The link that broke least often is the most likely to work again.
    actives = [m for m in members if m.role == "active"]
    spares = [m for m in members if m.role == "spare"]
    return (
        *reversed(actives),
        *reversed(spares),
    ), f"link {named} broke repeatedly: reversing the ring"


def order_without(
    members: Sequence[Member], unmade: Collection[Link], links: Mapping[Pair, int] | None = None
) -> tuple[Member, ...] | None:
    """Return a ring order that avoids the links that failed to connect, or ``None`` if none is found.

    The preferred order also avoids the repeatedly broken links in `links`. The next best avoids the
    failed links in both directions. The search is exhaustive for about ten members and bounded for
    more.
    """
    never = frozenset(unmade)
    both_ways = never | {(b, a) for a, b in never}
    broken = {pair for pair, count in (links or {}).items() if count >= REROUTE_AFTER}
    unreliable = both_ways | broken | {(b, a) for a, b in broken}
    orders = (
        _order_without(members, avoided)
        for avoided in dict.fromkeys((unreliable, both_ways, never))
    )
    return next((order for order in orders if order is not None), None)


def _order_without(members: Sequence[Member], never: Collection[Link]) -> tuple[Member, ...] | None:
    """Search depth-first for an order of the ring's workers that avoids the connections in `never`.

    Orders that are close to the current order are tried first.
    """
    if len(members) < 2:
        return tuple(members)
    actives = [m for m in members if m.role == "active"]
    spares = [m for m in members if m.role == "spare"]
    place = {m.worker: i for i, m in enumerate(members)}
    left = _MAX_SEARCH_STEPS

    def choices(at: Member, taken: Collection[str]) -> list[Member]:
        """Return the workers that may follow `at` in the ring, with the best candidate last.

        Spare workers are placed after all active workers.
        """
        rest = [m for m in actives if m.worker not in taken] or [
            m for m in spares if m.worker not in taken
        ]
        fit = [m for m in rest if (at.worker, m.worker) not in never]
        return sorted(
            fit, key=lambda m: (place[m.worker] - place[at.worker]) % len(members), reverse=True
        )

    # Without spares, all rotations are equivalent. With spares, the choice of the first active
    # worker matters.
    firsts = actives if actives and spares else (actives or spares)[:1]
    for first in firsts:
        order = [first]
        taken = {first.worker}
        stack = [choices(first, taken)]
        while stack and left:
            left -= 1
            if len(order) == len(members) and (order[-1].worker, first.worker) not in never:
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


def exploratory_order(members: Sequence[Member], linkage: LinkHistory) -> tuple[Member, ...] | None:
    """Return a ring order that tries many connections between workers that have not been tested yet.

    This gathers connectivity information for `surviving_partition` when no order avoids the failed
    links. A pair that was tested in one direction counts as tested. The result is ``None`` if a
    greedy search finds no untested link.
    """
    known = linkage.made | linkage.unmade
    actives = [m for m in members if m.role == "active"]
    spares = [m for m in members if m.role == "spare"]

    def times_tested(a: Member, b: Member) -> int:
        return ((a.worker, b.worker) in known) + ((b.worker, a.worker) in known)

    def greedy_order(first: Member) -> tuple[Member, ...]:
        order = [first]
        for group in (actives, spares):
            rest = [m for m in group if m is not first]
            while rest:
                order.append(min(rest, key=lambda m: times_tested(order[-1], m)))
                rest.remove(order[-1])
        return tuple(order)

    def unknown(order: Sequence[Member]) -> int:
        return sum(
            times_tested(a, b) == 0 for a, b in zip(order, [*order[1:], order[0]], strict=True)
        )

    if len(members) < 2:
        return None
    best = max(map(greedy_order, (actives or spares)[:_MAX_STARTS]), key=unknown)
    return best if unknown(best) else None


def neighbors(members: Sequence[Member]) -> set[Pair]:
    """Return the pairs of workers that are adjacent in this ring order."""
    return {(min(link), max(link)) for link in ring_links(members)}


# --------------------------------------------------------------------------------------------------- Network partitions
# If all workers are alive and reach the broker but not each other, the failure detector never
# intervenes and no step commits. After several attempts, the largest connected group therefore
# continues and the other workers are evicted. They rejoin as soon as they can sync from a member. A
# node that is evicted repeatedly is treated as flapping.


# Consecutive failed attempts to connect the same members before any are evicted (about 10 s).
TRIES = 4
TRIES_KNOWN = 2
"""Replaces `TRIES` once the connection between every pair of workers has been tested.

A single attempt suffices if every failure occurred in both directions, which indicates a partition
rather than packet loss.
"""
MAX_TRIES = 8  # Attempts after which workers are evicted even if untested orders remain.
TRIES_AGAIN = 1
"""Replaces `TRIES` if all failed links involve workers that have not committed a step since their
last eviction.
"""
_LISTED = 4


def surviving_partition(
    members: Sequence[Member],
    linkage: LinkHistory,
    tries: int,
    workers: Mapping[str, Worker],
    before: Collection[str] = (),
) -> tuple[Member, ...]:
    """Return the members that continue after `tries` failed attempts to connect the ring, in ring order.

    All members are returned until an eviction is due. `before` holds the workers that were evicted
    in an earlier partition and have not committed a step since.
    """
    all_members = tuple(members)
    if tries < _tries_before_eviction(all_members, linkage) or not linkage.unmade:
        return (
            _exclude_previously_evicted(members, before, linkage, workers)
            if tries >= TRIES_AGAIN
            else all_members
        )
    possible = order_without(members, linkage.unmade) is not None
    if possible and tries < MAX_TRIES:
        return all_members
    parts = _components(members, linkage)
    if possible and len(parts) == 1:
        return all_members
    part = max(parts, key=lambda p: _partition_priority(p, workers))
    while len(part) > 1 and order_without(part, linkage.unmade) is None:
        worst = max(
            part,
            key=lambda m: (not _current(m, workers), _failures(m, part, linkage), _seq(m, workers)),
        )
        part = tuple(m for m in part if m is not worst)
    return part


def _tries_before_eviction(members: Sequence[Member], linkage: LinkHistory) -> int:
    """Return how many attempts to connect the ring must fail before unreachable workers are evicted."""
    if (
        exploratory_order(members, linkage) is not None
        or order_without(members, linkage.unmade) is not None
    ):
        return TRIES
    return 1 if all((b, a) in linkage.unmade for a, b in linkage.unmade) else TRIES_KNOWN


def _exclude_previously_evicted(
    members: Sequence[Member],
    before: Collection[str],
    linkage: LinkHistory,
    workers: Mapping[str, Worker],
) -> tuple[Member, ...]:
    """Exclude workers that were evicted in an earlier network partition, if all failed connections involve them."""
    rest = tuple(m for m in members if m.worker not in before)
    to_blame = bool(linkage.unmade) and all(a in before or b in before for a, b in linkage.unmade)
    return rest if to_blame and any(_current(m, workers) for m in rest) else tuple(members)


def partition_evidence(
    out: Iterable[str], stay: Collection[str], linkage: LinkHistory
) -> tuple[Evidence, ...]:
    """Return the failed connections that justify evicting each worker in `out` after a network partition."""
    found: list[Evidence] = []
    for worker in out:
        about = [
            make_evidence(
                "ring",
                worker,
                a,
                f"cannot connect to {b}" if a == worker else f"unreachable from {a}",
            )
            for a, b in sorted(linkage.unmade)
            if (a == worker and b in stay) or (b == worker and a in stay)
        ]
        alone = make_evidence(
            "ring", worker, "membership", "no working ring order includes this worker"
        )
        found += about[:_LISTED] or [alone]
    return tuple(found)


def _components(members: Sequence[Member], linkage: LinkHistory) -> list[tuple[Member, ...]]:
    """Group the workers into sets that can reach each other, based on the connections that have succeeded."""
    part = {m.worker: m.worker for m in members}

    def root(name: str) -> str:
        while part[name] != name:
            name = part[name]
        return name

    for a, b in sorted(linkage.made):
        if a in part and b in part:
            part[root(a)] = root(b)
    found: dict[str, list[Member]] = {}
    for member in members:
        found.setdefault(root(member.worker), []).append(member)
    return [tuple(p) for p in found.values()]


def _partition_priority(
    part: Sequence[Member], workers: Mapping[str, Worker]
) -> tuple[int, int, int]:
    """Return a sort key that selects which side of a network partition continues training.

    The key compares the number of workers with the training state, then the size, and then the
    earliest join.
    """
    return sum(_current(m, workers) for m in part), len(part), -min(_seq(m, workers) for m in part)


def _current(member: Member, workers: Mapping[str, Worker]) -> bool:
    known = workers.get(member.worker)
    return known is not None and known.current


def _seq(member: Member, workers: Mapping[str, Worker]) -> int:
    known = workers.get(member.worker)
    return known.seq if known is not None else 0


def _failures(member: Member, part: Sequence[Member], linkage: LinkHistory) -> int:
    names = {m.worker for m in part}
    return sum(member.worker in link and names.issuperset(link) for link in linkage.unmade)

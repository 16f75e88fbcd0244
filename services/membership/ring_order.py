"""Orders the workers of the next ring, and decides which of them continue after a network partition."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

import msgspec

from reknit.events import Evidence, Member

from .failure_detector import observe
from .state import Link, LinkHistory, Worker, ring_links
from .topology import Topology, natural

# ------------------------------------------------------------------------------------------------------ Order and roles
# A ring begins in the order of the topology: host by host, rack by rack. Survivors keep their relative order, so slots
# of the step in flight stay where they were computed. A spare takes the place of an active that is gone, so does nobody
# else. A joiner stands behind the last of those that are nearest to it, of its host, else of its rack, and so on: that
# splits no pair that is nearer to each other. Actives always stand before spares: the last active's result passes the
# spares on its way round.
#
# A link that breaks again and again while both its ends live is routed round: an order is sought in which the two are
# not neighbours. Where there is none, the links are chosen that broke least often: what broke long ago may be whole
# again. Where that changes nothing the ring is turned round, so that the other end dials. A link that cannot even be
# made is avoided from the first time on (`order_without`); if no order avoids those, `surviving_partition` says who
# continues.


Pair = tuple[str, str]  # two workers, sorted

_TRIED = 4096  # places that are tried at most in the search for an order
_BEGINNINGS = 8  # members that an order is sought from
REROUTE_AFTER = 2  # breaks of one link, with both ends alive, until the ring is routed round it


FLAT = Topology()  # nothing is known of where nodes stand


def first_order(workers: Iterable[Worker], most_active: int, topology: Topology = FLAT) -> tuple[Member, ...]:
    """Order of a ring that begins: the nodes in the order of the topology; the first `most_active` are active."""
    there = list(workers)
    rank = {node: i for i, node in enumerate(topology.order(w.node for w in there))}
    ordered = sorted(there, key=lambda w: (rank[w.node], natural(w.worker)))
    return tuple(w.member("active" if i < most_active else "spare") for i, w in enumerate(ordered))


def next_order(
    members: Sequence[Member],
    gone: Collection[str],
    joiners: Sequence[Worker],
    most_active: int,
    current: Collection[str],
    *,
    topology: Topology = FLAT,
) -> tuple[Member, ...]:
    """Order and roles after some are gone and others join."""
    spares = [m for m in members if m.role == "spare" and m.worker not in gone]
    staying = sum(m.role == "active" and m.worker not in gone for m in members)
    room = max(0, most_active - staying)  # nobody is demoted after a scaling down: the agents drain the surplus
    actives: list[Member] = []
    for member in members:
        if member.role != "active":
            continue
        if member.worker not in gone:
            actives.append(member)
        elif spares and room:
            # one with current state, of those the nearest one; `min` takes the first of equals
            spare = min(spares, key=lambda s: (s.worker not in current, -topology.nearness(s.node, member.node)))
            spares.remove(spare)
            actives.append(_as(spare, "active"))
            room -= 1
    promoted, spares = spares[:room], spares[room:]
    room -= len(promoted)
    for member in [*(_as(m, "active") for m in promoted), *(j.member("active") for j in joiners[:room])]:
        _beside(actives, member, topology)
    for joiner in joiners[room:]:
        _beside(spares, joiner.member("spare"), topology)
    return (*actives, *spares)


def _beside(members: list[Member], newcomer: Member, topology: Topology) -> None:
    """Put a newcomer behind the last of those that are nearest to it."""
    near = [topology.nearness(newcomer.node, m.node) for m in members]
    place = len(near) - near[::-1].index(max(near)) if near else 0
    members.insert(place, newcomer)


def _as(member: Member, role: Literal["active", "spare"]) -> Member:
    return member if member.role == role else msgspec.structs.replace(member, role=role)


def route_round(members: Sequence[Member], links: Mapping[Pair, int]) -> tuple[tuple[Member, ...], str]:
    """Return an order that avoids links which broke repeatedly, and what was done in words (empty: nothing)."""
    bad = {pair: count for pair, count in links.items() if count >= REROUTE_AFTER}
    touching = bad.keys() & neighbours(members)
    if not touching:
        return tuple(members), ""

    def broke(order: Sequence[Member]) -> int:
        return sum(bad.get(pair, 0) for pair in neighbours(order))

    named = " and ".join(f"{a}–{b}" for a, b in sorted(touching))
    avoided = sorted(bad, key=lambda pair: (-bad[pair], pair))
    while avoided:
        order = _order_without(members, {*avoided, *((b, a) for a, b in avoided)})
        if order is not None and broke(order) < broke(members):
            how = "the links that broke least often are taken" if broke(order) else "they are no longer neighbours"
            return order, f"{named} broke repeatedly: {how}"
        avoided.pop()  # what broke least often may be whole again
    actives = [m for m in members if m.role == "active"]
    spares = [m for m in members if m.role == "spare"]
    return (*reversed(actives), *reversed(spares)), f"{named} broke repeatedly: the ring is turned round"


def order_without(
    members: Sequence[Member], unmade: Collection[Link], links: Mapping[Pair, int] | None = None
) -> tuple[Member, ...] | None:
    """Return an order of the ring in which no link is one that cannot be made; None if none is found.

    Sought first is one that avoids what broke repeatedly too, as `links` counts it, then one that avoids these links
    both ways. The search is complete for some ten members; for more it ends after a bounded number of places that were
    tried.
    """
    never = frozenset(unmade)
    both_ways = never | {(b, a) for a, b in never}
    broken = {pair for pair, count in (links or {}).items() if count >= REROUTE_AFTER}
    doubtful = both_ways | broken | {(b, a) for a, b in broken}
    orders = (_order_without(members, avoided) for avoided in dict.fromkeys((doubtful, both_ways, never)))
    return next((order for order in orders if order is not None), None)


def _order_without(members: Sequence[Member], never: Collection[Link]) -> tuple[Member, ...] | None:
    """Search from place to place, whoever stood next first; actives before spares."""
    if len(members) < 2:
        return tuple(members)
    actives = [m for m in members if m.role == "active"]
    spares = [m for m in members if m.role == "spare"]
    place = {m.worker: i for i, m in enumerate(members)}
    left = _TRIED

    def choices(at: Member, taken: Collection[str]) -> list[Member]:
        """Who may follow, the best one last: spares only behind all actives."""
        rest = [m for m in actives if m.worker not in taken] or [m for m in spares if m.worker not in taken]
        fit = [m for m in rest if (at.worker, m.worker) not in never]
        return sorted(fit, key=lambda m: (place[m.worker] - place[at.worker]) % len(members), reverse=True)

    # a ring of one role may begin anywhere; with spares, they must fit behind the last active and before the first
    firsts = actives if actives and spares else (actives or spares)[:1]
    for first in firsts:
        order, taken = [first], {first.worker}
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


def order_to_learn(members: Sequence[Member], linkage: LinkHistory) -> tuple[Member, ...] | None:
    """Return an order with as many links of which nothing is known as a short search finds; None if all are known.

    For a ring in which no order avoids the links that cannot be made: what is found out now decides who goes on. Of a
    pair that was tried one way little is expected the other way.
    """
    known = linkage.made | linkage.unmade
    actives = [m for m in members if m.role == "active"]
    spares = [m for m in members if m.role == "spare"]

    def told(a: Member, b: Member) -> int:
        return ((a.worker, b.worker) in known) + ((b.worker, a.worker) in known)

    def from_here(first: Member) -> tuple[Member, ...]:
        order = [first]
        for group in (actives, spares):
            rest = [m for m in group if m is not first]
            while rest:
                order.append(min(rest, key=lambda m: told(order[-1], m)))
                rest.remove(order[-1])
        return tuple(order)

    def unknown(order: Sequence[Member]) -> int:
        return sum(told(a, b) == 0 for a, b in zip(order, [*order[1:], order[0]], strict=True))

    if len(members) < 2:
        return None
    best = max(map(from_here, (actives or spares)[:_BEGINNINGS]), key=unknown)
    return best if unknown(best) else None


def neighbours(members: Sequence[Member]) -> set[Pair]:
    """Pairs of workers that are linked in this order."""
    return {(min(link), max(link)) for link in ring_links(members)}


# --------------------------------------------------------------------------------------------------- Network partitions
# Nobody is dead, and all reach the broker, so no evidence will ever settle it, and without a ring nobody commits a
# step. After some tries the greatest part whose members could link with each other goes on. Those of the other parts
# are put out: they are evicted as somebody who froze is, and come back as newcomers once they can learn from a member,
# that is, when the path is there again. Who is put out again and again is held down as any other node that flaps.


TRIES = 4  # rings of the same members, tried without a step between them, before anybody is put out: some 10 s
TRIES_KNOWN = 2
"""... if each link that a ring could have was tried: there are few of two or three members; more tries tell no more.
One is enough if whatever failed did so both ways: a path that is cut does, a lost packet or two do not."""
MOST_TRIES = 8  # ... although there are orders that have not been tried: of many members there always are.
TRIES_AGAIN = 1
"""... where it is enough to put those out that were put out before, and have been in no whole ring since."""
_LISTED = 4


def surviving_partition(
    members: Sequence[Member],
    linkage: LinkHistory,
    tries: int,
    workers: Mapping[str, Worker],
    before: Collection[str] = (),
) -> tuple[Member, ...]:
    """Return who goes on, in the order of `members`: all of them unless it is time to put somebody out.

    They live, and could not be linked in so many tries without a step between them. `before`: those who were put out
    before, and have been in no whole ring since.
    """
    everybody = tuple(members)
    if tries < _enough(everybody, linkage) or not linkage.unmade:
        return _without(members, before, linkage, workers) if tries >= TRIES_AGAIN else everybody
    possible = order_without(members, linkage.unmade) is not None
    if possible and tries < MOST_TRIES:
        return everybody
    parts = _parts(members, linkage)
    if possible and len(parts) == 1:
        return everybody
    part = max(parts, key=lambda p: _worth(p, workers))
    while len(part) > 1 and order_without(part, linkage.unmade) is None:
        worst = max(part, key=lambda m: (not _current(m, workers), _failures(m, part, linkage), _seq(m, workers)))
        part = tuple(m for m in part if m is not worst)
    return part


def _enough(members: Sequence[Member], linkage: LinkHistory) -> int:
    """After how many tries somebody may be put out."""
    if order_to_learn(members, linkage) is not None or order_without(members, linkage.unmade) is not None:
        return TRIES
    return 1 if all((b, a) in linkage.unmade for a, b in linkage.unmade) else TRIES_KNOWN


def _without(
    members: Sequence[Member], before: Collection[str], linkage: LinkHistory, workers: Mapping[str, Worker]
) -> tuple[Member, ...]:
    """Return the members without those that were put out before, if theirs alone are the links that cannot be made."""
    rest = tuple(m for m in members if m.worker not in before)
    to_blame = bool(linkage.unmade) and all(a in before or b in before for a, b in linkage.unmade)
    return rest if to_blame and any(_current(m, workers) for m in rest) else tuple(members)


def partition_evidence(out: Iterable[str], stay: Collection[str], linkage: LinkHistory) -> tuple[Evidence, ...]:
    """Return the evidence about each of those that are put out: the links with the others that could not be made."""
    found: list[Evidence] = []
    for worker in out:
        about = [
            observe("ring", worker, a, f"it cannot link to {b}" if a == worker else f"{a} cannot link to it")
            for a, b in sorted(linkage.unmade)
            if (a == worker and b in stay) or (b == worker and a in stay)
        ]
        alone = observe("ring", worker, "membership", "no ring of those that go on has a place for it")
        found += about[:_LISTED] or [alone]
    return tuple(found)


def _parts(members: Sequence[Member], linkage: LinkHistory) -> list[tuple[Member, ...]]:
    """Members that are connected by links which could be made, part by part."""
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


def _worth(part: Sequence[Member], workers: Mapping[str, Worker]) -> tuple[int, int, int]:
    """Order parts: those who have the state count first, then all, then who is in the job for longest."""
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

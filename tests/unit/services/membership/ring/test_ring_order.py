"""Table-driven and property-based tests for ring order and role assignment."""

from __future__ import annotations

import itertools

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from reknit.config.hosts import LEVELS
from reknit.events import Member
from reknit.services.membership.ring.order import first_order, neighbors, next_order, route_around
from reknit.services.membership.ring.state import Worker
from reknit.services.membership.ring.topology import Topology, round_latency
from reknit.services.membership.state import Node, natural_sort_key


def worker(name: str, node: str = "") -> Worker:
    return Worker(
        worker=name, incarnation=1, node=node or name.partition("-")[0], pid=1, address=f"h:{name}"
    )


def world(text: str) -> tuple[Member, ...]:
    """Parse members from text such as `a b (c)`, where parentheses mark spares."""
    return tuple(
        worker(name.strip("()")).member("spare" if name.startswith("(") else "active")
        for name in text.split()
    )


def text(members: tuple[Member, ...]) -> str:
    return " ".join(m.worker if m.role == "active" else f"({m.worker})" for m in members)


def test_names_are_sorted_in_natural_order() -> None:
    assert sorted(["n10-1", "n2-0", "n2-10", "n2-9"], key=natural_sort_key) == [
        "n2-0",
        "n2-9",
        "n2-10",
        "n10-1",
    ]


def test_initial_order_groups_workers_by_node() -> None:
    arrivals = ["n1-1", "n0-1", "n10-0", "n1-0", "n0-0"]
    assert text(first_order([worker(w) for w in arrivals], 9)) == "n0-0 n0-1 n1-0 n1-1 n10-0"


def test_workers_above_maximum_become_spares_at_tail() -> None:
    assert text(first_order([worker(w) for w in "abcd"], 2)) == "a b (c) (d)"


ROWS = [
    # Columns: order before, removed, joining, maximum active, synced, order after.
    ("a b c", "", "", 9, "abc", "a b c"),
    ("a b c", "b", "", 9, "abc", "a c"),
    ("a b c d", "a d", "", 9, "abcd", "b c"),
    ("a b c", "a b c", "", 9, "abc", ""),
    # Joining workers go to the tail, but ahead of the spares if they become active.
    ("a b", "", "x y", 9, "ab", "a b x y"),
    ("a b (c)", "", "x", 2, "abc", "a b (c) (x)"),
    ("a b (c)", "", "x", 4, "abc", "a b c x"),
    ("a b", "", "x y", 3, "ab", "a b x (y)"),
    # A spare takes the position of a dead active worker.
    ("a b c (s)", "b", "", 3, "abcs", "a s c"),
    ("a b c (s)", "a", "", 3, "abcs", "s b c"),
    ("a b c (s) (t)", "b c", "", 3, "abcst", "a s t"),
    ("a b c (s)", "b c", "", 3, "abcs", "a s"),
    ("a b c (s)", "b c", "x y", 3, "abcs", "a s x (y)"),
    # Synced spares are promoted first.
    ("a b (s) (t)", "b", "", 2, "abt", "a t (s)"),
    ("a b (s) (t)", "b", "", 2, "ab", "a s (t)"),
    # A dead spare is simply removed.
    ("a b (s) (t)", "s", "", 2, "abst", "a b (t)"),
    # After scaling down, no worker is demoted and no spare is promoted.
    ("a b c (s)", "c", "", 1, "abcs", "a b (s)"),
    # After scaling up, spares are promoted in order.
    ("a (s) (t) (u)", "", "", 3, "astu", "a s t (u)"),
]


@pytest.mark.parametrize(("before", "gone", "joiners", "most", "current", "after"), ROWS)
def test_next_order(
    before: str, gone: str, joiners: str, most: int, current: str, after: str
) -> None:
    found = next_order(
        world(before), gone.split(), [worker(w) for w in joiners.split()], most, set(current)
    )
    assert text(found) == after


def test_spare_on_same_node_is_preferred() -> None:
    members = (*world("a-0 b-0"), worker("c-1").member("spare"), worker("b-1").member("spare"))
    assert text(next_order(members, {"b-0"}, [], 2, {"c-1", "b-1"})) == "a-0 b-1 (c-1)"


@pytest.mark.parametrize(
    ("members", "bad", "after"),
    [
        ("a b c d", {("a", "b"): 1}, "a b c d"),
        ("a b c d", {("a", "c"): 5}, "a b c d"),
        ("a b c d", {("a", "b"): 2}, "a c b d"),
        ("a b c", {("a", "b"): 2}, "c b a"),
        ("a b", {("a", "b"): 3}, "b a"),
        ("a b (s) (t)", {("a", "b"): 2}, "b a (t) (s)"),
        # If every order contains a bad link, prefer the link that broke less often and less
        # recently.
        ("b a c d", {("b", "c"): 2, ("a", "b"): 3}, "b c a d"),
        ("b a c d", {("b", "c"): 2, ("a", "b"): 2}, "d c a b"),
    ],
)
def test_order_avoids_repeatedly_broken_link(
    members: str, bad: dict[tuple[str, str], int], after: str
) -> None:
    order, description = route_around(world(members), bad)
    assert text(order) == after
    assert bool(description) == (after != members)


def test_order_avoids_several_bad_links() -> None:
    bad = {("a", "b"): 2, ("c", "d"): 2, ("e", "f"): 4}
    order, description = route_around(world("a b c d e f"), bad)
    assert not neighbors(order) & set(bad)
    assert "a–b and c–d and e–f" in description


names = st.lists(
    st.sampled_from([f"n{i}-{j}" for i in range(5) for j in range(4)]), unique=True, max_size=14
)


@given(names, names, st.integers(0, 12), st.data())
def test_next_order_invariants(
    present: list[str], joining: list[str], most: int, data: st.DataObject
) -> None:
    joining = [c for c in joining if c not in present]
    split = data.draw(st.integers(0, len(present)))
    before = (
        *(worker(w).member("active") for w in present[:split]),
        *(worker(w).member("spare") for w in present[split:]),
    )
    gone = data.draw(st.sets(st.sampled_from(present))) if present else set()
    current = data.draw(st.sets(st.sampled_from(present))) if present else set()
    after = next_order(before, gone, [worker(c) for c in joining], most, current)
    found = [m.worker for m in after]
    assert sorted(found) == sorted((set(present) - gone) | set(joining)), (
        "the order must contain exactly the surviving and joining workers"
    )
    roles = [m.role for m in after]
    assert roles == sorted(roles), "active workers must precede spares"
    stay = [m.worker for m in before if m.role == "active" and m.worker not in gone]
    assert [w for w in found if w in stay] == stay, "survivors must keep their relative order"
    assert roles.count("active") == max(len(stay), min(most, len(found))), (
        "as many workers as allowed must be active"
    )
    again = next_order(after, (), [], most, current)
    assert again == after, "the order must be stable without changes"


@given(
    st.permutations("abcdefg"),
    st.sets(st.tuples(st.sampled_from("abcdefg"), st.sampled_from("abcdefg")), max_size=2),
)
def test_route_around_keeps_members_and_avoids_reported_links(
    order: list[str], bad: set[tuple[str, str]]
) -> None:
    pairs = {(min(p), max(p)): 2 for p in bad if p[0] != p[1]}
    assume(pairs)
    members = world(" ".join(order))
    found, description = route_around(members, pairs)
    assert sorted(m.worker for m in found) == sorted(order)
    if description is None:
        assert found == members
    elif "reordering the ring" in description:
        assert not neighbors(found) & set(pairs)


# Topology


def make_topology(text: str, rtt: dict[str, dict[str, float]] | None = None) -> Topology:
    """Parse a topology from text such as `a@h1/r1 b@h2/z1.r1 c@h3`, which is
    `node@host/zone.rack`.
    """
    nodes = {}
    for word in text.split():
        name, _, rest = word.partition("@")
        host, _, where = rest.partition("/")
        zone, _, rack = where.rpartition(".")
        labels = {k: v for k, v in (("zone", zone), ("rack", rack)) if v}
        nodes[name] = Node(name, 1, host=host, labels=labels)
    return Topology(nodes, rtt or {})


PLACES = [
    # Columns: nodes in order of arrival, round-trip times, expected ring order.
    ("a b c", {}, "a b c"),
    ("n10 n9 n1", {}, "n1 n9 n10"),
    # Nodes on the same host are adjacent.
    ("a@h1 b@h2 c@h1 d@h2", {}, "a c b d"),
    # Nodes are grouped by rack, and by host within a rack.
    ("a@h1/r1 b@h2/r2 c@h3/r1 d@h1/r1 e@h2/r2", {}, "a d c b e"),
    # Racks in the same zone are adjacent. Rack names are scoped to their zone.
    ("a@1/z1.r1 b@2/z2.r1 c@3/z1.r2 d@4/z1.r1 e@5/z2.r1", {}, "a d c b e"),
    # Nodes without labels are grouped together.
    ("a@1/r1 b@2 c@3/r1 d@4", {}, "a c b d"),
    # Round-trip times decide where labels do not.
    (
        "a b c d",
        {"a": {"c": 0.1, "b": 9.0, "d": 9.0}, "b": {"d": 0.1, "c": 9.0}, "c": {"d": 9.0}},
        "a c b d",
    ),
    # Differences below a factor of two are ignored.
    (
        "a b c d",
        {"a": {"b": 3.9, "c": 2.1, "d": 2.5}, "b": {"c": 3.0, "d": 2.2}, "c": {"d": 3.9}},
        "a b c d",
    ),
    # Round-trip times never split a rack.
    (
        "a@1/r1 b@2/r2 c@3/r1 d@4/r2",
        {"a": {"b": 0.1, "c": 9.0}, "c": {"d": 0.1}, "b": {"d": 9.0}},
        "a c b d",
    ),
    # Racks are also ordered by round-trip time. Here r1 and r3 are close.
    (
        "a@1/r1 b@2/r2 c@3/r3 d@4/r4",
        {"a": {"c": 1.0, "b": 20.0, "d": 20.0}, "b": {"d": 1.0}},
        "a c b d",
    ),
    # Invalid measurements are ignored.
    ("a b c d", {"a": {"c": float("nan"), "d": -1.0}, "b": {"d": float("inf")}}, "a b c d"),
    # Unmeasured pairs are assumed to have the median round-trip time.
    ("a b c", {"a": {"c": 0.2}}, "a b c"),
]


@pytest.mark.parametrize(("nodes", "rtt", "order"), PLACES)
def test_nodes_are_ordered_by_topology(
    nodes: str, rtt: dict[str, dict[str, float]], order: str
) -> None:
    topology = make_topology(nodes, rtt)
    assert " ".join(topology.order(topology.nodes)) == order
    assert " ".join(topology.order(reversed(topology.nodes))) == order, (
        "the arrival order must not matter"
    )


def test_initial_order_groups_workers_by_host() -> None:
    topology = make_topology("a@h1 b@h2 c@h1")
    arrivals = [worker(w) for w in ("b-0", "c-0", "a-1", "a-0", "b-1")]
    assert text(first_order(arrivals, 9, topology)) == "a-0 a-1 c-0 b-0 b-1"


@pytest.mark.parametrize(
    ("ms", "to"), [(0.0, 0.5), (0.5, 0.5), (0.51, 1.0), (1.0, 1.0), (3.0, 4.0), (100.0, 128.0)]
)
def test_round_trips_are_rounded_up(ms: float, to: float) -> None:
    assert round_latency(ms) == to


PLACEMENTS = [
    # Columns: topology, order before, removed, joining, maximum active, order after.
    ("a@h1 b@h2", "a-0 a-1 b-0", "a-1", "a-1", 9, "a-0 a-1 b-0"),
    ("a@h1 b@h2", "a-0 b-0", "", "a-1 b-1", 9, "a-0 a-1 b-0 b-1"),
    # A joining worker is placed next to its host if possible, otherwise next to its rack, otherwise
    # at the tail.
    ("a@h1/r1 b@h2/r1 c@h3/r2 d@h1/r1", "a-0 b-0 c-0", "", "d-0", 9, "a-0 d-0 b-0 c-0"),
    ("a@h1/r1 b@h2/r1 c@h3/r2 d@h4/r1", "a-0 b-0 c-0", "", "d-0", 9, "a-0 b-0 d-0 c-0"),
    ("a@h1/r1 b@h2/r1 c@h3/r2 d@h4/r3", "a-0 b-0 c-0", "", "d-0", 9, "a-0 b-0 c-0 d-0"),
    # Workers of the same new node are adjacent.
    ("a@h1 b@h2 c@h3", "a-0 b-0", "", "c-0 a-1 c-1", 9, "a-0 a-1 b-0 c-0 c-1"),
    # A joining spare is placed among the spares.
    ("a@h1 b@h2", "a-0 (a-1) (b-0)", "", "a-2", 1, "a-0 (a-1) (a-2) (b-0)"),
    # A promoted spare is placed by topology, like a joining worker.
    ("a@h1 b@h2", "a-0 b-0 (a-1)", "", "", 3, "a-0 a-1 b-0"),
    # The nearest spare replaces a dead worker. Here that is the spare in the same rack.
    ("a@h1/r1 b@h2/r2 s@h3/r2 t@h4/r1", "a-0 b-0 (s-0) (t-0)", "a-0", "", 2, "t-0 b-0 (s-0)"),
    # Survivors keep their positions even if the order is suboptimal.
    ("a@h1 b@h2", "a-0 b-0 a-1 b-1", "", "a-2", 9, "a-0 b-0 a-1 a-2 b-1"),
]


@pytest.mark.parametrize(("places", "before", "gone", "joiners", "most", "after"), PLACEMENTS)
def test_joining_workers_are_placed_by_topology(
    places: str, before: str, gone: str, joiners: str, most: int, after: str
) -> None:
    joining = [worker(w) for w in joiners.split()]
    present = [w.strip("()") for w in before.split()]
    found = next_order(
        world(before), gone.split(), joining, most, set(present), topology=make_topology(places)
    )
    assert text(found) == after


labels = st.dictionaries(st.sampled_from(LEVELS), st.sampled_from(["1", "2", "3"]))
node_sets = st.dictionaries(
    st.sampled_from([f"n{i}" for i in range(9)]),
    st.tuples(st.sampled_from(["", "h1", "h2", "h3"]), labels),
    min_size=1,
).map(
    lambda nodes: {
        name: Node(name, 1, host=host, labels=description)
        for name, (host, description) in nodes.items()
    }
)
times = st.dictionaries(
    st.sampled_from([f"n{i}" for i in range(9)]),
    st.dictionaries(st.sampled_from([f"n{i}" for i in range(9)]), st.floats(0, 1e4)),
)


@given(node_sets, times)
def test_each_topology_domain_is_contiguous_in_ring(
    nodes: dict[str, Node], rtt: dict[str, dict[str, float]]
) -> None:
    topology = Topology(nodes, rtt)
    order = topology.order(nodes)
    assert sorted(order) == sorted(nodes)
    for depth in range(1, len(LEVELS) + 2):
        places = [topology.place(n)[:depth] for n in order]
        changes = sum(a != b for a, b in itertools.pairwise(places))
        assert changes == len(set(places)) - 1, depth


@given(times)
def test_ordering_by_round_trip_time_never_increases_ring_latency(
    rtt: dict[str, dict[str, float]],
) -> None:
    names = [f"n{i}" for i in range(9)]
    apart: dict[tuple[str, str], float] = {}
    for a, row in rtt.items():
        for b, ms in row.items():
            if a != b:
                low, high = sorted((a, b))
                apart[low, high] = min(round_latency(ms), apart.get((low, high), float("inf")))
    usual = sorted(apart.values())
    assume(usual)

    def length(order: list[str]) -> float:
        half = len(usual) // 2
        median = usual[half] if len(usual) % 2 else (usual[half - 1] + usual[half]) / 2
        links = zip(order, order[1:] + order[:1], strict=True)
        return sum(apart.get((min(a, b), max(a, b)), median) for a, b in links)

    assert length(Topology({}, rtt).order(names)) <= length(names)


@given(node_sets, st.data())
def test_joining_worker_does_not_separate_closer_pair(
    nodes: dict[str, Node], data: st.DataObject
) -> None:
    topology = Topology(nodes)
    all_workers = [f"{n}-{i}" for n in nodes for i in range(2)]
    present = data.draw(st.lists(st.sampled_from(all_workers), unique=True, min_size=2))
    joining = data.draw(st.sampled_from([w for w in all_workers if w not in present] or ["x-0"]))
    before = [w.member("active") for w in map(worker, present)]
    after = [
        m.worker
        for m in next_order(before, (), [worker(joining)], 99, set(present), topology=topology)
    ]
    assert [w for w in after if w != joining] == present, "survivors must keep their order"
    at = after.index(joining)
    assert at > 0, "the owner of slot 0 must stay first"
    node = {w: w.partition("-")[0] for w in after}
    left = topology.shared_levels(node[joining], node[after[at - 1]])
    assert left == max(topology.shared_levels(node[joining], node[w]) for w in present)
    if at + 1 < len(after):
        assert topology.shared_levels(node[after[at - 1]], node[after[at + 1]]) < left

"""Tests for partitions in which all workers reach the broker but no ring order avoids the failed
links.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.events import Member, NodeQuarantined
from reknit.services.membership.ring.order import (
    MAX_TRIES,
    TRIES_BEFORE_EVICTION,
    order_without,
    surviving_partition,
)
from reknit.services.membership.ring.state import Link, LinkHistory, Worker, ring_links
from support.membership.fake_cluster import FakeCluster


def cut(one: Collection[str], other: Collection[str]) -> set[Link]:
    """Return all links between two groups of workers, in both directions."""
    return {link for a, b in itertools.product(one, other) for link in ((a, b), (b, a))}


def ring_of(*workers: str, min_nodes: int = 1) -> FakeCluster:
    cluster = FakeCluster(min_nodes=min_nodes, max_nodes=len(workers))
    cluster.sync_seconds = None
    cluster.start_run(*workers)
    cluster.committed(3)
    cluster.run(2.0)
    return cluster


def play(cluster: FakeCluster, bad: Collection[Link], seconds: float) -> None:
    """Simulate each new ring: workers report the links in `bad` as failed, or commit a step if none
    is used.
    """
    tried, end = -1, cluster.now + seconds
    while cluster.now < end:
        if cluster.world.generation != tried and cluster.world.status == "running":
            tried = cluster.world.generation
            failed = ring_links(cluster.world.members) & set(bad)
            for a, b in sorted(failed):
                cluster.later(
                    1.5, lambda a=a, b=b, g=tried: cluster.broken(a, b, g, "no answer", unmade=True)
                )
            if not failed:
                cluster.committed(1000 + tried)
        cluster.run(0.05)


def test_half_with_oldest_worker_continues_after_even_split() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0")
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["a-0", "b-0"], ["c-0", "d-0"]), 60.0)
    assert sorted(cluster.members) == ["a-0", "b-0"]
    assert cluster.world.partitioned == cluster.world.removed == ("c-0", "d-0")
    assert "network partition: c-0 and d-0 are evicted" in cluster.world.reason
    assert {e.about for e in cluster.world.evidence} == {"c-0", "d-0"}
    assert all(
        e.detail.startswith(("cannot connect to", "unreachable from"))
        for e in cluster.world.evidence
    )
    assert cluster.world.restarts == 0
    assert TRIES_BEFORE_EVICTION < len(cluster.worlds) <= MAX_TRIES


@pytest.mark.parametrize("hangs", [False, True])
def test_repair_waits_until_every_member_has_tried_its_link(hangs: bool) -> None:
    cluster = FakeCluster(max_nodes=4, stuck_after=30.0)
    cluster.start_run("a-0", "b-0", "c-0", "d-0")
    late = cluster.workers["d-0"]
    late.generation = 1
    cluster.broken("b-0", "c-0")
    cluster.run(1.0)
    cluster.broken("b-0", "c-0", unmade=True)
    for name in "a-0", "b-0", "c-0":
        cluster.workers[name].phase = "wait"
    cluster.run(20.0)
    assert cluster.world.generation == 2
    if hangs:
        cluster.run(10.0)
        assert cluster.world.removed == ("d-0",)
        return
    late.generation, late.phase, late.in_phase = None, "recover", 0.0
    cluster.run(1.5)
    cluster.broken("d-0", "a-0", generation=2, unmade=True)
    cluster.run(1.0)
    assert "cannot connect b→c and d→a" in cluster.world.reason


def test_larger_partition_continues() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0", "e-0")
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["a-0", "b-0"], ["c-0", "d-0", "e-0"]), 90.0)
    assert sorted(cluster.members) == ["c-0", "d-0", "e-0"]


FLAKY_LINKS = [[], [("a-0", "b-0")], [("c-0", "d-0")], [("a-0", "b-0"), ("c-0", "d-0")]]


@pytest.mark.parametrize("flaky", FLAKY_LINKS, ids=str)
@pytest.mark.parametrize("order", ["abcd", "acbd", "abdc"])
@pytest.mark.slow
def test_partition_is_resolved_despite_earlier_link_failures(order: str, flaky: list[Link]) -> None:
    """A link that broke occasionally is still usable, so a connected half survives and not just one
    worker.
    """
    cluster = ring_of(*(f"{name}-0" for name in order))
    for a, b in flaky * 2:
        cluster.broken(a, b)
        cluster.run(2.0)
        cluster.committed(cluster.world.generation + 3)
        cluster.run(1.0)
    bad = cut(["a-0", "b-0"], ["c-0", "d-0"])
    first = min(ring_links(cluster.world.members) & bad)
    cluster.broken(*first)
    play(cluster, bad, 90.0)
    assert len(cluster.members) == 2
    assert not ring_links(cluster.world.members) & bad


def test_worker_death_does_not_reset_reconnect_attempts() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0", "e-0")
    bad = cut(["a-0", "b-0", "c-0"], ["d-0", "e-0"])
    cluster.broken(*min(ring_links(cluster.world.members) & bad))
    play(cluster, bad, 9.0)
    assert len(cluster.members) == 5
    tried = cluster.services[0].view.log_state.rebuilds_without_progress
    assert tried >= 2
    cluster.kill("a-0")
    play(cluster, bad, 1.0)
    assert len(cluster.members) == 4
    assert cluster.services[0].view.log_state.rebuilds_without_progress == tried
    play(cluster, bad, 90.0)
    assert sorted(cluster.members) == ["b-0", "c-0"]


def test_one_worker_is_evicted_when_pair_in_ring_of_three_cannot_connect() -> None:
    cluster = ring_of("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    play(cluster, cut(["a-0"], ["b-0"]), 60.0)
    assert sorted(cluster.members) == ["a-0", "c-0"]


def test_older_of_two_workers_on_one_node_continues_when_both_directions_fail() -> None:
    cluster = ring_of("a-0", "a-1")
    cluster.broken("a-0", "a-1")
    play(cluster, cut(["a-0"], ["a-1"]), 5.5)
    assert cluster.members == ["a-0"]


def test_single_one_way_connection_failure_does_not_evict() -> None:
    cluster = ring_of("a-0", "b-0")
    cluster.broken("a-0", "b-0")
    play(cluster, {("a-0", "b-0")}, 2.5)
    assert len(cluster.members) == 2
    play(cluster, {("a-0", "b-0")}, 3.0)
    assert cluster.members == ["a-0"]


def test_no_eviction_while_working_ring_order_exists() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0")
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["b-0"], ["c-0"]) | {("d-0", "a-0")}, 60.0)
    assert len(cluster.members) == 4
    assert len(cluster.worlds) <= 4
    assert not ring_links(cluster.world.members) & (cut(["b-0"], ["c-0"]) | {("d-0", "a-0")})


def test_no_eviction_when_survivors_would_be_below_minimum() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0", min_nodes=3)
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["a-0", "b-0"], ["c-0", "d-0"]), 60.0)
    assert len(cluster.members) == 4
    assert all(not w.removed for w in cluster.worlds)
    play(cluster, (), 5.0)
    worlds = len(cluster.worlds)
    play(cluster, (), 5.0)
    assert len(cluster.worlds) == worlds


def test_short_partition_causes_no_eviction() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0")
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["a-0", "b-0"], ["c-0", "d-0"]), 8.0)
    play(cluster, (), 10.0)
    assert len(cluster.members) == 4
    assert all(not w.removed for w in cluster.worlds)


def test_committed_step_resets_reconnect_attempts() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0")
    bad = cut(["a-0", "b-0"], ["c-0", "d-0"])
    # Each round takes two or three attempts, which would exceed the limit in total.
    for _ in range(3):
        cluster.broken("b-0", "c-0")
        play(cluster, bad, 5.0)
        cluster.run(4.0)
        play(cluster, (), 8.0)
    assert len(cluster.members) == 4


def test_links_that_connect_and_then_break_cause_no_eviction() -> None:
    cluster = ring_of("a-0", "b-0")
    for _ in range(MAX_TRIES + 2):
        before = len(cluster.worlds)
        cluster.broken("a-0", "b-0")
        cluster.until(lambda before=before: len(cluster.worlds) > before)
    assert len(cluster.members) == 2


def test_evicted_workers_rejoin_when_they_register_again() -> None:
    cluster = ring_of("a-0", "b-0", "c-0", "d-0")
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["a-0", "b-0"], ["c-0", "d-0"]), 60.0)
    for worker in ("c-0", "d-0"):
        cluster.reregister(worker, incarnation=cluster.workers[worker].incarnation + 1)
    cluster.run(2.0)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0", "d-0"]
    assert cluster.world.planned


def test_worker_that_repeatedly_splits_ring_is_evicted_sooner_and_backs_off() -> None:
    """The worker reaches one of its two peers but cannot connect to the other."""
    bad = cut(["a-0"], ["b-0"])
    cluster = ring_of("a-0", "b-0", "c-0")
    cluster.broken("a-0", "b-0")
    eviction_times, rejoin_times = [], []
    for _ in range(6):
        begin = cluster.now
        while "b-0" in cluster.members:
            play(cluster, bad, 0.1)
        eviction_times.append(cluster.now - begin)
        # An evicted worker registers with a new incarnation.
        cluster.reregister("b-0", incarnation=cluster.workers["b-0"].incarnation + 1)
        begin = cluster.now
        while "b-0" not in cluster.members:
            play(cluster, bad, 0.1)
        rejoin_times.append(cluster.now - begin)
    assert max(eviction_times) < 8.0
    assert max(rejoin_times[:3]) < 1.0
    assert rejoin_times[3:] == sorted(rejoin_times[3:])
    assert 4.0 < rejoin_times[3] < 7.0
    assert 18.0 < rejoin_times[5] < 22.0
    assert [e.cause for _, e, _ in cluster.log if isinstance(e, NodeQuarantined)] == [
        "flapping"
    ] * 3
    play(cluster, (), 5.0)
    cluster.broken("a-0", "b-0")
    play(cluster, bad, 3.0)
    assert "b-0" in cluster.members, "a working ring must reset the worker's history"


def test_two_services_evict_same_workers() -> None:
    cluster = FakeCluster(services=2, min_nodes=1, max_nodes=4)
    cluster.lag = 0.05
    cluster.start_run("a-0", "b-0", "c-0", "d-0")
    cluster.run(2.0)
    cluster.broken("b-0", "c-0")
    play(cluster, cut(["a-0", "b-0"], ["c-0", "d-0"]), 60.0)
    assert sorted(cluster.members) == ["a-0", "b-0"]
    assert [w.generation for w in cluster.worlds] == list(range(1, len(cluster.worlds) + 1))


@pytest.mark.slow
def test_large_partition_is_resolved_in_bounded_attempts() -> None:
    names = [f"n{i}-0" for i in range(24)]
    cluster = ring_of(*names)
    cluster.broken("n11-0", "n12-0")
    play(cluster, cut(names[:12], names[12:]), 120.0)
    assert sorted(cluster.members) == sorted(names[:12])
    assert len(cluster.worlds) <= MAX_TRIES + 3


# Nodes with eight workers


def workers_on(nodes: Collection[str]) -> list[str]:
    return [f"{node}-{index}" for node in sorted(nodes) for index in range(8)]


def paths(sources: Collection[str], targets: Collection[str]) -> set[Link]:
    """Return the links from some nodes to others, in one direction."""
    links = itertools.product(workers_on(sources), workers_on(targets))
    return {(source, target) for source, target in links if source[0] != target[0]}


def ring_of_nodes(nodes: str) -> FakeCluster:
    cluster = FakeCluster(min_nodes=1, max_nodes=len(nodes), nproc_per_node=8)
    cluster.start_run(*workers_on(nodes))
    cluster.committed(3)
    return cluster


def rebuild(cluster: FakeCluster, bad: set[Link], times: int = 5) -> bool:
    """Report the bad links of up to `times` rings, and return whether the last ring avoids them."""
    for _ in range(times):
        world = cluster.world
        failed = sorted(ring_links(world.members) & bad)
        # In the ring that was running, the data stops at the first bad link.
        for link in failed[:1] if world.generation == 1 else failed:
            cluster.broken(*link, unmade=True)
        if failed:
            cluster.until(lambda world=world: cluster.world is not world)
    return not ring_links(cluster.world.members) & bad


@pytest.mark.parametrize("direction", ["in", "out", "both"])
@pytest.mark.parametrize(
    ("nodes", "node"), [("ab", "b"), ("abc", "a"), ("abc", "c"), ("abcdefgh", "a")]
)
def test_bad_node_is_evicted_within_five_rebuilds(nodes: str, node: str, direction: str) -> None:
    cluster = ring_of_nodes(nodes)
    incoming, outgoing = paths(nodes, node), paths(node, nodes)
    bad = {"in": incoming, "out": outgoing, "both": incoming | outgoing}
    assert rebuild(cluster, bad[direction])
    assert sorted(cluster.members) == workers_on(nodes.replace(node, ""))


@pytest.mark.parametrize("is_one_way", [True, False])
@pytest.mark.parametrize(("nodes", "crossings"), [("abc", 4), ("abcdefgh", 8)])
def test_bad_pair_of_nodes_gets_a_detour(nodes: str, crossings: int, is_one_way: bool) -> None:
    cluster = ring_of_nodes(nodes)
    assert rebuild(cluster, paths("a", "b") if is_one_way else paths("ab", "ab"), times=1)
    assert sorted(cluster.members) == workers_on(nodes)
    assert sum(a[0] != b[0] for a, b in ring_links(cluster.world.members)) == crossings


def test_bad_link_within_a_node_gets_a_detour() -> None:
    cluster = ring_of_nodes("ab")
    assert rebuild(cluster, cut(["a-2"], ["a-3"]), times=1)
    assert sorted(cluster.members) == workers_on("ab")


@pytest.mark.parametrize("nodes", ["abc", pytest.param("abcdefgh", marks=pytest.mark.slow)])
def test_outage_of_all_links_evicts_only_the_node_that_does_not_recover(nodes: str) -> None:
    cluster = ring_of_nodes(nodes)
    assert not rebuild(cluster, paths(nodes, nodes), times=MAX_TRIES + 2)
    assert sorted(cluster.members) == workers_on(nodes)
    assert rebuild(cluster, paths(nodes, "a") | paths("a", nodes))
    assert sorted(cluster.members) == workers_on(nodes[1:])


def test_node_that_recovers_one_rebuild_after_an_outage_is_not_evicted() -> None:
    cluster = ring_of_nodes("abc")
    rebuild(cluster, paths("abc", "abc"))
    rebuild(cluster, paths("abc", "a") | paths("a", "abc"), times=1)
    assert sorted(cluster.members) == workers_on("abc")


@pytest.mark.parametrize(
    ("nodes", "bad_nodes", "min_nodes"), [("ab", "ab", 2), ("abc", "bc", 1), ("abc", "c", 3)]
)
def test_ring_that_cannot_be_repaired_evicts_no_node_and_times_out(
    nodes: str, bad_nodes: str, min_nodes: int
) -> None:
    cluster = FakeCluster(min_nodes=min_nodes, max_nodes=len(nodes), join_timeout=10.0)
    cluster.start_run(*(f"{node}-0" for node in nodes))
    bad = paths(nodes, bad_nodes) | paths(bad_nodes, nodes)
    rebuild(cluster, bad, times=MAX_TRIES + 2)
    assert cluster.replay().log_state.stop_request is None
    play(cluster, bad, 15.0)
    assert not any(world.removed for world in cluster.worlds)
    stop = cluster.replay().log_state.stop_request
    assert stop is not None
    assert stop.missing_nodes
    assert "waiting for a working network" in stop.reason


def test_long_step_after_an_outage_does_not_time_out() -> None:
    cluster = FakeCluster(min_nodes=2, max_nodes=2, join_timeout=10.0)
    cluster.start_run("a-0", "b-0")
    rebuild(cluster, paths("ab", "ab"), times=MAX_TRIES + 2)
    cluster.run(15.0)
    assert cluster.replay().log_state.stop_request is None


# Pure functions


def members(names: str, spares: str = "") -> tuple[Member, ...]:
    return tuple(
        Worker(worker=n, incarnation=1, node=n, pid=1, address=n).member(
            "spare" if n in spares else "active"
        )
        for n in names + spares
    )


def order_exists(names: str, spares: str, bad: Collection[Link]) -> bool:
    """Return whether any ring order avoids the bad links, using brute force."""
    return any(
        not ring_links(members("".join(one), "".join(two))) & set(bad)
        for one in itertools.permutations(names)
        for two in itertools.permutations(spares)
    )


pairs = st.tuples(st.sampled_from("abcdef"), st.sampled_from("abcdef")).filter(
    lambda p: p[0] != p[1]
)


@given(st.integers(1, 6), st.integers(0, 2), st.sets(pairs, max_size=24))
def test_ring_order_is_found_whenever_one_exists(size: int, spares: int, bad: set[Link]) -> None:
    names, waiting = "abcdef"[: max(1, size - spares)], "abcdef"[max(1, size - spares) : size]
    found = order_without(members(names, waiting), bad)
    assert (found is not None) == order_exists(names, waiting, bad)
    if found is not None:
        assert not ring_links(found) & bad
        assert sorted(m.worker for m in found) == sorted(names + waiting)
        roles = [m.role for m in found]
        assert roles == sorted(roles), "active workers must precede spares"
    if not bad:
        assert found == members(names, waiting), "the order must not change without a bad link"


@given(
    st.sets(pairs, max_size=30),
    st.sets(pairs, max_size=30),
    st.integers(0, 12),
    st.sets(st.sampled_from("abcdef")),
)
def test_surviving_partition_is_connected_and_has_state(
    unmade: set[Link], made: set[Link], tries: int, current: set[str]
) -> None:
    all_members = members("abcdef")
    workers = {
        m.worker: Worker(m.worker, 1, m.node, 1, m.address, seq=i, has_state=m.worker in current)
        for i, m in enumerate(all_members)
    }
    stay = surviving_partition(
        all_members, LinkHistory(frozenset(unmade), frozenset(made - unmade)), tries, workers
    )
    assert stay
    assert [m for m in all_members if m in stay] == list(stay)
    # A worker can be evicted after fewer tries if every order of the ring contains a link that has
    # failed.
    if (
        not tries
        or not unmade
        or (tries < TRIES_BEFORE_EVICTION and order_without(all_members, unmade) is not None)
    ):
        assert stay == all_members
    if stay != all_members:
        assert order_without(stay, unmade) is not None
        assert not current or current & {m.worker for m in stay}, (
            "no surviving worker has the training state"
        )


@pytest.mark.parametrize(
    ("evicted_before", "holders", "survivors"),
    [("", "abcd", "abcd"), ("b", "abcd", "acd"), ("c", "abcd", "abcd"), ("b", "b", "abcd")],
)
def test_worker_that_splits_the_ring_again_gets_no_retries_unless_only_it_has_the_state(
    evicted_before: str, holders: str, survivors: str
) -> None:
    ring = members("abcd")
    workers = {
        m.worker: Worker(m.worker, 1, m.node, 1, m.address, has_state=m.worker in holders)
        for m in ring
    }
    history = LinkHistory(failed_links=frozenset({("a", "b")}))
    assert surviving_partition(ring, history, 1, workers, set(evicted_before)) == members(survivors)


@pytest.mark.parametrize("size", [100, 1000])
@pytest.mark.slow
def test_large_rings_are_searched_in_bounded_time(size: int) -> None:
    all_members = tuple(
        Worker(worker=f"w{i}", incarnation=1, node=f"w{i}", pid=1, address=f"w{i}").member("active")
        for i in range(size)
    )
    bad = {("w3", "w4"), ("w7", "w8"), (f"w{size - 1}", "w0")}
    found = order_without(all_members, bad)
    assert found is not None
    assert not ring_links(found) & bad
    alone = {(f"w{i}", "w5") for i in range(size)}
    assert order_without(all_members, alone) is None

"""Tests for the decisions about reduction servers."""

from __future__ import annotations

import collections
import functools
import itertools
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.network.reduction.block_sum import Blocks
from reknit.network.reduction.rounds import Round, Term
from reknit.worker.reduction import plan
from reknit.worker.reduction.plan import (
    ConnectionInfo,
    ProbeResult,
    ReductionWorkload,
    WorkerOffer,
)

SERVERS = {f"s{number}": ConnectionInfo(number, f"server-{number}") for number in range(4)}
GBIT = 125e6


def offers_of(nodes: Iterable[str], owned: Iterable[int], **fields: Any) -> list[WorkerOffer]:
    ranges = itertools.pairwise(itertools.accumulate(owned, initial=0))
    fields = {"servers": SERVERS} | fields
    return [
        WorkerOffer(node, node, first, end, **fields)
        for node, (first, end) in zip(nodes, ranges, strict=False)
    ]


def add(left: Any, right: Any, _target: object = None) -> Any:
    return f"({left}+{right})"


@given(
    workers=st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 5)), min_size=1, max_size=7),
    block_size=st.integers(1, 6),
    empty=st.integers(0, 4),
    in_ring=st.booleans(),
)
def test_workers_and_server_evaluate_the_canonical_expression(
    workers: list[tuple[str, int]], block_size: int, empty: int, in_ring: bool
) -> None:
    offers = offers_of(*zip(("a", 1), *workers, strict=True))
    used = max(1, offers[-1].end - empty)
    blocks, passed_on, uploaded = Blocks(block_size, used), [], []
    for offer, role in zip(offers, plan.roles(offers, blocks, in_ring=in_ring), strict=True):
        assert role.incoming == tuple(slots for slots, _ in passed_on)
        terms = passed_on + [
            (range(slot, slot + 1), slot) for slot in range(offer.first, min(offer.end, used))
        ]
        sums = {
            slots: blocks.sum([term for term in terms if term[0].start in slots], add)
            for slots in (*role.uploads, *role.outgoing)
        }
        uploaded += [(slots, sums[slots]) for slots in role.uploads]
        passed_on = [(slots, sums[slots]) for slots in role.outgoing]

    described = Round(
        1, block_size, tuple(Term(0, slots.start, slots.stop) for slots, _ in uploaded), (0,), ()
    )
    described.check()
    block_sums = [
        functools.reduce(add, range(used)[at : at + block_size])
        for at in range(0, used, block_size)
    ]
    assert described.blocks.sum(uploaded, add) == functools.reduce(add, block_sums)


def test_node_uploads_and_downloads_once_when_its_slots_are_one_block() -> None:
    roles = plan.roles(offers_of("aabb", [2] * 4), Blocks(4, 8), in_ring=True)
    assert [role.uploads for role in roles] == [(), (range(4),), (), (range(4, 8),)]
    assert [role.downloads for role in roles] == [True, False, True, False]


def test_every_prefix_of_the_chunks_is_divided_in_proportion_to_the_shares() -> None:
    shares = {"slow": 0.125, "medium": 0.25, "fast": 0.625}
    assigned = plan.assign(80, shares)
    for count in range(0, 81, 8):
        assert collections.Counter(assigned[:count]) == collections.Counter(
            {n: count * s for n, s in shares.items()}
        )


@pytest.mark.parametrize(
    ("nodes", "slots_each", "block_size", "servers", "megabytes", "uses_servers"),
    [
        pytest.param("abcd", 1, 1, 4, 100, True, id="as much bandwidth as the workers"),
        pytest.param("abcd", 1, 1, 2, 100, False, id="half of it"),
        pytest.param("abcd", 2, 1, 4, 100, False, id="two terms per node"),
        pytest.param("abcd", 2, 2, 4, 100, True, id="one block per node"),
        pytest.param("aabbccdd", 1, 2, 4, 100, True, id="two workers combine their slots"),
        pytest.param("ab", 1, 1, 4, 100, False, id="two workers"),
        pytest.param("abcd", 1, 1, 4, 0.1, False, id="tiny model"),
    ],
)
def test_auto_uses_servers_only_when_they_are_faster(
    *,
    nodes: str,
    slots_each: int,
    block_size: int,
    servers: int,
    megabytes: float,
    uses_servers: bool,
) -> None:
    offers = offers_of(nodes, [slots_each] * len(nodes))
    rates = dict.fromkeys(list(SERVERS)[:servers], GBIT)
    workload = ReductionWorkload(int(megabytes * 1e6), block_size, in_ring=True)
    assert bool(plan.choose(offers, workload, rates, link_rate=GBIT).shares) == uses_servers
    assert len(plan.choose_all(offers, rates).shares) == servers


def test_shares_follow_the_bandwidth_of_each_machine() -> None:
    servers = {
        "a": ConnectionInfo(0, "x"),
        "b": ConnectionInfo(1, "x"),
        "c": ConnectionInfo(2, "y"),
        "failed": ConnectionInfo(3, "z"),
    }
    rates = {"a": GBIT, "b": GBIT, "c": 3 * GBIT, "failed": None}
    choice = plan.choose_all(
        offers_of("mn", [1, 1], servers=servers),
        rates,
    )
    assert choice.shares == {"a": 0.125, "b": 0.125, "c": 0.75}


def test_window_grows_with_the_bandwidth_of_a_connection() -> None:
    rates = (None, ProbeResult(GBIT, 4, "x"), ProbeResult(100 * GBIT, 4, "x"))
    assert [plan.window(256 << 10, measured) for measured in rates] == [4, 2, 119]


@pytest.mark.parametrize(
    ("gbits", "kib"), [([0.01], 16), ([0.2] * 4, 32), ([1], 128), ([0.01, 10], 256)]
)
def test_chunks_are_smaller_on_slow_links(gbits: list[float], kib: int) -> None:
    assert plan.chunk_size(1 << 30, [GBIT * rate for rate in gbits]) == kib << 10


def test_auto_ignores_servers_on_the_workers_machines() -> None:
    offers = offers_of(["server-0", "server-1", "c"], [1] * 3)
    assert plan.candidates(offers, list(SERVERS), automatic=True).servers == ["s2", "s3"]
    assert plan.candidates(offers, ["s0", "s1"], automatic=True).obstacle is not None
    assert plan.candidates(offers, ["s0", "s1"], automatic=False).servers == ["s0", "s1"]


def test_server_is_used_only_when_it_works_for_all_workers() -> None:
    without_s0 = {name: connected for name, connected in SERVERS.items() if name != "s0"}
    offers = [
        *offers_of("a", [1], failed=frozenset({"s3"})),
        *offers_of("b", [1], servers=without_s0),
    ]
    assert plan.common_servers(offers) == ["s1", "s2"]


def test_measurements_are_shared_and_expire_when_the_job_grows_or_a_server_moves() -> None:
    measured = {
        "s0": ProbeResult(GBIT, 3, "server-0"),
        "s1": ProbeResult(GBIT, 2, "server-1"),
        "s2": ProbeResult(GBIT, 3, "x"),
    }
    offers = [*offers_of("ab", [1, 1]), *offers_of("c", [1], measured=measured)]
    assert plan.merge_measurements(offers) == {"s0": measured["s0"]}

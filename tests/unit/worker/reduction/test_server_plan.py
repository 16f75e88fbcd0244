"""Tests for the decisions about reduction servers."""

from __future__ import annotations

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
from reknit.worker.reduction.plan import WorkerOffer

SERVERS = {f"s{number}": number for number in range(4)}


def offers_of(nodes: Iterable[str], owned: Iterable[int], **fields: Any) -> list[WorkerOffer]:
    ranges = itertools.pairwise(itertools.accumulate(owned, initial=0))
    fields = {"servers": SERVERS} | fields
    return [
        WorkerOffer(node, first, end, **fields)
        for node, (first, end) in zip(nodes, ranges, strict=False)
    ]


def add(left: Any, right: Any, _target: object = None) -> Any:
    return f"({left}+{right})"


@given(
    workers=st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 5)), min_size=1, max_size=7),
    block_size=st.integers(1, 6),
    empty=st.integers(0, 4),
)
def test_workers_and_server_evaluate_the_canonical_expression(
    workers: list[tuple[str, int]], block_size: int, empty: int
) -> None:
    offers = offers_of(*zip(("a", 1), *workers, strict=True))
    used = max(1, offers[-1].end - empty)
    blocks, passed_on, uploaded = Blocks(block_size, used), [], []
    for offer, role in zip(offers, plan.roles(offers, blocks), strict=True):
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
    roles = plan.roles(offers_of("aabb", [2] * 4), Blocks(4, 8))
    assert [role.uploads for role in roles] == [(), (range(4),), (), (range(4, 8),)]
    assert [role.downloads for role in roles] == [True, False, True, False]


@pytest.mark.parametrize(
    ("nodes", "needed"), [("aa", 1), ("ab", 2), ("abc", 2), ("aabbcc", 2), ("abcd", 3)]
)
def test_servers_are_used_when_they_number_more_than_half_of_the_nodes(
    nodes: str, needed: int
) -> None:
    for count in range(len(SERVERS) + 1):
        names = tuple(SERVERS)[:count]
        offers = offers_of(nodes, [1] * len(nodes), servers=dict.fromkeys(names, 0))
        assert plan.choose(offers).servers == (names if count >= needed else ())


def test_single_worker_uses_no_server() -> None:
    assert not plan.choose(offers_of("a", [1])).servers


def test_server_is_used_only_when_it_works_for_all_workers() -> None:
    without_s0 = {name: connected for name, connected in SERVERS.items() if name != "s0"}
    offers = [
        *offers_of("a", [1], failed=frozenset({"s3"})),
        *offers_of("b", [1], servers=without_s0),
    ]
    assert plan.common_servers(offers) == ["s1", "s2"]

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
from reknit.network.reduction.protocol import Round
from reknit.worker.ring.transports.servers import Offer, assign_roles, choose

SERVERS = ("s0", "s1", "s2", "s3")


def offers_of(nodes: Iterable[str], servers: Iterable[str] = SERVERS) -> list[Offer]:
    return [Offer(node, dict.fromkeys(servers, 0)) for node in nodes]


def ranges_of(owned: Iterable[int], used: int) -> list[range]:
    bounds = itertools.pairwise(itertools.accumulate(owned, initial=0))
    return [range(used)[first:end] for first, end in bounds]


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
    nodes, owned = zip(*workers, ("a", 1), strict=True)
    used = max(1, sum(owned) - empty)
    ranges = ranges_of(owned, used)
    blocks, passed_on, uploaded = Blocks(block_size, used), [], []
    for own, role in zip(ranges, assign_roles(offers_of(nodes), ranges, blocks), strict=True):
        assert role.incoming == tuple(slots for slots, _ in passed_on)
        terms = passed_on + [(range(slot, slot + 1), slot) for slot in own]
        sums = {
            slots: blocks.sum([term for term in terms if term[0].start in slots], add)
            for slots in (*role.uploads, *role.outgoing)
        }
        uploaded += [(slots, sums[slots]) for slots in role.uploads]
        passed_on = [(slots, sums[slots]) for slots in role.outgoing]

    described = Round(1, block_size, [(0, len(slots)) for slots, _ in uploaded], [0], [])
    assert described.parse() == (blocks, [(0, slots) for slots, _ in uploaded])
    block_sums = [
        functools.reduce(add, range(used)[at : at + block_size])
        for at in range(0, used, block_size)
    ]
    assert blocks.sum(uploaded, add) == functools.reduce(add, block_sums)


def test_node_uploads_and_downloads_once_when_its_slots_are_one_block() -> None:
    roles = assign_roles(offers_of("aabb"), ranges_of([2] * 4, 8), Blocks(4, 8))
    assert [role.uploads for role in roles] == [[], [range(4)], [], [range(4, 8)]]
    assert [role.downloads for role in roles] == [True, False, True, False]


@pytest.mark.parametrize(
    ("nodes", "needed"), [("aa", 1), ("ab", 2), ("abc", 2), ("aabbcc", 2), ("abcd", 3)]
)
def test_servers_are_used_when_they_number_more_than_half_of_the_nodes(
    nodes: str, needed: int
) -> None:
    for count in range(len(SERVERS) + 1):
        names = SERVERS[:count]
        offers = offers_of(nodes, names)
        assert choose(offers)[0] == (names if count >= needed else ())


def test_single_worker_uses_no_server() -> None:
    assert not choose(offers_of("a"))[0]


def test_server_is_used_only_when_it_works_for_all_workers() -> None:
    offers = offers_of("a", SERVERS[:3]) + offers_of("b", SERVERS[1:])
    assert choose(offers)[0] == ("s1", "s2")

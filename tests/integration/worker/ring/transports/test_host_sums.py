"""Compares the sums over TCP and in shared memory with a plain loop, also while links fail."""

from __future__ import annotations

import functools
import itertools
import socket
from collections.abc import Sequence
from unittest import mock

import numpy as np
import pytest
import torch
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.ring.gradients.layout import Section, Shape, SlotSum, Sum
from reknit.worker.ring.transports import Transport
from support.ring.links import LocalRing, context_of

CHAIN = 7
DTYPES = {"f4": torch.float32, "bf16": torch.bfloat16, "f8": torch.float64}


def transports_of(shares: Sequence[bool]) -> list[Transport]:
    return [
        Transport(context_of(n, shared_memory=shared), [torch.zeros(1)], None)
        for n, shared in enumerate(shares)
    ]


class Step:
    """A sum in which each rank owns the given number of slots."""

    def __init__(
        self,
        transports: list[Transport],
        owned: Sequence[int],
        block: int,
        nbytes: int,
        *,
        merged: bool = True,
    ):
        bounds = itertools.pairwise([0, nbytes, nbytes + 8, nbytes + 16, nbytes + 24])
        self.shape = Shape(
            [
                Section(dtype, start, end, dtype in ("f4", "bf16"))
                for dtype, (start, end) in zip([*DTYPES, "f8"], bounds, strict=True)
            ]
        )
        self.transports, self.block = transports, block
        slots = range(sum(owned))
        self.expected = self._reference(slots).tobytes()
        self.chain = xxhash.xxh3_64_intdigest(CHAIN.to_bytes(8, "little") + self.expected)
        blocks = Blocks(block, len(slots))
        ranges = [range(*pair) for pair in itertools.pairwise(itertools.accumulate([0, *owned]))]
        self.work = []
        for transport, own in zip(transports, ranges, strict=True):
            parts = blocks.split(own) if merged else [range(slot, slot + 1) for slot in own]
            total, *terms = (
                SlotSum(part, transport.allocate(self.shape.nbytes)) for part in (slots, *parts)
            )
            for term in terms:
                term.buffer[:] = self._reference(term.slots)
                term.buffer.flags.writeable = False
            self.work.append(Sum(3, CHAIN, self.shape, blocks, ranges, terms, total))

    def _reference(self, slots: range) -> np.ndarray:
        sums = []
        for name, start, end, _ in self.shape.sections:
            count = (end - start) // DTYPES[name].itemsize
            values = [
                torch.from_numpy(np.random.default_rng(slot).random(count) - 0.5).to(DTYPES[name])
                for slot in slots
            ]
            blocks = [
                functools.reduce(torch.add, values[first : first + self.block])
                for first in range(0, len(values), self.block)
            ]
            sums.append(functools.reduce(torch.add, blocks))
        return np.concatenate([values.view(torch.uint8).numpy() for values in sums])

    def run(self, links: RingLinks, *, negotiate: bool = True) -> bool:
        """Return whether this rank has the expected total and chain."""
        work = self.work[links.rank]
        work.total.buffer.fill(0xAB)
        chain = self.transports[links.rank].ordered_sum(links, work, negotiate=negotiate)
        return (chain, work.total.buffer.tobytes()) == (self.chain, self.expected)


@pytest.mark.parametrize("shared", [False, True])
@given(
    owned=st.lists(st.integers(0, 4), min_size=1, max_size=6).filter(any),
    block=st.integers(1, 5),
    nbytes=st.sampled_from([8, 20_000, 1_100_008]),
)
def test_total_is_the_canonical_sum_for_any_assignment(shared, owned, block, nbytes):
    step = Step(transports_of([shared] * len(owned)), owned, block, nbytes)
    with LocalRing(len(owned)) as ring:
        ring.connect()
        assert ring.run(step.run) == [True] * len(owned)
        assert ring.run(functools.partial(step.run, negotiate=False)) == [True] * len(owned)


@pytest.mark.parametrize("owned", [(2, 2), (3, 1), (0, 3, 0, 2, 1, 0), (0, 1, 0)])
def test_sum_is_exact_when_the_sockets_are_full(owned):
    step = Step(transports_of([False] * len(owned)), owned, 2, 4 << 20)
    with LocalRing(len(owned)) as ring:
        for links in ring.connect():
            links._next.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        assert ring.run(step.run) == [True] * len(owned)


@pytest.mark.parametrize("merged", [False, True])
def test_total_of_two_workers_is_canonical_however_their_slots_are_stored(merged, exhaustive):
    transports = transports_of([False] * 2)
    with LocalRing(2) as ring:
        ring.connect()
        cases = list(itertools.product(range(1, 7), range(1, 4), range(1, 4)))
        for *owned, block in cases if exhaustive else cases[::5]:
            assert (
                ring.run(Step(transports, owned, block, 600_000, merged=merged).run) == [True] * 2
            )


@pytest.mark.parametrize("shares", [(True, True, True), (True, False, True)])
def test_gradients_bypass_the_links_only_if_all_members_share_memory(shares):
    step = Step(transports_of(shares), (1, 1, 1), 1, 100_000)
    with LocalRing(3) as ring:
        proxy = ring.connect_through_proxy(0)
        assert ring.run(step.run) == [True] * 3
        assert (proxy.passed < 1000) == all(shares)


@pytest.mark.parametrize("fault", ["flip_at", "cut_at"])
@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(
    ("owned", "to"), [(owned, to) for owned in ((3, 2, 1), (2, 2)) for to in range(len(owned))]
)
def test_damage_at_any_byte_is_detected_and_the_sum_can_be_repeated(
    fault, shared, owned, to, exhaustive
):
    step = Step(transports_of([shared] * len(owned)), owned, 2, 8)
    again = functools.partial(step.run, negotiate=False)
    with LocalRing(len(owned)) as ring:
        proxy = ring.connect_through_proxy(to)
        ring.run(step.run)
        proxy.passed = 0
        ring.run(again)
        assert proxy.passed
        for position in range(0, proxy.passed, 1 if exhaustive else 23):
            setattr(ring.connect_through_proxy(to), fault, position)
            results = ring.run(again)
            assert isinstance(results[to], LinkBroken), position
            assert False not in results, position
        ring.connect()
        assert ring.run(step.run) == [True] * len(owned)


@pytest.mark.parametrize(("to", "reason"), [(1, "the partial sums"), (0, "the result")])
def test_corrupted_chunk_is_reported_as_divergence(to, reason):
    step = Step(transports_of([False] * 2), (1, 2), 1, 2 << 20)
    with LocalRing(2) as ring:
        ring.connect_through_proxy(to).flip_at = 1 << 20
        error = ring.run(step.run)[to]
    assert error.diverged
    assert f"{reason} of step 3" in error.reason


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize("victim", range(3))
def test_survivors_sum_in_a_new_ring_after_a_member_has_left(shared, victim):
    transports = transports_of([shared] * 3)
    step = Step(transports, (2, 2, 2), 3, 1 << 20)
    survivors = [n for n in range(3) if n != victim]
    with LocalRing(3) as ring:
        ring.connect()
        ring.run(step.run)
        ring.links[victim].close()
        results = ring.run(functools.partial(step.run, negotiate=False))
        assert all(isinstance(result, LinkBroken) for result in results)
        ring.connect(survivors)
        repeated = Step([transports[n] for n in survivors], (4, 2), 3, 1 << 20)
        assert ring.run(repeated.run) == [True, True]
    assert repeated.chain == step.chain


def test_member_that_resumes_after_a_buffer_was_reused_gets_a_different_chain():
    transports = transports_of([True] * 2)
    step = Step(transports, (1, 1), 1, 1 << 20)
    with LocalRing(2) as ring:
        peer, frozen = ring.connect()
        ring.run(step.run)
        finished = ring.threads.submit(step.run, peer, negotiate=False)
        exchanges = itertools.count(1)

        def freeze_after_barrier(*args):
            items = RingLinks.all_gather(frozen, *args)
            if next(exchanges) == 2:
                assert finished.result()
                step.work[0].total.buffer.fill(0)
            return items

        with mock.patch.object(frozen, "all_gather", freeze_after_barrier):
            assert transports[1].ordered_sum(frozen, step.work[1], negotiate=False) != step.chain
    assert not step.work[0].total.buffer.any()

"""Tests the results and the errors of sums over real gloo groups."""

from __future__ import annotations

import contextlib
import gc
import queue
import threading
import weakref
from collections.abc import Iterator
from concurrent.futures import Future
from typing import Any

import pytest
import torch
from torch.distributed import Store

from harness.waiting import TIMEOUT, until
from reknit.network.links.ring_links import LinkBroken
from reknit.worker.ring.gradients.layout import Section, Shape, Sum
from reknit.worker.ring.transports import group
from reknit.worker.ring.transports.group import GroupTransport, ProcessGroupUnusable
from support.ring.gloo_group import GlooGroup, use_gloo
from support.ring.summing import Members, random_sum

SHAPE = Shape([Section("f4", 0, 400, gradients=True), Section("f8", 400, 424)])
OTHER = Shape([Section("bf16", 0, 80, gradients=True), Section("f8", 80, 104)])


@pytest.fixture(autouse=True)
def _gloo(monkeypatch: pytest.MonkeyPatch) -> None:
    use_gloo(monkeypatch.setattr)


class Ring(Members):
    def __init__(self, stack: contextlib.ExitStack, nodes: str = "ab") -> None:
        super().__init__(stack, nodes)
        self.transports = [GroupTransport([torch.zeros(1)]) for _ in nodes]
        for transport in self.transports:
            stack.callback(transport.close)

    def sum(self, works: list[Sum]) -> list[Future[int]]:
        return self.run(
            lambda links: self.transports[links.rank].ordered_sum(links, works[links.rank])
        )

    def errors(self) -> list[Any]:
        works, _ = random_sum(SHAPE, [1] * len(self.links), 1)
        return [outcome.exception() for outcome in self.sum(works)]


@pytest.fixture
def stack(monkeypatch: pytest.MonkeyPatch) -> Iterator[contextlib.ExitStack]:
    monkeypatch.setattr(group, "DIAGNOSIS_TIMEOUT", 0.05)
    with contextlib.ExitStack() as stack:
        yield stack


def test_total_and_chain_do_not_depend_on_the_ring(stack: contextlib.ExitStack) -> None:
    single, ring = Ring(stack, "ab"), Ring(stack, "abc")
    chains = set()
    for shape, owned in ((SHAPE, [1, 2, 2]), (SHAPE, [3, 0, 2]), (OTHER, [0, 5, 0])):
        alone, _ = single.sum(random_sum(shape, [5, 0], 2)[0])
        chains.add(alone.result())
        works, expected = random_sum(shape, owned, 2)
        assert {outcome.result() for outcome in ring.sum(works)} == {alone.result()}
        for work in works:
            trailer = work.total.buffer[shape.gradient_bytes :]
            assert work.total.on_device.numpy().tobytes() + trailer.tobytes() == expected
    assert len(chains) == 2


@pytest.mark.parametrize(("victim", "words"), [(1, "corrupted in transit"), (0, "rolling hash")])
def test_flipped_bit_is_detected(
    stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch, victim: int, words: str
) -> None:
    exchange = GlooGroup.exchange

    def corrupt(self: GlooGroup, out: Any, to: int, into: Any, source: int) -> None:
        exchange(self, out, to, into, source)
        if into and source != victim:
            into[0].view(torch.uint8)[5] ^= 1

    monkeypatch.setattr(GlooGroup, "exchange", corrupt)
    ring = Ring(stack)
    works, _ = random_sum(SHAPE, [1, 1], 1)

    def run(links: Any) -> None:
        with contextlib.closing(links):
            ring.transports[links.rank].ordered_sum(links, works[links.rank])

    error = ring.run(run)[victim].exception()
    assert error.diverged
    assert words in str(error)


def test_group_becomes_unusable_after_repeated_failures_with_healthy_links(
    stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: Any) -> None:
        raise RuntimeError("no response\nC++ stack trace")

    monkeypatch.setattr(GlooGroup, "connect", fail)
    ring = Ring(stack)
    with monkeypatch.context() as patch:
        patch.setattr(group, "DIAGNOSIS_TIMEOUT", TIMEOUT)
        for _ in range(group.MAX_FAILURES):  # Failures with a known cause do not count.
            ring.links[0].abort()
            assert "closed by the peer" in str(ring.errors()[1])
            ring.connect()
    for _ in range(group.MAX_FAILURES - 1):
        assert set(map(str, ring.errors())) == {"link to the previous worker: NCCL: no response"}
    for error in ring.errors():
        assert isinstance(error, ProcessGroupUnusable)
        assert "3 times in a row" in str(error)
        assert "firewall" in error.hint


def test_stalled_exchange_times_out(
    stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    ring = Ring(stack)
    assert not any(ring.errors())
    over = threading.Event()
    stack.callback(over.set)
    monkeypatch.setattr(group, "EXCHANGE_TIMEOUT", 0.1)
    monkeypatch.setattr(GlooGroup, "exchange", lambda *_: over.wait())
    for error in ring.errors():
        assert isinstance(error, LinkBroken)
        assert "timed out after 0.1 s" in str(error)


@pytest.mark.parametrize("method", ["connect", "exchange"])
def test_blocked_group_is_abandoned_and_aborted_when_the_ring_breaks(
    stack: contextlib.ExitStack, method: str
) -> None:
    ring = Ring(stack)
    blocked = threading.Barrier(2, ring.links[0].abort)
    over = threading.Event()
    aborted: queue.Queue[GlooGroup] = queue.Queue()

    def block(*_: Any) -> None:
        blocked.wait()
        over.wait()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(GlooGroup, method, block)
        patch.setattr(GlooGroup, "abort", lambda self: aborted.put(self))  # noqa: PLW0108
        assert [error.reason for error in ring.errors()] == ["aborted", "closed by the peer"]
        assert aborted.get(timeout=TIMEOUT) is not aborted.get(timeout=TIMEOUT)
        over.set()
    ring.connect()
    assert not any(ring.errors())


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_failed_sum_frees_its_buffers_without_the_garbage_collector(
    stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch, is_abandoned: bool
) -> None:
    """The buffers are as large as the gradients, and the next sum allocates new ones."""
    ring = Ring(stack)
    blocked = threading.Barrier(2, ring.links[0].abort)
    over = threading.Event()
    totals = []

    def fail(_self: GlooGroup, out: Any, _to: int, into: Any, _source: int) -> None:
        totals.append(weakref.ref((out + into)[0].untyped_storage()))
        if is_abandoned:
            blocked.wait()
            over.wait()
        raise RuntimeError("no response")

    def run(links: Any) -> None:
        works, _ = random_sum(SHAPE, [1, 1], 1)
        with contextlib.suppress(LinkBroken):
            ring.transports[links.rank].ordered_sum(links, works[links.rank])

    monkeypatch.setattr(GlooGroup, "exchange", fail)
    if gc.isenabled():
        stack.callback(gc.enable)
    gc.disable()
    for outcome in ring.run(run):
        outcome.result()
    over.set()
    assert len(totals) == 2
    until(lambda: all(total() is None for total in totals), "the buffers are freed")


def test_other_ranks_read_the_key_of_rank_zero(
    stack: contextlib.ExitStack, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This is how NCCL uses the store."""

    def create(self: GlooGroup, store: Store) -> None:
        if self._rank == 0:
            store.set("0", "an id")
        raise RuntimeError(store.get("0").decode())

    monkeypatch.setattr(GlooGroup, "connect", create)
    assert {error.reason for error in Ring(stack, "abc").errors()} == {"NCCL: an id"}

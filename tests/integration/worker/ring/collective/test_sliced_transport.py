"""Tests the all-reduce of one host against a plain loop, with workers that die or freeze in each of
its phases.
"""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable, Iterator

import numpy as np
import pytest
from reknit.network.links.link import LinkBroken

from reknit.events import RingBroken
from reknit.network.reduction.block_sum import Blocks
from reknit.worker.reduction.flat_layout import BufferChunk, Section
from reknit.worker.ring.collective import sliced_transport
from reknit.worker.ring.collective.all_reduce import Reduction
from reknit.worker.ring.protocol import events as ev
from support.ring.rings import FLOATS, FakeWorker, Rings, gradient, wait_until

SLOTS, TOTAL = 8, 12
Hook = Callable[[str, int, str], None]
"""Receives the name of a worker, the step, and the phase of the all-reduce that the worker is about
to start.
"""


@pytest.fixture
def rings() -> Iterator[Rings]:
    rings = Rings()
    yield rings
    rings.close()


@pytest.fixture
def hooks(monkeypatch: pytest.MonkeyPatch, rings: Rings) -> list[Hook]:
    hooks: list[Hook] = []
    exchange = sliced_transport._exchange

    def observed(work: Reduction, number: int, payload: bytes) -> list[bytes]:
        name = next(
            w.name for w in rings.workers.values() if w.ring_thread.links.previous is work.previous
        )
        for hook in hooks:
            hook(name, work.step, ("offer", "barrier", "decide")[number - 1])
        payloads = exchange(work, number, payload)
        for hook in hooks:
            hook(name, work.step, ("add", "copy", "commit")[number - 1])
        return payloads

    monkeypatch.setattr(sliced_transport, "_exchange", observed)
    return hooks


def start(
    rings: Rings, names: str, *, private: str = "", used: Callable[[int], int] | None = None
) -> None:
    for name in names:
        rings.add(
            FakeWorker(
                name, slots=SLOTS, total=TOTAL, used=used, sliced=True, shares=name not in private
            )
        )
    rings.world(names)


def assert_reference_weights(
    rings: Rings, names: str, used: Callable[[int], int] = lambda _step: SLOTS
) -> None:
    weights = np.random.default_rng(0).standard_normal(FLOATS).astype(np.float32)
    for step in range(TOTAL):
        total = functools.reduce(
            np.add, (gradient(step, slot, weights) for slot in range(used(step)))
        )
        weights = weights - np.float32(1e-3) * total / np.float32(SLOTS)
    rings.finish(names)
    assert {rings.workers[name].weights.tobytes() for name in names} == {weights.tobytes()}


@pytest.mark.parametrize("names", ["ab", "abc", "abcde", "abcdefghij"])
def test_training_threads_compute_the_ordered_sum(
    rings: Rings, hooks: list[Hook], names: str
) -> None:
    calls = set()
    hooks.append(
        lambda name, step, _: calls.add(
            (name, step, threading.current_thread() is rings.workers[name].thread)
        )
    )
    start(rings, names)
    assert_reference_weights(rings, names)
    # The ring threads agree on shared memory in the first step. Spares have no slots.
    expected = {
        (name, step, step > 0 and name in names[:SLOTS]) for name in names for step in range(TOTAL)
    }
    assert calls == expected


def test_survivors_finish_the_interrupted_step_in_shared_memory(
    rings: Rings, hooks: list[Hook]
) -> None:
    calls = []
    hooks.append(lambda *call: calls.append(call))
    for name in "abc":
        rings.add(FakeWorker(name, slots=SLOTS, total=TOTAL, sliced=True))
    rings.workers["c"].pause_at(5)
    rings.world("abc")
    wait_until(lambda: ("a", 5, "offer") in calls and ("b", 5, "offer") in calls)
    rings.workers["c"].kill()
    rings.world("ab")
    assert_reference_weights(rings, "ab")
    assert {("a", 5, "commit"), ("b", 5, "commit")} <= set(calls)


def test_workers_without_samples_add_nothing(rings: Rings) -> None:
    def used(step: int) -> int:
        return (8, 1, 5, 2)[step % 4]

    start(rings, "abcd", used=used)
    assert_reference_weights(rings, "abcd", used)


def test_ring_is_used_if_one_worker_does_not_share_its_buffers(
    rings: Rings, hooks: list[Hook]
) -> None:
    calls = []
    hooks.append(lambda *call: calls.append(call))
    start(rings, "abc", private="b")
    assert_reference_weights(rings, "abc")
    assert not calls


@pytest.mark.parametrize("phase", ["offer", "add", "barrier", "copy"])
@pytest.mark.parametrize("victim", "abc")
def test_frozen_worker_neither_stops_the_survivors_nor_commits_what_it_reads_later(
    rings: Rings, hooks: list[Hook], victim: str, phase: str
) -> None:
    frozen, resumed = threading.Event(), threading.Event()

    def freeze(*call: object) -> None:
        if call == (victim, 4, phase):
            frozen.set()
            resumed.wait()

    hooks.append(freeze)
    start(rings, "abc")
    survivors, worker = "abc".replace(victim, ""), rings.workers[victim]
    try:
        wait_until(frozen.is_set)
        worker.outcome = "killed"  # A frozen worker receives no membership changes.
        rings.world(survivors)
        assert_reference_weights(rings, survivors)
    finally:
        worker.outcome = ""
        resumed.set()
    assert all(
        len(set(computed := rings.workers[name].computed)) == len(computed) for name in survivors
    )
    wait_until(lambda: any(isinstance(event, RingBroken) for event in worker.sink.events))
    assert worker.driver.state.step == 4


@pytest.mark.parametrize("phase", ["decide", "commit"])
@pytest.mark.parametrize("victim", "abc")
def test_survivors_finish_a_step_that_only_some_workers_have_committed(
    rings: Rings, hooks: list[Hook], victim: str, phase: str
) -> None:
    died = threading.Event()

    def die(*call: object) -> None:
        if call == (victim, 4, phase):
            died.set()
            raise LinkBroken("previous", "killed")

    hooks.append(die)
    start(rings, "abc")
    wait_until(died.is_set)
    rings.workers[victim].kill()
    rings.world(survivors := "abc".replace(victim, ""))
    assert_reference_weights(rings, survivors)


@pytest.mark.parametrize("victim", "abc")
def test_slice_that_is_copied_incorrectly_is_not_committed(
    rings: Rings, monkeypatch: pytest.MonkeyPatch, victim: str
) -> None:
    reduce, broken = sliced_transport.SlicedTransport._reduce, []

    def reads_stale_slice(
        self: sliced_transport.SlicedTransport, work: Reduction, offers: list
    ) -> object:
        if (
            work.step == 4
            and not broken
            and work.previous is rings.workers[victim].ring_thread.links.previous
        ):
            broken.append(victim)
            other = offers[work.route.position - 1]
            offers[work.route.position - 1] = type(other)(
                other.name, other.sums[0][2], other.sums, has_new_shape=False
            )
        return reduce(self, work, offers)

    monkeypatch.setattr(sliced_transport.SlicedTransport, "_reduce", reads_stale_slice)
    start(rings, "abc")
    events = (event for worker in rings.workers.values() for event in worker.sink.events)
    wait_until(
        lambda: any(
            getattr(e, "diverged", 0) for w in rings.workers.values() for e in w.sink.events
        )
    )
    assert all(event.step == 4 for event in events if isinstance(event, RingBroken))
    rings.world("abc")
    assert_reference_weights(rings, "abc")


def test_ring_recovers_while_a_training_thread_is_busy(rings: Rings) -> None:
    for name in "abc":
        rings.add(FakeWorker(name, slots=SLOTS, total=TOTAL, sliced=True))
    gate = rings.workers["a"].pause_at(5)
    rings.world("abc")
    wait_until(lambda: rings.workers["a"].paused)
    rings.workers["c"].kill()
    rings.world("ab")
    wait_until(lambda: rings.workers["a"].driver._protocol.membership.nodes.keys() == {"a", "b"})
    gate.set()
    assert_reference_weights(rings, "ab")


def test_fatal_error_reaches_a_training_thread_that_waits_for_a_peer(
    rings: Rings, hooks: list[Hook]
) -> None:
    waiting = threading.Event()
    hooks.append(lambda *call: waiting.set() if call == ("a", 5, "offer") else None)
    first, second = (
        rings.add(FakeWorker(name, slots=SLOTS, total=TOTAL, sliced=True)) for name in "ab"
    )
    second.pause_at(5)
    rings.world("ab")
    wait_until(waiting.is_set)
    first.driver.handle_event(ev.Failed(error := RuntimeError("refused")))
    wait_until(lambda: first.error is error)


def test_exception_from_a_signal_handler_breaks_the_ring_instead_of_blocking_it(
    rings: Rings, hooks: list[Hook]
) -> None:
    def interrupt(*call: object) -> None:
        if call == ("a", 5, "barrier"):
            raise KeyboardInterrupt

    hooks.append(interrupt)
    start(rings, "ab")
    wait_until(
        lambda: all(
            any(isinstance(e, RingBroken) for e in w.sink.events) for w in rings.workers.values()
        )
    )
    wait_until(lambda: isinstance(rings.workers["a"].error, KeyboardInterrupt))
    rings.world("b")
    assert_reference_weights(rings, "b")


@pytest.mark.parametrize("adders", [(0,), (0, 1), (0, 2, 3), tuple(range(7))])
def test_slices_cover_the_buffer_once_and_equally(adders: tuple[int, ...]) -> None:
    sections = (
        Section("f4", 0, 3_000_008, True),
        Section("f8", 3_000_008, 3_000_024, True),
        Section("f8", 3_000_024, 3_000_048),
    )
    slices = sliced_transport._slices(sections, adders)
    assert [chunk.start for _, chunk in slices] + [3_000_048] == [0] + [
        chunk.end for _, chunk in slices
    ]
    shares = [sum(chunk.nbytes for place, chunk in slices if place == adder) for adder in adders]
    assert max(shares) - min(shares) < 4096 * (len(adders) + 1)


def test_blocks_are_added_in_the_canonical_order() -> None:
    g = [gradient(0, slot, np.zeros(FLOATS)) for slot in range(8)]
    terms = {
        range(2): g[0] + g[1],
        range(2, 3): g[2],
        range(3, 5): g[3] + g[4],
        range(5, 6): g[5],
        range(6, 8): g[6] + g[7],
    }
    out = np.empty(4 * FLOATS, np.uint8)
    sliced_transport._add(
        Blocks(3, 8),
        BufferChunk("f4", 0, len(out)),
        [(r, v.view(np.uint8)) for r, v in terms.items()],
        out,
    )
    assert (
        out.tobytes() == (((g[0] + g[1] + g[2]) + (g[3] + g[4] + g[5])) + (g[6] + g[7])).tobytes()
    )

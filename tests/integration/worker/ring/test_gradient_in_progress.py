"""Tests for reducing a slot's first chunks while the rest is still computed, with real sockets and
a fake model.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable

import pytest

from reknit.events import RingBroken
from reknit.network.links.frames import Kind
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.all_reduce import _IncomingFrames
from reknit.worker.ring.protocol import events as ev
from support.ring.rings import FLOATS, FakeWorker, Rings, wait_until

SLOTS, TOTAL = 8, 10
SIZE = 1024
EARLY = 4 * FLOATS // SIZE
"""Number of chunks that contain only gradients."""


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    cut = Shape.chunks
    monkeypatch.setattr(Shape, "chunks", lambda self, size=0: cut(self, size or SIZE))


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


@pytest.fixture(scope="module")
def baseline() -> str:
    r = Rings()
    try:
        r.add(FakeWorker("a", slots=SLOTS, total=TOTAL))
        r.world(["a"])
        return r.finish(["a"])[0]
    finally:
        r.close()


class EarlyWorker(FakeWorker):
    """A worker that hands over its last slot one chunk at a time.

    `between(step, slot, pieces)` is called after each chunk. In the steps listed in `wrong_steps`,
    the early chunks are wrong.
    """

    def __init__(self, name: str, **options) -> None:
        super().__init__(name, slots=SLOTS, total=TOTAL, **options)
        self.between: Callable[[int, int, int], None] = lambda step, slot, pieces: None
        self.overlapped: list[tuple[int, int]] = []
        self.wrong_steps: set[int] = set()
        self.broke: list[bool] = []

    def _compute(self, step: int, slot: int) -> None:
        right = self._slot(step, slot)
        buffer = self.driver.pool.take()
        buffer[:] = 0xAB
        if not self.driver.partial_slot.start(step, self.slot_sum(slot, buffer)):
            buffer[:] = right
            self.driver.handle_event(ev.SlotsComputed(step, self.slot_sum(slot, buffer)))
            return
        self.overlapped.append((step, slot))
        is_wrong = step in self.wrong_steps
        for pieces in range(1, EARLY + 1):
            if not is_wrong:
                buffer[(pieces - 1) * SIZE : pieces * SIZE] = right[
                    (pieces - 1) * SIZE : pieces * SIZE
                ]
            self.driver.partial_slot.advance(pieces * SIZE)
            self.between(step, slot, pieces)
        if is_wrong:
            self.wrong_steps.discard(step)
            self.broke.append(self.driver.partial_slot.invalidate("a gradient has changed"))
            buffer = self.driver.pool.take()
            buffer[:] = right
        buffer[EARLY * SIZE :] = right[EARLY * SIZE :]
        self.driver.handle_event(ev.SlotsComputed(step, self.slot_sum(slot, buffer)))
        self.driver.partial_slot.end()

    def gate_at(self, step: int, pieces: int) -> threading.Event:
        """Pause after `pieces` chunks of the last slot in `step`, until the returned event is
        set.
        """
        gate = threading.Event()
        self.paused = False

        def between(now: int, slot: int, given: int) -> None:
            while (
                (now, given) == (step, pieces)
                and not gate.is_set()
                and not self.driver.state.closed
            ):
                self.paused = True
                gate.wait(0.001)

        self.between = between
        return gate


@pytest.fixture
def received(monkeypatch) -> list[tuple[str, int, Kind, int]]:
    """Record each received frame as (worker, step, kind, chunk index)."""
    found: list[tuple[str, int, Kind, int]] = []
    accept = _IncomingFrames.accept

    def checked(self, header):
        accept(self, header)
        name = threading.current_thread().name
        found.append((name, self._work.step, header.kind, header.piece))

    monkeypatch.setattr(_IncomingFrames, "accept", checked)
    return found


def add(rings: Rings, *names: str, **options) -> list[EarlyWorker]:
    made = []
    for name in names:
        worker = EarlyWorker(name, **options)
        worker.ring_thread._thread.name = name
        made.append(rings.add(worker))
    return made


@pytest.mark.parametrize("count", [1, 2, 3, 5, 8, 10])
def test_result_is_identical_for_any_number_of_workers(rings, baseline, count):
    names = [f"w{i}" for i in range(count)]
    workers = add(rings, *names)
    rings.world(names)
    assert set(rings.finish(names)) == {baseline}
    busy = [w for w in workers if w.computed]
    assert len(busy) == min(count, SLOTS)
    assert all(len(w.overlapped) == TOTAL for w in busy), (
        "each worker must overlap one slot per step"
    )


def test_result_is_identical_with_empty_trailing_slots(rings):
    used = {4: 3, 9: 1}
    alone = Rings()
    alone.add(FakeWorker("x", slots=SLOTS, total=TOTAL, used=lambda step: used.get(step, SLOTS)))
    alone.world(["x"])
    (expected,) = alone.finish(["x"])
    alone.close()
    names = ["a", "b", "c", "d"]
    add(rings, *names, used=lambda step: used.get(step, SLOTS))
    rings.world(names)
    assert set(rings.finish(names)) == {expected}


def test_first_worker_sends_early_chunks_and_receives_their_results(rings, baseline, received):
    a, _ = add(rings, "a", "b")
    gate = a.gate_at(3, 7)
    rings.world(["a", "b"])
    wait_until(lambda: a.paused)
    wait_until(
        lambda: ("b", 3, Kind.REDUCE, 6) in received, what="b has received the early chunks of a"
    )
    wait_until(lambda: ("a", 3, Kind.FINAL, 6) in received, what="a has received their results")
    assert not any(step == 3 and piece > 6 for _, step, _, piece in received)
    assert 3 not in a.applied
    gate.set()
    assert set(rings.finish(["a", "b"])) == {baseline}


def test_middle_worker_buffers_chunks_it_cannot_reduce_yet(rings, baseline, received):
    _, b, _ = add(rings, "a", "b", "c")
    gate = b.gate_at(3, 4)
    rings.world(["a", "b", "c"])
    wait_until(lambda: b.paused)
    wait_until(lambda: ("b", 3, Kind.REDUCE, EARLY) in received, what="all partial sums of a")
    wait_until(
        lambda: ("b", 3, Kind.FINAL, 3) in received,
        what="the first results, which follow on the same link",
    )
    assert not any(
        receiver == "c" and step == 3 and piece > 3 for receiver, step, _, piece in received
    )
    gate.set()
    assert set(rings.finish(["a", "b", "c"])) == {baseline}


def test_last_worker_sends_results_early(rings, baseline, received):
    _, b = add(rings, "a", "b")
    gate = b.gate_at(3, 5)
    rings.world(["a", "b"])
    wait_until(lambda: b.paused)
    wait_until(lambda: ("a", 3, Kind.FINAL, 4) in received)
    assert not any(
        receiver == "a" and step == 3 and kind is Kind.FINAL and piece > 4
        for receiver, step, kind, piece in received
    )
    gate.set()
    assert set(rings.finish(["a", "b"])) == {baseline}


def test_single_active_worker_sends_results_to_spares_early(rings, baseline, received):
    a, s = add(rings, "a", "s")
    gate = a.gate_at(3, 5)
    rings.world(["a", "s"], s="spare")
    wait_until(lambda: a.paused)
    wait_until(lambda: ("s", 3, Kind.FINAL, 4) in received)
    gate.set()
    assert set(rings.finish(["a", "s"])) == {baseline}
    assert not s.computed


@pytest.mark.parametrize(
    ("gated", "victim"), [("a", "b"), ("a", "c"), ("b", "c"), ("c", "b"), ("b", "a"), ("c", "a")]
)
def test_worker_death_during_overlapped_slot_preserves_result(rings, baseline, gated, victim):
    """The partly sent slot is computed once and reused in the next generation.

    Its partial sums are discarded.
    """
    workers = {w.name: w for w in add(rings, "a", "b", "c")}
    held = workers[gated]
    gate = held.gate_at(4, 6)
    rings.world(["a", "b", "c"])
    wait_until(lambda: held.paused)
    workers[victim].kill()
    left = [n for n in workers if n != victim]
    rings.world(left)
    wait_until(lambda: all(workers[n].driver.state.generation == 2 for n in left))
    gate.set()
    assert set(rings.finish(left)) == {baseline}
    assert held.computed.count(held.overlapped[4]) == 1, "the slot must be computed only once"


def test_join_during_overlapped_slot_preserves_result(rings, baseline):
    a, _ = add(rings, "a", "b")
    gate = a.gate_at(4, 6)
    rings.world(["a", "b"])
    wait_until(lambda: a.paused)
    add(rings, "c", seed=7)
    rings.world(["a", "b", "c"])
    wait_until(lambda: rings.workers["b"].driver.state.generation == 2)
    gate.set()
    assert set(rings.finish(["a", "b", "c"])) == {baseline}


def rebuild_on_break(rings: Rings, names: list[str]) -> Callable[[], None]:
    """Publish a new generation whenever the ring breaks, like the membership service.

    Return a stop function.
    """
    ended = threading.Event()

    def watch() -> None:
        seen = 0
        while not ended.wait(0.001):
            broken = [
                e for n in names for e in rings.workers[n].sink.events if isinstance(e, RingBroken)
            ]
            if len(broken) > seen and max(e.generation for e in broken) == rings.generation:
                seen = len(broken)
                rings.world(names)

    thread = threading.Thread(target=watch)
    thread.start()

    def end() -> None:
        ended.set()
        thread.join()

    return end


@pytest.mark.parametrize("faulty", ["a", "b", "c"])
def test_invalidated_early_chunks_are_never_committed(rings, baseline, faulty):
    names = ["a", "b", "c"]
    workers = {w.name: w for w in add(rings, *names)}
    workers[faulty].wrong_steps = {3, 6}
    gate = workers[faulty].gate_at(3, EARLY)
    end = rebuild_on_break(rings, names)
    try:
        rings.world(names)
        wait_until(lambda: workers[faulty].paused)
        wait_until(
            lambda: workers[faulty].driver.partial_slot._handed_out, what="some chunks were sent"
        )
        gate.set()
        assert set(rings.finish(names)) == {baseline}
    finally:
        end()
    assert workers[faulty].broke[0] is True
    breaks = {
        name: [e for e in workers[name].sink.events if isinstance(e, RingBroken)] for name in names
    }
    assert any(breaks.values())
    # The neighbors may report the break first, so the new generation can arrive before this worker
    # reports.
    assert {e.error for e in breaks[faulty]} <= {"a gradient has changed"}
    for worker in workers.values():
        assert worker.applied == list(range(TOTAL))
        assert len(worker.computed) == len(set(worker.computed)), "no slot was computed twice"


def test_invalidating_unsent_chunks_does_not_break_ring(rings, baseline):
    a, b = add(rings, "a", "b")
    gate = a.pause_at(3, 0)
    b.wrong_steps = {3}  # b needs the partial sums of a, which is paused at its first slot.
    rings.world(["a", "b"])
    wait_until(lambda: b.broke)
    assert b.broke == [False]
    gate.set()
    assert set(rings.finish(["a", "b"])) == {baseline}
    assert not [e for w in (a, b) for e in w.sink.events if isinstance(e, RingBroken)]


@pytest.mark.parametrize("seed", [0, 2, 7])
def test_result_is_identical_under_random_faults(rings, baseline, seed):
    """Combine a random pause, invalidated chunks and a worker death."""
    rng = random.Random(seed)
    names = ["a", "b", "c", "d"][: rng.choice([3, 4])]
    workers = {w.name: w for w in add(rings, *names)}
    faulty, held, victim = rng.choice(names), rng.choice(names[:2]), names[-1]
    workers[faulty].wrong_steps = {rng.randrange(1, 4)}
    gate = workers[held].gate_at(5, rng.randrange(1, EARLY))
    end = rebuild_on_break(rings, names)
    rings.world(names)
    try:
        wait_until(lambda: workers[held].paused)
    finally:
        end()
    workers[victim].kill()
    left = names[:-1]
    end = rebuild_on_break(rings, left)
    try:
        rings.world(left)
        gate.set()
        assert set(rings.finish(left)) == {baseline}
    finally:
        end()

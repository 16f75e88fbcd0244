"""Tests that in-process rings detect, attribute and repair corrupted state before the step is
committed.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from reknit.worker.ring.collective.all_reduce import _ChunkExchange
from reknit.worker.ring.protocol.verification import Diverged

from reknit.events import RingBroken, WorkerDiverged
from support.ring.healing import LONG, MOMENTS, SLOTS, TOTAL, baseline_digest, corrupt, go_slowly
from support.ring.rings import FakeWorker, wait_until


@pytest.fixture
def baseline() -> str:
    return baseline_digest(TOTAL)


@pytest.mark.parametrize("victim", "abc")
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("step", [0, 3])
def test_flipped_weight_bit_is_repaired_by_majority(make_ring, baseline, moment, victim, step):
    ring = make_ring("abc")
    done = corrupt(ring[victim], moment, step)
    ring.start()
    assert set(ring.finish()) == {baseline}
    assert done == [step]
    (reported,) = ring.events(WorkerDiverged)
    # The next digest detects the flip: this step's, or the next step's if this one was already
    # taken.
    found = {step} if moment in ("compute", "put", "verify") else {step + 1}
    if moment == "verified" and step == 0:
        found = {0, 1}  # The digest can be taken again before slots are assigned.
    assert (reported.worker, reported.node, reported.quantity, reported.attribution) == (
        victim,
        victim,
        "weights",
        "majority",
    )
    assert reported.step in found
    assert reported.observer != victim
    assert reported.digest != reported.expected_digest
    assert any(b.diverged for b in ring.events(RingBroken))


@pytest.mark.parametrize("victim", "abc")
def test_flip_after_last_step_is_detected_before_exit(make_ring, baseline, victim):
    ring = make_ring("abc")
    corrupt(ring[victim], "applied", TOTAL - 1)
    ring.start()
    assert set(ring.finish()) == {baseline}
    (reported,) = ring.events(WorkerDiverged)
    assert (reported.worker, reported.step) == (victim, TOTAL)


@pytest.mark.parametrize("victim", "abc")
def test_corrupted_result_is_detected_as_weight_divergence(make_ring, baseline, victim):
    ring = make_ring("abc")
    corrupt(ring[victim], "apply", 3, what="result")
    ring.start()
    assert set(ring.finish()) == {baseline}
    (reported,) = ring.events(WorkerDiverged)
    assert (reported.worker, reported.quantity, reported.step) == (victim, "weights", 4)


@pytest.mark.parametrize("receiver", [1, 2])
def test_partial_sum_corrupted_in_transit_is_not_committed(
    make_ring, baseline, monkeypatch, receiver
):
    """If TCP's checksum misses a bit flip in a partial sum, all workers would get the same wrong
    result.
    """
    ring = make_ring("abc")
    corrupted = []
    send = _ChunkExchange._forward

    def corrupt_in_transit(
        self: _ChunkExchange, kind: Any, number: int, coverage: int, values: Any, **options: bool
    ) -> None:
        if self._work.step == 3 and self._work.route.position == receiver - 1 and not corrupted:
            corrupted.append(3)
            values[6] ^= 2  # Corrupt the data after its digest was taken, as the network would.
        send(self, kind, number, coverage, values, **options)

    monkeypatch.setattr(_ChunkExchange, "_forward", corrupt_in_transit)
    ring.start()
    assert set(ring.finish()) == {baseline}
    assert corrupted == [3]
    assert ring.events(WorkerDiverged) == []
    assert any("partial sums of step 3 were corrupted" in b.error for b in ring.events(RingBroken))


def test_result_corrupted_in_transit_is_not_committed(make_ring, baseline):
    """The last active worker's rolling hash reveals, in the same step, a flip that TCP's checksum
    missed.
    """
    ring = make_ring("abc")
    a = ring["a"]
    corrupted: list[int] = []

    def receive(piece: Any, was: Any) -> memoryview:
        view = was(piece)
        if a.driver.state.step == 3 and not corrupted:
            corrupted.append(a.driver.state.step)
            view[5] ^= 1
        return view

    was = _ChunkExchange._receive
    try:
        _ChunkExchange._receive = lambda self, piece: (
            receive(piece, lambda p: was(self, p))
            if self._work.route.position == 0
            else was(self, piece)
        )
        ring.start()
        assert set(ring.finish()) == {baseline}
    finally:
        _ChunkExchange._receive = was
    assert corrupted == [3]
    assert ring.events(WorkerDiverged) == []  # No worker diverged, because the result was rejected.
    assert any(
        b.diverged and "the result of step 3 has rolling hash" in b.error
        for b in ring.events(RingBroken)
    )


@pytest.mark.parametrize(("moment", "step"), [("verified", 3), ("put", 4)])
def test_two_diverged_workers_both_fail_without_majority(make_ring, moment, step):
    ring = make_ring("ab")
    corrupt(ring["b"], moment, step)
    ring.start()
    wait_until(lambda: ring["a"].error and ring["b"].error, what="both fail")
    for name in "ab":
        assert isinstance(ring[name].error, Diverged)
        assert "different weights in step 4" in str(ring[name].error)
        assert max(ring[name].applied) == 3, "the unverified step must not be committed"


@pytest.mark.parametrize("victim", ["a", "b", "s"])
def test_spare_counts_toward_majority(make_ring, baseline, victim):
    ring = make_ring("abs", s="spare")
    done = corrupt(ring[victim], "verified", 3)
    ring.start()
    assert set(ring.finish()) == {baseline}
    assert done == [3]
    (reported,) = ring.events(WorkerDiverged)
    assert (reported.worker, reported.quantity, reported.step) == (victim, "weights", 4)


def test_single_active_worker_is_compared_with_spares_before_commit(make_ring, baseline):
    ring = make_ring("ast", s="spare", t="spare")
    corrupt(ring["a"], "verified", 3)
    ring.start()
    assert set(ring.finish()) == {baseline}
    (reported,) = ring.events(WorkerDiverged)
    assert (reported.worker, reported.step) == ("a", 4)


def test_diverged_spare_does_not_disturb_active_workers(make_ring, baseline):
    ring = make_ring("abs", s="spare")
    corrupt(ring["s"], "applied", 3)
    ring.start()
    assert set(ring.finish()) == {baseline}
    assert {w.worker for w in ring.events(WorkerDiverged)} == {"s"}
    for name in "ab":
        assert len(ring[name].computed) == len(set(ring[name].computed)), (
            "a slot was computed twice"
        )


def test_two_diverged_workers_of_five_are_repaired(make_ring, baseline):
    ring = make_ring("abcde")
    corrupt(ring["b"], "compute", 3)
    corrupt(ring["d"], "verify", 3)
    ring.start()
    assert set(ring.finish()) == {baseline}
    assert {w.worker for w in ring.events(WorkerDiverged)} == {"b", "d"}


def test_worker_that_diverges_twice_is_repaired_twice(make_ring):
    ring = make_ring("abc", LONG)
    b = ring["b"]
    go_slowly(ring["a"], ring["c"])
    first = corrupt(b, "compute", 2)
    once, second = b.on_phase, []

    def again(when: str, step: int) -> None:
        once(when, step)
        # Corrupt the worker again as soon as it has recovered.
        if first and when == "verified" and step > first[0] + 1 and not second:
            second.append(step)
            b.weights = b.weights.copy()
            b.weights.view(np.uint32)[7] ^= 4

    b.on_phase = again
    ring.start()
    assert set(ring.finish()) == {baseline_digest(LONG)}
    assert second[0] < LONG
    assert [w.worker for w in ring.events(WorkerDiverged)] == ["b", "b"]


def test_no_digests_are_computed_when_verification_is_off(rings, baseline):
    for name in "ab":
        rings.add(FakeWorker(name, slots=SLOTS, total=TOTAL, verify=False))
    rings.world(["a", "b"])
    assert set(rings.finish(["a", "b"])) == {baseline}
    assert not any("verify" in line for name in "ab" for line in rings.workers[name].trail)

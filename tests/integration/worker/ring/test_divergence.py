"""Wrong bits in whole rings inside one process: found before the step is committed, named, healed; real sockets."""

from __future__ import annotations

import threading
from typing import Any

import numpy as np
import pytest

from reknit.events import RingBroken, WorkerDiverged
from reknit.worker.collective import flat_layout
from reknit.worker.collective.all_reduce import Reduction
from reknit.worker.ring.verification import Diverged
from support.ring.healing import LONG, MOMENTS, SLOTS, TOTAL, calm_run, go_slowly, spoil
from support.ring.rings import PretendWorker, wait_until


@pytest.fixture
def calm() -> str:
    return calm_run(TOTAL)


@pytest.mark.parametrize("victim", "abc")
@pytest.mark.parametrize("moment", MOMENTS)
@pytest.mark.parametrize("step", [0, 3])
def test_a_flipped_bit_in_the_weights_of_one_of_three(heal, calm, moment, victim, step):
    ring = heal("abc")
    done = spoil(ring[victim], moment, step)
    ring.begin()
    assert set(ring.finish()) == {calm}
    assert done == [step]
    (told,) = ring.told(WorkerDiverged)
    # the first digest after the bit: that of the same step, or of the next one if this one's was taken
    found = {step} if moment in ("compute", "put", "verify") else {step + 1}
    if moment == "verified" and step == 0:
        found = {0, 1}  # before anybody has slots, a digest may be taken once more
    assert (told.worker, told.node, told.what, told.by) == (victim, victim, "weights", "majority")
    assert told.step in found
    assert told.observer != victim
    assert told.digest != told.right
    assert any(b.diverged for b in ring.told(RingBroken))


@pytest.mark.parametrize("victim", "abc")
def test_a_bit_that_flips_after_the_last_step_is_found_before_anybody_leaves(heal, calm, victim):
    ring = heal("abc")
    spoil(ring[victim], "applied", TOTAL - 1)
    ring.begin()
    assert set(ring.finish()) == {calm}
    (told,) = ring.told(WorkerDiverged)
    assert (told.worker, told.step) == (victim, TOTAL)


@pytest.mark.parametrize("victim", "abc")
def test_a_result_that_changes_before_it_is_applied_shows_as_other_weights(heal, calm, victim):
    ring = heal("abc")
    spoil(ring[victim], "apply", 3, what="result")
    ring.begin()
    assert set(ring.finish()) == {calm}
    (told,) = ring.told(WorkerDiverged)
    assert (told.worker, told.what, told.step) == (victim, "weights", 4)


@pytest.mark.parametrize("receiver", [1, 2])
def test_a_partial_sum_that_arrives_other_than_it_was_sent_is_not_committed(heal, calm, monkeypatch, receiver):
    """A bit that TCP's checksum let through: else all would get the same wrong result, and none could tell."""
    ring = heal("abc")
    spoilt = []
    right = flat_layout.add_in_order

    def fold(start: Any, own: Any, piece: Any, out: Any) -> None:
        right(start, own, piece, out)
        me = ring["abc"[receiver - 1]]
        if me.driver.state.step == 3 and threading.current_thread() is me.ring_thread._thread and not spoilt:
            spoilt.append(3)
            out_after.append(out)

    out_after: list[Any] = []
    send = Reduction._forward

    def spoil_on_the_wire(self: Reduction, kind: Any, number: int, coverage: int, values: Any) -> None:
        if out_after and out_after[-1] is values:
            out_after.clear()
            values[6] ^= 2  # after its digest was taken: as a wire would do it
        send(self, kind, number, coverage, values)

    monkeypatch.setattr(flat_layout, "add_in_order", fold)
    monkeypatch.setattr(Reduction, "_forward", spoil_on_the_wire)
    ring.begin()
    assert set(ring.finish()) == {calm}
    assert spoilt == [3]
    assert ring.told(WorkerDiverged) == []
    assert any("partial sums of step 3 arrived other" in b.error for b in ring.told(RingBroken))


def test_a_result_that_arrives_other_than_it_was_sent_is_not_committed(heal, calm):
    """A bit that TCP's checksum let through: found by the last active's chain, in the same step."""
    ring = heal("abc")
    a = ring["a"]
    spoilt: list[int] = []

    def receive(piece: Any, was: Any) -> memoryview:
        view = was(piece)
        if a.driver.state.step == 3 and not spoilt:
            spoilt.append(a.driver.state.step)
            view[5] ^= 1
        return view

    was = Reduction._receive
    try:
        Reduction._receive = lambda self, piece: (
            receive(piece, lambda p: was(self, p)) if self.route.place == 0 else was(self, piece)
        )
        ring.begin()
        assert set(ring.finish()) == {calm}
    finally:
        Reduction._receive = was
    assert spoilt == [3]
    assert ring.told(WorkerDiverged) == []  # nobody holds wrong bits: it was not taken
    assert any(b.diverged and "the result of step 3 arrived here" in b.error for b in ring.told(RingBroken))


@pytest.mark.parametrize(("moment", "step"), [("verified", 3), ("put", 4)])
def test_of_two_nobody_goes_on_when_nothing_tells_who_is_right(heal, moment, step):
    ring = heal("ab")
    spoil(ring["b"], moment, step)
    ring.begin()
    wait_until(lambda: ring["a"].error and ring["b"].error, what="both fail")
    for name in "ab":
        assert isinstance(ring[name].error, Diverged)
        assert "different weights in step 4" in str(ring[name].error)
        assert max(ring[name].applied) == 3, "the doubtful step was not committed"


@pytest.mark.parametrize("victim", ["a", "b", "s"])
def test_two_workers_and_a_spare_are_three_witnesses(heal, calm, victim):
    ring = heal("abs", s="spare")
    done = spoil(ring[victim], "verified", 3)
    ring.begin()
    assert set(ring.finish()) == {calm}
    assert done == [3]
    (told,) = ring.told(WorkerDiverged)
    assert (told.worker, told.what, told.step) == (victim, "weights", 4)


def test_a_sole_active_is_compared_with_its_spares_before_it_commits(heal, calm):
    ring = heal("ast", s="spare", t="spare")
    spoil(ring["a"], "verified", 3)
    ring.begin()
    assert set(ring.finish()) == {calm}
    (told,) = ring.told(WorkerDiverged)
    assert (told.worker, told.step) == ("a", 4)


def test_a_spare_that_is_wrong_does_not_stop_the_others(heal, calm):
    ring = heal("abs", s="spare")
    spoil(ring["s"], "applied", 3)
    ring.begin()
    assert set(ring.finish()) == {calm}
    assert {w.worker for w in ring.told(WorkerDiverged)} == {"s"}
    for name in "ab":
        assert len(ring[name].computed) == len(set(ring[name].computed)), "a slot was computed twice"


def test_two_wrong_ones_of_five(heal, calm):
    ring = heal("abcde")
    spoil(ring["b"], "compute", 3)
    spoil(ring["d"], "verify", 3)
    ring.begin()
    assert set(ring.finish()) == {calm}
    assert {w.worker for w in ring.told(WorkerDiverged)} == {"b", "d"}


def test_the_same_worker_twice(heal):
    ring = heal("abc", LONG)
    b = ring["b"]
    go_slowly(ring["a"], ring["c"])
    first = spoil(b, "compute", 2)
    once, second = b.meddle, []

    def again(when: str, step: int) -> None:
        once(when, step)
        # as soon as it is back it is spoilt once more
        if first and when == "verified" and step > first[0] + 1 and not second:
            second.append(step)
            b.weights = b.weights.copy()
            b.weights.view(np.uint32)[7] ^= 4

    b.meddle = again
    ring.begin()
    assert set(ring.finish()) == {calm_run(LONG)}
    assert second[0] < LONG
    assert [w.worker for w in ring.told(WorkerDiverged)] == ["b", "b"]


def test_with_verification_off_nothing_is_asked_for(rings, calm):
    for name in "ab":
        rings.add(PretendWorker(name, slots=SLOTS, total=TOTAL, verify=False))
    rings.world(["a", "b"])
    assert set(rings.finish(["a", "b"])) == {calm}
    assert not any("verify" in line for name in "ab" for line in rings.workers[name].trail)

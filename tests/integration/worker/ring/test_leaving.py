"""Who wants to leave leaves, also when nothing moves."""

from __future__ import annotations

import threading

import pytest

from reknit.events import Range
from reknit.worker.collective.step_agreement import Plan
from reknit.worker.ring import events as ev
from reknit.worker.ring.tasks import StateCopy
from support.ring.rings import PretendWorker, Rings, wait_until


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


def test_out_of_a_paused_world(rings):
    a, b = (rings.add(PretendWorker(n, slots=4, total=1000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2 and b.driver.state.step > 2)
    rings.world(["a", "b"], status="paused")
    for worker in (a, b):
        worker.driver.send(ev.LeaveRequested("asked"))
    wait_until(lambda: a.outcome.startswith("left") and b.outcome.startswith("left"))


def test_all_leave_together_with_the_same_bits(rings):
    workers = [rings.add(PretendWorker(n, slots=4, total=100_000)) for n in "abc"]
    rings.world(["a", "b", "c"])
    wait_until(lambda: all(w.driver.state.step > 2 for w in workers))
    for worker in workers:
        worker.driver.send(ev.LeaveRequested("stop"))

    def over() -> bool:
        # as membership does: who is idle (planned out before the others asked) is not in the next world
        staying = [w.name for w in workers if not w.driver.state.drained]
        if staying and len(staying) < len(workers[0].driver.state.world.members):
            rings.world(staying)
        return all(w.outcome for w in workers)

    try:
        wait_until(over, what="all have left")
    except AssertionError as error:
        raise AssertionError("\n".join([str(error), *(w.story() for w in workers)])) from None
    stopped = [w for w in workers if w.outcome == "done"]
    assert stopped, "somebody must be the last, and stop the run with its state"
    assert len({w.digest for w in stopped}) == 1


@pytest.mark.parametrize("inside", [False, True], ids=["beside the ring", "in the ring"])
def test_the_last_one_with_the_state_stays_until_whoever_learns_has_it(rings, inside):
    total = 100_000
    a = rings.add(PretendWorker("a", slots=4, total=total))
    rings.world(["a"])
    wait_until(lambda: a.driver.state.step > 2)
    b = rings.add(PretendWorker("b", slots=4, total=total, seed=5))
    gate = threading.Event()
    take_in = b.driver.offer_state

    def late(copy: StateCopy) -> bool:
        gate.wait(30.0)
        return take_in(copy)

    b.driver.offer_state = late  # type: ignore[method-assign]
    if inside:
        rings.world(["a", "b"])
        wait_until(lambda: a.driver.state.generation == b.driver.state.generation == 2, what="both are in the ring")
    else:
        wait_until(lambda: a.ring_thread.catch_up_server.clients == ("b",), what="b is fed")
    with a.driver.lock:
        a.driver.send(ev.LeaveRequested("asked"))
        then = a.driver.state.step
    wait_until(lambda: a.driver.state.step > then + 20, what="a goes on")
    assert (a.driver.state.drained, a.outcome) == (False, "")
    gate.set()

    def caught_up() -> bool:
        with b.driver.lock:
            return (
                b.driver.state.up_to_date
                and not b.driver.state.syncing
                and b.driver.state.training_step == b.driver.state.step
            )

    wait_until(caught_up, what="b has caught up")
    rings.world(["a", "b"], planned=True)
    wait_until(lambda: a.driver.state.drained, what="b has the slots")
    rings.world(["b"], planned=True)
    wait_until(lambda: a.outcome.startswith("left"), what="a has left")
    then = b.driver.state.step
    wait_until(lambda: b.driver.state.step > then + 20 or b.outcome == "done", what="b goes on")


def test_the_last_one_does_not_leave_its_slots_to_one_that_has_gone(rings):
    """The plan takes b's slots before b could tell the ring why; membership is slow to take it out."""
    a, b = (rings.add(PretendWorker(n, slots=4, total=100_000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2)
    for worker in (a, b):
        worker.driver.send(ev.PlanReceived(Plan(1, 9, (Range(worker="a", first=0, end=4),))))
    wait_until(lambda: not b.driver.state.own_slots(), what="b has no slots")
    b.driver.send(ev.LeaveRequested("asked"))
    wait_until(lambda: b.driver.state.drained, what="b is idle")
    a.driver.send(ev.LeaveRequested("asked"))
    wait_until(lambda: a.outcome or a.driver.state.drained, what="a has stopped the run, or given it away")
    assert (a.driver.state.drained, a.outcome) == (False, "done")


def test_out_of_a_paused_world_that_it_knows_already(rings):
    a, b = (rings.add(PretendWorker(n, slots=4, total=1000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2 and b.driver.state.step > 2)
    rings.world(["a", "b"], status="paused")
    wait_until(lambda: all(w.driver.state.examined_generation == 2 for w in (a, b)), what="both have seen it")
    for worker in (a, b):
        worker.driver.send(ev.LeaveRequested("asked"))
    wait_until(lambda: a.outcome.startswith("left") and b.outcome.startswith("left"))


def test_one_that_was_left_out_and_learns_again_leaves_at_once(rings):
    a, b = (rings.add(PretendWorker(n, slots=4, total=100_000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2 and b.driver.state.step > 2)
    rings.world(["a"])
    wait_until(lambda: b.registered and b.driver.state.catching_up, what="b learns")
    b.driver.send(ev.LeaveRequested("asked"))
    wait_until(lambda: b.outcome.startswith("left"), what="b has left")
    assert a.outcome == ""

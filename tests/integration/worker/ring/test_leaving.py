"""Tests that workers can leave gracefully, even while the run is paused."""

from __future__ import annotations

import threading

import pytest

from reknit.events import Range
from reknit.worker.ring.collective.step_agreement import SlotPlan
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import StateCopy
from support.ring.rings import FakeWorker, Rings, wait_until


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


def test_workers_can_leave_paused_run(rings):
    a, b = (rings.add(FakeWorker(n, slots=4, total=1000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2 and b.driver.state.step > 2)
    rings.world(["a", "b"], status="paused")
    for worker in (a, b):
        worker.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(lambda: a.outcome.startswith("left") and b.outcome.startswith("left"))


def test_workers_that_leave_together_have_identical_state(rings):
    workers = [rings.add(FakeWorker(n, slots=4, total=100_000)) for n in "abc"]
    rings.world(["a", "b", "c"])
    wait_until(lambda: all(w.driver.state.step > 2 for w in workers))
    for worker in workers:
        worker.driver.handle_event(ev.LeaveRequested("stop"))

    def over() -> bool:
        # Like the membership service, remove workers that were drained before the others asked to
        # leave.
        staying = [w.name for w in workers if not w.driver._protocol.leaving.drained]
        if staying and len(staying) < len(workers[0].driver.state.world.members):
            rings.world(staying)
        return all(w.outcome for w in workers)

    try:
        wait_until(over, what="all have left")
    except AssertionError as error:
        raise AssertionError("\n".join([str(error), *(w.diagnostics() for w in workers)])) from None
    stopped = [w for w in workers if w.outcome == "done"]
    assert stopped, "the last worker must stop the run with its state"
    assert len({w.digest for w in stopped}) == 1


@pytest.mark.parametrize(
    "inside", [False, True], ids=["catching up outside the ring", "in the ring"]
)
def test_last_worker_with_state_stays_until_joining_worker_has_synced(rings, inside):
    total = 100_000
    a = rings.add(FakeWorker("a", slots=4, total=total))
    rings.world(["a"])
    wait_until(lambda: a.driver.state.step > 2)
    b = rings.add(FakeWorker("b", slots=4, total=total, seed=5))
    gate = threading.Event()
    offer_state_now = b.driver.offer_state

    def late(copy: StateCopy) -> bool:
        gate.wait(30.0)
        return offer_state_now(copy)

    b.driver.offer_state = late  # type: ignore[method-assign]
    if inside:
        rings.world(["a", "b"])
        wait_until(
            lambda: a.driver.state.generation == b.driver.state.generation == 2,
            what="both are in the ring",
        )
    else:
        wait_until(
            lambda: a.ring_thread.catch_up_server.clients == ("b",), what="b has a catch-up stream"
        )
    with a.driver.lock:
        a.driver.handle_event(ev.LeaveRequested("drain"))
        then = a.driver.state.step
    wait_until(lambda: a.driver.state.step > then + 20, what="a keeps training")
    assert (a.driver._protocol.leaving.drained, a.outcome) == (False, "")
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
    wait_until(lambda: a.driver._protocol.leaving.drained, what="b has the slots")
    rings.world(["b"], planned=True)
    wait_until(lambda: a.outcome.startswith("left"), what="a has left")
    then = b.driver.state.step
    wait_until(
        lambda: b.driver.state.step > then + 20 or b.outcome == "done", what="b keeps training"
    )


def test_last_worker_does_not_hand_slots_to_drained_worker(rings):
    """A plan removes b's slots before b can announce that it is leaving, and b remains a member for
    a while.
    """
    a, b = (rings.add(FakeWorker(n, slots=4, total=100_000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2)
    for worker in (a, b):
        worker.driver.handle_event(
            ev.PlanReceived(SlotPlan(1, 9, (Range(worker="a", first=0, end=4),)))
        )
    wait_until(lambda: not b.driver._protocol.log.own_slots(), what="b has no slots")
    b.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(lambda: b.driver._protocol.leaving.drained, what="b is idle")
    a.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(
        lambda: a.outcome or a.driver._protocol.leaving.drained,
        what="a has stopped the run or handed over its slots",
    )
    assert (a.driver._protocol.leaving.drained, a.outcome) == (False, "done")


def test_workers_can_leave_after_processing_paused_generation(rings):
    a, b = (rings.add(FakeWorker(n, slots=4, total=1000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2 and b.driver.state.step > 2)
    rings.world(["a", "b"], status="paused")
    wait_until(
        lambda: all(w.driver._protocol.membership.last_skipped_generation == 2 for w in (a, b)),
        what="both workers have processed the generation",
    )
    for worker in (a, b):
        worker.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(lambda: a.outcome.startswith("left") and b.outcome.startswith("left"))


def test_evicted_worker_leaves_immediately_while_catching_up(rings):
    a, b = (rings.add(FakeWorker(n, slots=4, total=100_000)) for n in "ab")
    rings.world(["a", "b"])
    wait_until(lambda: a.driver.state.step > 2 and b.driver.state.step > 2)
    rings.world(["a"])
    wait_until(
        lambda: b.registered and b.driver._protocol.catch_up.is_active, what="b is catching up"
    )
    b.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(lambda: b.outcome.startswith("left"), what="b has left")
    assert a.outcome == ""

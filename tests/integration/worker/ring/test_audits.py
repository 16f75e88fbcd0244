"""Tests over real sockets that redundant computation evicts faulty workers in time and never evicts
healthy ones.
"""

from __future__ import annotations

import random
import time

import pytest
from reknit.worker.ring.collective.step_agreement import SlotPlan
from reknit.worker.ring.protocol.verification import Diverged

from reknit._utils.errors import RefusedByJob
from reknit.events import WorkerRefused
from reknit.job.sampling.micro_batch_assignment import split
from reknit.worker.ring.protocol import events as ev
from support.ring.rings import FakeWorker, Rings, wait_until

SLOTS, TOTAL = 8, 40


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


def evicted(rings: Rings) -> set[str]:
    """Return the names of the workers that any member has reported as evicted."""
    return {
        e.worker
        for w in rings.workers.values()
        for e in w.sink.events
        if isinstance(e, WorkerRefused)
    }


@pytest.mark.parametrize("others", [["a"], ["a", "b"]])
def test_faulty_joining_worker_is_evicted_in_its_first_steps(rings, others):
    """The worker catches up and then computes every slot incorrectly.

    None of its results is committed.
    """
    for name in others:
        rings.add(FakeWorker(name, slots=SLOTS, total=3000)).hold = lambda _step, _slot: time.sleep(
            0.0005
        )
    rings.world(others)
    wait_until(lambda: rings.workers["a"].driver.state.step > 10)
    new = rings.add(FakeWorker("new", slots=SLOTS, total=3000, seed=7))
    new.hold = lambda step, _slot: setattr(new, "wrong_from", min(new.wrong_from, step))
    wait_until(
        lambda: new.driver.state.up_to_date and len(new.applied) > 3,
        what="the new worker has caught up",
    )
    rings.world([*others, "new"], planned=True)
    wait_until(lambda: all(w.driver.state.generation == 2 for w in rings.workers.values()))
    plan = SlotPlan(2, 1, split(SLOTS, [*others, "new"]))
    for worker in rings.workers.values():
        worker.driver.handle_event(ev.PlanReceived(plan))
    wait_until(lambda: isinstance(new.error, RefusedByJob), what="the new worker is evicted")
    # Each worker reaches the verdict in its own thread, so the new worker can fail before another
    # one reports it.
    wait_until(lambda: evicted(rings), what="the eviction is reported")
    assert evicted(rings) == {"new"}
    assert isinstance(new.error, RefusedByJob)
    assert new.driver.state.step == new.wrong_from
    assert new.wrong_from not in rings.workers["a"].applied


@pytest.mark.parametrize(
    ("faulty_while_catching_up", "idle_steps", "checked"),
    [(False, 0, [0, 3, 11]), (True, 0, [0, 1, 2, 4, 8]), (False, 20, [0, 1, 2, 4, 8])],
)
def test_joining_worker_checks_itself_while_it_catches_up(
    rings, faulty_while_catching_up, idle_steps, checked
):
    """`checked` has the steps in which the ring checks slots, counted from the first slot of the
    new worker.
    """
    old = rings.add(FakeWorker("a", slots=SLOTS, total=3000))
    gate = old.pause_at(40, SLOTS - 2)
    rings.world(["a"])
    wait_until(lambda: old.paused)
    new = FakeWorker("new", slots=SLOTS, total=3000, seed=7)
    new.wrong_from = 0 if faulty_while_catching_up else 3000
    rings.add(new)
    wait_until(lambda: old.driver._protocol.source.requests)
    start = old.driver.state.step
    for step in range(start + 1, start + 4 + idle_steps):
        gate, previous = old.pause_at(step), gate
        previous.set()
        wait_until(lambda step=step: old.paused and step - 1 in new.applied)
    new.wrong_from = 3000
    replayed = [line.split()[1] for line in new.trail if line.startswith("audit")]
    assert replayed[:3] == [
        f"{start + n}.{SLOTS - 1}" for n in range(1 if faulty_while_catching_up else 3)
    ]

    start += idle_steps
    rings.world(["a", "new"], planned=True)
    for worker in old, new:
        worker.driver.handle_event(ev.PlanReceived(SlotPlan(2, 1, split(SLOTS, ["a", "new"]))))
    old.pause_at(start + 20)
    gate.set()
    wait_until(lambda: old.paused)
    first = new.computed[0][0]
    audited = [
        int(line.split()[1].partition(".")[0]) for line in old.trail if line.startswith("audit")
    ]
    assert first == start + 5
    assert [step - first for step in audited if step >= first] == checked


def test_no_worker_is_evicted_when_two_initial_workers_disagree(rings):
    """Having copied the initial weights from the other worker does not show which worker's CPU is
    faulty.
    """
    for seed, name in enumerate("ab"):
        rings.add(FakeWorker(name, slots=SLOTS, total=TOTAL, seed=seed))
    rings.workers["b"].wrong_from = 0
    rings.world(["a", "b"])
    wait_until(
        lambda: all(isinstance(w.error, Diverged) for w in rings.workers.values()), what="both stop"
    )
    assert evicted(rings) == set()


@pytest.mark.parametrize("seed", [0, 1, 5])
def test_death_during_audited_step_evicts_no_worker(rings, baseline, seed):
    rng = random.Random(seed)
    names = ["a", "b", "c", "d"][: rng.choice([2, 3, 4])]
    for name in names:
        rings.add(FakeWorker(name, slots=SLOTS, total=TOTAL))
    victim = rings.workers[rng.choice(names)]
    victim.pause_at(rng.choice([0, 1, 2, 4, 8, 16]), rng.randrange(SLOTS))
    rings.world(names)
    wait_until(lambda: victim.paused)
    victim.kill()
    rest = [name for name in names if name != victim.name]
    new = rings.add(
        FakeWorker("new", slots=SLOTS, total=TOTAL, seed=0 if victim.driver.state.step == 0 else 9)
    )
    rings.world([*rest, "new"])
    later = new.pause_at(20, rng.randrange(SLOTS))
    wait_until(lambda: new.paused or bool(new.outcome))
    if rng.random() < 0.5:  # Also kill the replacement during its first steps.
        new.kill()
        rings.world(rest)
    else:
        later.set()
        rest.append("new")
    assert set(rings.finish(rest)) == {baseline}
    assert evicted(rings) == set()
    assert any(line.startswith("audit") for name in rest for line in rings.workers[name].trail)

"""Wrong bits while workers join: wrong teachers, spoilt candidates, a storm of flips, deaths and joins."""

from __future__ import annotations

import os
import random
import time

import numpy as np
import pytest

from reknit.events import JobDoubted, WorkerDiverged
from reknit.worker.ring import events as ev
from reknit.worker.ring.verification import Diverged
from support.ring.exchange import intercept
from support.ring.healing import LONG, MOMENTS, SLOTS, calm_run, go_slowly, spoil
from support.ring.rings import PretendWorker, wait_until


def test_whoever_learned_from_a_wrong_teacher_is_wrong_too(heal):
    """The bit flips just before the teacher's state is copied: then the learner has it as well."""
    ring = heal("abd", LONG)
    workers = [ring[n] for n in "abd"]
    go_slowly(*workers)
    spoilt: list[str] = []

    def spoil_before_copying(teacher: PretendWorker) -> None:
        def begin(event: ev.CopyStarted) -> None:
            if event.step >= 3 and not spoilt:
                spoilt.append(teacher.name)
                teacher.weights = teacher.weights.copy()
                teacher.weights.view(np.uint32)[9] ^= 1 << 9

        intercept(teacher.driver, ev.CopyStarted, begin)

    for teacher in workers:
        spoil_before_copying(teacher)
    ring.begin()
    wait_until(lambda: workers[0].driver.state.step > 3)
    joiner = ring.rings.add(PretendWorker("c", slots=SLOTS, total=LONG, seed=7))
    ring.names = list("abdc")
    ring.rings.world(ring.names)
    assert set(ring.finish()) == {calm_run(LONG)}
    assert joiner.applied
    assert spoilt[0] in {w.worker for w in ring.told(WorkerDiverged)}


def test_a_candidate_that_is_spoilt_before_it_is_let_in_begins_anew(heal):
    ring = heal("ab", LONG)
    go_slowly(ring["a"], ring["b"])
    ring.begin()
    wait_until(lambda: ring["a"].driver.state.step > 3)
    joiner = PretendWorker("c", slots=SLOTS, total=LONG, seed=7)
    spoilt: list[int] = []

    def meddle(when: str, step: int) -> None:
        if when == "applied" and not spoilt:  # its own doing: nobody sends it wrong bits
            spoilt.append(step)
            joiner.weights = joiner.weights.copy()
            joiner.weights.view(np.uint32)[9] ^= 1 << 9

    joiner.meddle = meddle
    ring.rings.add(joiner)
    driver = joiner.driver
    wait_until(
        lambda: (
            ring.told(WorkerDiverged)
            and not driver.state.syncing
            and driver.state.has_state
            and driver.state.training_step == driver.state.step
        ),
        what="it is found and has caught up again",
    )
    ring.names = list("abc")
    ring.rings.world(ring.names, planned=True)
    assert set(ring.finish()) == {calm_run(LONG)}
    (told,) = ring.told(WorkerDiverged)
    assert (told.worker, told.observer, told.step) == ("c", "c", spoilt[0] + 1)
    assert joiner.ring_thread.catch_up_client.restarts == 2


def test_a_newcomer_that_differs_from_what_a_sole_worker_has_committed_makes_the_run_go_back(heal):
    """Alone nobody looks at it; whoever learns beside it does, and then nobody knows who is right."""
    ring = heal("a", LONG)
    a = ring["a"]
    go_slowly(a)
    ring.begin()
    wait_until(lambda: a.driver.state.step > 3)
    c = ring.rings.add(PretendWorker("c", slots=SLOTS, total=LONG, seed=7))
    wait_until(lambda: c.applied, what="it has the state")
    spoil(a, "verified", a.driver.state.step + 2)
    wait_until(lambda: c.error or a.outcome, what="it is noticed")
    assert isinstance(c.error, Diverged)
    (told,) = (e for e in c.sink.events if isinstance(e, JobDoubted))
    assert told.worker == "c"
    assert told.step <= a.driver.state.step
    assert told.reason in str(c.error)


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_STORMS", "8"))))
def test_a_storm_of_flips_deaths_and_joins_never_ends_with_wrong_bits(heal, seed):
    """Random histories; the seed says all. Either the calm run's bits, or nobody goes on: never others."""
    rng = random.Random(seed)
    names = "abcde"[: rng.randrange(2, 6)]
    ring = heal(names, LONG)
    flips: list[tuple[str, str, int]] = []

    def let_flip(worker: PretendWorker) -> None:
        due = sorted(rng.sample(range(2, LONG - 6), rng.randrange(0, 3)))
        moments = [rng.choice(MOMENTS) for _ in due]

        def meddle(when: str, step: int) -> None:
            if due and step >= due[0] and when == moments[0] and step < LONG - 2:
                flips.append((worker.name, when, step))
                due.pop(0)
                moments.pop(0)
                worker.weights = worker.weights.copy()
                worker.weights.view(np.uint32)[rng.randrange(worker.weights.size)] ^= 1 << rng.randrange(32)

        worker.meddle = meddle

    for name in names:
        let_flip(ring[name])
        ring[name].hold = lambda _step, _slot: time.sleep(0.0005)
    ring.begin()
    for change in range(rng.randrange(0, 4)):
        at = rng.randrange(LONG - 10)
        wait_until(
            lambda at=at: any(w.error or w.outcome or w.driver.state.step >= at for w in ring.rings.workers.values())
        )
        if any(w.error or w.outcome for w in ring.rings.workers.values()):
            break
        if rng.random() < 0.5 and len(ring.names) > 2:  # what flips between two looks of one that is alone, nobody sees
            victim = rng.choice(ring.names)
            if any(ring[n].driver.state.has_state and ring[n].driver.state.step > 0 for n in ring.names if n != victim):
                ring.names = [n for n in ring.names if n != victim]
                ring[victim].kill()
        else:
            joiner = PretendWorker(f"j{change}", slots=SLOTS, total=LONG, seed=9)
            let_flip(joiner)
            ring.rings.add(joiner)
            ring.names = [*ring.names, joiner.name]
        ring.rings.world(ring.names, **ring.roles)
    workers = ring.rings.workers

    def over() -> bool:
        ended = all(workers[n].outcome or workers[n].error for n in ring.names)
        return ended or any(w.error for w in workers.values())

    wait_until(over, what=f"the end of {flips}")
    gave_up = [w.error for w in workers.values() if w.error is not None]
    if gave_up:
        assert all(isinstance(e, Diverged) for e in gave_up), gave_up
        assert flips
        return
    assert {workers[n].digest for n in ring.names} == {calm_run(LONG)}, flips

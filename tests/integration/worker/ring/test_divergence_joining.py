"""Tests for state corruption while workers join: corrupted sources, corrupted joining workers and
random faults.
"""

from __future__ import annotations

import os
import random
import time

import numpy as np
import pytest
from reknit.worker.ring.protocol.verification import Diverged

from reknit.events import JobUnverified, WorkerDiverged
from reknit.worker.ring.protocol import events as ev
from support.ring.exchange import intercept
from support.ring.healing import LONG, MOMENTS, SLOTS, baseline_digest, corrupt, go_slowly
from support.ring.rings import FakeWorker, wait_until


def test_state_copied_from_corrupted_source_is_repaired(make_ring):
    """A bit flips just before the source's state is copied, so the joining worker receives the flip
    too.
    """
    ring = make_ring("abd", LONG)
    workers = [ring[n] for n in "abd"]
    go_slowly(*workers)
    corrupted: list[str] = []

    def corrupt_before_copying(source: FakeWorker) -> None:
        def begin(event: ev.CopyStarted) -> None:
            if event.step >= 3 and not corrupted:
                corrupted.append(source.name)
                source.weights = source.weights.copy()
                source.weights.view(np.uint32)[9] ^= 1 << 9

        intercept(source.driver, ev.CopyStarted, begin)

    for source in workers:
        corrupt_before_copying(source)
    ring.start()
    wait_until(lambda: workers[0].driver.state.step > 3)
    joining = ring.rings.add(FakeWorker("c", slots=SLOTS, total=LONG, seed=7))
    ring.names = list("abdc")
    ring.rings.world(ring.names)
    assert set(ring.finish()) == {baseline_digest(LONG)}
    assert joining.applied
    assert corrupted[0] in {w.worker for w in ring.events(WorkerDiverged)}


def test_joining_worker_corrupted_before_admission_resyncs(make_ring):
    ring = make_ring("ab", LONG)
    go_slowly(ring["a"], ring["b"])
    ring.start()
    wait_until(lambda: ring["a"].driver.state.step > 3)
    joining = FakeWorker("c", slots=SLOTS, total=LONG, seed=7)
    corrupted: list[int] = []

    def on_phase(when: str, step: int) -> None:
        # The corruption is local; all received data is correct.
        if when == "applied" and not corrupted:
            corrupted.append(step)
            joining.weights = joining.weights.copy()
            joining.weights.view(np.uint32)[9] ^= 1 << 9

    joining.on_phase = on_phase
    ring.rings.add(joining)
    driver = joining.driver
    wait_until(
        lambda: (
            ring.events(WorkerDiverged)
            and not driver.state.syncing
            and driver._protocol.joining.has_state
            and driver.state.training_step == driver.state.step
        ),
        what="the divergence is detected and the worker has caught up again",
    )
    ring.names = list("abc")
    ring.rings.world(ring.names, planned=True)
    assert set(ring.finish()) == {baseline_digest(LONG)}
    (reported,) = ring.events(WorkerDiverged)
    assert (reported.worker, reported.observer, reported.step) == ("c", "c", corrupted[0] + 1)
    assert joining.ring_thread.catch_up_client.state_fetches == 2


def test_mismatch_with_single_member_marks_run_unverified(make_ring):
    """Only a joining worker can detect corruption in a single member, and there is no majority to
    decide.
    """
    ring = make_ring("a", LONG)
    a = ring["a"]
    go_slowly(a)
    ring.start()
    wait_until(lambda: a.driver.state.step > 3)
    c = ring.rings.add(FakeWorker("c", slots=SLOTS, total=LONG, seed=7))
    wait_until(lambda: c.applied, what="c has the state")
    corrupt(a, "verified", a.driver.state.step + 2)
    wait_until(lambda: c.error or a.outcome, what="the mismatch is detected")
    assert isinstance(c.error, Diverged)
    (reported,) = (e for e in c.sink.events if isinstance(e, JobUnverified))
    assert reported.worker == "c"
    assert reported.step <= a.driver.state.step
    assert reported.reason in str(c.error)


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_STORMS", "6"))))
@pytest.mark.slow
def test_random_flips_deaths_and_joins_never_give_wrong_result(make_ring, seed):
    """Each seeded history must either match the failure-free run bitwise or stop with
    `Diverged`.
    """
    rng = random.Random(seed)
    names = "abcde"[: rng.randrange(2, 6)]
    ring = make_ring(names, LONG)
    flips: list[tuple[str, str, int]] = []

    def schedule_flips(worker: FakeWorker) -> None:
        due = sorted(rng.sample(range(2, LONG - 6), rng.randrange(0, 3)))
        moments = [rng.choice(MOMENTS) for _ in due]

        def on_phase(when: str, step: int) -> None:
            if due and step >= due[0] and when == moments[0] and step < LONG - 2:
                flips.append((worker.name, when, step))
                due.pop(0)
                moments.pop(0)
                worker.weights = worker.weights.copy()
                worker.weights.view(np.uint32)[rng.randrange(worker.weights.size)] ^= (
                    1 << rng.randrange(32)
                )

        worker.on_phase = on_phase

    for name in names:
        schedule_flips(ring[name])
        ring[name].hold = lambda _step, _slot: time.sleep(0.0005)
    ring.start()
    for change in range(rng.randrange(0, 4)):
        at = rng.randrange(LONG - 10)
        wait_until(
            lambda at=at: any(
                w.error or w.outcome or w.driver.state.step >= at
                for w in ring.rings.workers.values()
            )
        )
        if any(w.error or w.outcome for w in ring.rings.workers.values()):
            break
        # Keep two workers, since a single worker cannot detect a flip.
        if rng.random() < 0.5 and len(ring.names) > 2:
            victim = rng.choice(ring.names)
            if any(
                ring[n].driver._protocol.joining.has_state and ring[n].driver.state.step > 0
                for n in ring.names
                if n != victim
            ):
                ring.names = [n for n in ring.names if n != victim]
                ring[victim].kill()
        else:
            joining = FakeWorker(f"j{change}", slots=SLOTS, total=LONG, seed=9)
            schedule_flips(joining)
            ring.rings.add(joining)
            ring.names = [*ring.names, joining.name]
        ring.rings.world(ring.names, **ring.roles)
    workers = ring.rings.workers

    def over() -> bool:
        ended = all(workers[n].outcome or workers[n].error for n in ring.names)
        return ended or any(w.error for w in workers.values())

    wait_until(over, what=f"the run ends after the flips {flips}")
    errors = [w.error for w in workers.values() if w.error is not None]
    if errors:
        assert all(isinstance(e, Diverged) for e in errors), errors
        assert flips
        return
    assert {workers[n].digest for n in ring.names} == {baseline_digest(LONG)}, flips

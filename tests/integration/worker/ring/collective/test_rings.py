"""Tests that rings reducing over a process group give results bitwise identical to TCP, even under
failures.
"""

from __future__ import annotations

import functools
import os
import random
import threading
import time
from pathlib import Path

import pytest

from reknit.events import RingBroken
from reknit.worker.ring.collective import ordered_reduce, process_groups
from support.ring.rings import SHAPE, FakeWorker, Rings, wait_until
from support.scripts.over_gloo import Backend

SLOTS, TOTAL = 8, 12


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


def worker(name, *, total=TOTAL, seed=0, used=None, group=Backend) -> FakeWorker:
    return FakeWorker(name, slots=SLOTS, total=total, seed=seed, used=used, group=group)


def alone(total=TOTAL, used=None) -> str:
    r = Rings()
    try:
        r.add(worker("x", total=total, used=used))
        r.world(["x"])
        return r.finish(["x"])[0]
    finally:
        r.close()


@pytest.fixture(scope="module")
def baseline() -> str:
    """Return the final digest of a single worker over TCP, which every test must reproduce."""
    r = Rings()
    try:
        r.add(FakeWorker("x", slots=SLOTS, total=TOTAL))
        r.world(["x"])
        return r.finish(["x"])[0]
    finally:
        r.close()


@pytest.mark.parametrize("count", [2, 3, 10])
def test_result_is_identical_for_any_number_of_workers(rings, baseline, count):
    names = [f"w{i}" for i in range(count)]
    for n in names:
        rings.add(worker(n))
    rings.world(names)
    assert set(rings.finish(names)) == {baseline}
    assert sorted(c for n in names for c in rings.workers[n].computed) == sorted(
        (t, s) for t in range(TOTAL) for s in range(SLOTS)
    )


def test_result_is_identical_with_empty_trailing_slots(rings):
    """The last slots of some steps have no samples, so a worker may have nothing to contribute."""

    def used(step):
        return 3 if step % 2 else SLOTS

    expected = alone(used=used)
    for n in ("a", "b", "c", "d"):
        rings.add(worker(n, used=used))
    rings.world(["a", "b", "c", "d"])
    assert set(rings.finish(["a", "b", "c", "d"])) == {expected}


def test_worker_can_join_mid_run(rings, baseline):
    for n in ("a", "b"):
        rings.add(worker(n))
    gate = rings.workers["b"].pause_at(4, 5)
    rings.world(["a", "b"])
    wait_until(lambda: rings.workers["b"].paused)
    c = rings.add(worker("c", seed=7))
    rings.world(["a", "b", "c"])
    gate.set()
    assert set(rings.finish(["a", "b", "c"])) == {baseline}
    assert c.applied or c.driver.state.training_step == TOTAL


@pytest.mark.parametrize("seed", range(2))
def test_kill_preserves_result_and_work_of_survivors(rings, baseline, seed):
    rng = random.Random(seed)
    names = ["a", "b", "c", "d"][: rng.choice([2, 3, 4])]
    victim = rng.choice(names)
    moment = (rng.randrange(1, TOTAL - 1), rng.randrange(SLOTS))
    for n in names:
        rings.add(worker(n))
    w = rings.workers[victim]
    w.pause_at(*moment)
    rings.world(names)
    wait_until(lambda: w.paused)
    w.kill()
    rest = [n for n in names if n != victim]
    rings.world(rest)
    assert set(rings.finish(rest)) == {baseline}
    for n in rest:
        done = rings.workers[n].computed
        assert len(done) == len(set(done)), "a survivor computed a slot twice"
        assert rings.workers[n].applied == list(range(TOTAL))


def test_spare_takes_over_slots_of_failed_worker(rings, baseline):
    for n in ("a", "b", "s"):
        rings.add(worker(n))
    gate = rings.workers["a"].pause_at(3)
    rings.world(["a", "b", "s"], s="spare")
    wait_until(lambda: rings.workers["a"].paused)
    rings.workers["b"].kill()
    rings.world(["a", "s"])
    gate.set()
    assert set(rings.finish(["a", "s"])) == {baseline}
    assert rings.workers["s"].computed


def test_graceful_reconfiguration_recomputes_nothing(rings, baseline):
    for n in ("a", "b"):
        rings.add(worker(n))
    gate = rings.workers["a"].pause_at(5)
    rings.world(["a", "b"])
    wait_until(lambda: rings.workers["a"].paused)
    rings.world(["a", "b"], planned=True)
    gate.set()
    assert set(rings.finish(["a", "b"])) == {baseline}
    done = rings.workers["a"].computed + rings.workers["b"].computed
    assert len(done) == len(set(done))
    assert rings.workers["a"].driver._protocol.recovery.connections == 2


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_STORMS", "2"))))
@pytest.mark.slow
def test_result_is_identical_under_random_membership_changes(rings, seed):
    """Apply seeded random kills, joins and reorderings. Set REKNIT_STORMS to run more seeds."""
    rng = random.Random(1000 + seed)
    total = 40
    expected = alone(total)
    here = [
        rings.add(worker(f"w{number}", total=total)).name for number in range(rng.randrange(2, 5))
    ]
    rings.world(here)
    history = [str(here)]
    for number in range(rng.randrange(4, 9)):
        until, deadline = rng.randrange(total), time.monotonic() + rng.random() * 0.1
        while time.monotonic() < deadline and all(
            rings.workers[n].driver.state.step < until for n in here
        ):
            time.sleep(0.0005)
        if any(rings.workers[n].outcome for n in here):
            break
        started = [
            n
            for n in here
            if rings.workers[n].driver.state.up_to_date and rings.workers[n].driver.state.step > 0
        ]
        event = rng.choice(["kill", "join", "same", "kill+join", "reorder"])
        victim = rng.choice(here)
        if "kill" in event and len(here) > 1 and (not started or set(started) - {victim}):
            here.remove(victim)
            rings.workers[victim].kill()
        if "join" in event:
            here.append(
                rings.add(worker(f"j{number}", total=total, seed=99 if started else 0)).name
            )
        if event == "reorder":
            rng.shuffle(here)
        history.append(f"{event} {victim}: {here}")
        rings.world(here)
    rings.world(here)
    over = [rings.workers[n].driver.state.generation for n in here if rings.workers[n].outcome]
    if over:
        here = [
            n
            for n in here
            if rings.workers[n].outcome or rings.workers[n].driver.state.generation == max(over)
        ]
    got = set(rings.finish(here))
    assert got == {expected}, "\n".join(
        [*history, *(w.diagnostics() for w in rings.workers.values())]
    )


@pytest.mark.slow
def test_membership_changes_leak_no_threads_or_descriptors(rings, monkeypatch):
    # gloo cannot abort an operation, so the threads of an abandoned group can remain until it times
    # out.
    monkeypatch.setattr(process_groups, "EXCHANGE_TIMEOUT", 10.0)
    for n in ("a", "b", "c"):
        rings.add(worker(n, total=100_000))

    def change(*here: str) -> None:
        rings.world(here)
        now = rings.workers["a"].driver.state.step
        wait_until(
            lambda: all(
                rings.workers[n].driver.state.up_to_date
                and rings.workers[n].driver.state.step > now
                for n in here
            )
        )

    def held() -> tuple[int, int]:
        return len(list(Path("/proc/self/fd").iterdir())), len(
            list(Path("/proc/self/task").iterdir())
        )

    # Libraries that earlier tests have used keep thread pools.
    native_threads = held()[1] - threading.active_count()
    change("a", "b", "c")
    change("a", "b")
    wait_until(lambda: held()[1] <= threading.active_count() + native_threads + 12)
    descriptors, threads = held()
    for _ in range(15):
        change("a", "b", "c")
        change("a", "b")
    wait_until(
        lambda: held()[0] <= descriptors + 2 and held()[1] <= threads + 2,
        what="threads and descriptors are released",
    )
    assert not any(w.error for w in rings.workers.values())


@pytest.mark.parametrize("count", [2, 3])
def test_no_work_is_lost_when_worker_dies_at_any_exchange(monkeypatch, baseline, count):
    """A worker dies in the second step's reduction.

    The others abandon the group and use the recovery handshake.
    """
    monkeypatch.setattr(ordered_reduce, "BUCKET_BYTES", 4096)
    names = [f"w{i}" for i in range(count)]
    pieces = -(-SHAPE.gradient_bytes // 4096)
    # This is the maximum number of exchanges in one reduction.
    for tick in range(pieces + 2 * count - 3):
        victim = names[tick % count]
        dead, over = threading.Event(), threading.Event()

        def dies(number: int, at: int = tick, dead=dead, over=over) -> None:
            if number >= pieces + at:
                dead.set()
                over.wait(60)
                raise RuntimeError("dead")

        rings = Rings()
        try:
            for n in names:
                rings.add(
                    worker(
                        n, group=functools.partial(Backend, tick=dies) if n == victim else Backend
                    )
                )
            rings.world(names)
            assert dead.wait(30)
            rings.workers[victim].kill()
            rest = [n for n in names if n != victim]
            rings.world(rest)
            assert set(rings.finish(rest)) == {baseline}, (tick, victim)
            for n in rest:
                assert len(rings.workers[n].computed) == len(set(rings.workers[n].computed)), (
                    "computed twice"
                )
                assert rings.workers[n].applied == list(range(TOTAL))
        finally:
            over.set()
            rings.close()


def test_corrupted_partial_sum_is_not_committed(rings, baseline):
    broken = threading.Event()

    def corrupt(tensor) -> None:
        if not broken.is_set():
            broken.set()
            tensor[5] ^= 1

    rings.add(worker("a"))
    rings.add(worker("b", group=functools.partial(Backend, arrived=corrupt)))
    rings.world(["a", "b"])
    found, why = rings.workers["b"].sink.events, "corrupted in transit"
    wait_until(lambda: any(isinstance(e, RingBroken) and why in e.error for e in found))
    rings.world(["a", "b"])
    assert set(rings.finish(["a", "b"])) == {baseline}

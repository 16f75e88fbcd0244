"""Whole rings whose gradients go through a process group: the bits of the ring's own links, whatever happens."""

from __future__ import annotations

import functools
import os
import random
import threading
import time
from pathlib import Path

import pytest

from reknit.events import RingBroken
from reknit.worker.collective import group_transport
from support.ring.rings import SHAPE, PretendWorker, Rings, wait_until
from support.scripts.over_gloo import Backend

SLOTS, TOTAL = 8, 12


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


def worker(name, *, total=TOTAL, seed=0, used=None, group=Backend) -> PretendWorker:
    return PretendWorker(name, slots=SLOTS, total=total, seed=seed, used=used, group=group)


def alone(total=TOTAL, used=None) -> str:
    r = Rings()
    try:
        r.add(worker("x", total=total, used=used))
        r.world(["x"])
        return r.finish(["x"])[0]
    finally:
        r.close()


@pytest.fixture(scope="module")
def calm() -> str:
    """One worker, over the ring's own links: every history here must end with these bits."""
    r = Rings()
    try:
        r.add(PretendWorker("x", slots=SLOTS, total=TOTAL))
        r.world(["x"])
        return r.finish(["x"])[0]
    finally:
        r.close()


@pytest.mark.parametrize("count", [2, 3, 5, 10])
def test_same_bits_for_any_number_of_workers(rings, calm, count):
    names = [f"w{i}" for i in range(count)]
    for n in names:
        rings.add(worker(n))
    rings.world(names)
    assert set(rings.finish(names)) == {calm}
    assert sorted(c for n in names for c in rings.workers[n].computed) == sorted(
        (t, s) for t in range(TOTAL) for s in range(SLOTS)
    )


def test_an_uneven_tail(rings):
    """The last slots of a step hold no samples: whoever owns them has nothing to add, and may own nothing else."""

    def used(step):
        return 3 if step % 2 else SLOTS

    expected = alone(used=used)
    for n in ("a", "b", "c", "d"):
        rings.add(worker(n, used=used))
    rings.world(["a", "b", "c", "d"])
    assert set(rings.finish(["a", "b", "c", "d"])) == {expected}


def test_a_join_in_the_middle(rings, calm):
    for n in ("a", "b"):
        rings.add(worker(n))
    gate = rings.workers["b"].pause_at(4, 5)
    rings.world(["a", "b"])
    wait_until(lambda: rings.workers["b"].paused)
    c = rings.add(worker("c", seed=7))
    rings.world(["a", "b", "c"])
    gate.set()
    assert set(rings.finish(["a", "b", "c"])) == {calm}
    assert c.applied or c.driver.state.training_step == TOTAL


@pytest.mark.parametrize("seed", range(4))
def test_a_kill_at_any_moment_keeps_the_bits_and_the_survivors_work(rings, calm, seed):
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
    assert set(rings.finish(rest)) == {calm}
    for n in rest:
        done = rings.workers[n].computed
        assert len(done) == len(set(done)), "a survivor computed a slot twice"
        assert rings.workers[n].applied == list(range(TOTAL))


def test_spares_take_part_without_slots(rings, calm):
    for n in ("a", "b", "s"):
        rings.add(worker(n))
    gate = rings.workers["a"].pause_at(3)
    rings.world(["a", "b", "s"], s="spare")
    wait_until(lambda: rings.workers["a"].paused)
    rings.workers["b"].kill()
    rings.world(["a", "s"])
    gate.set()
    assert set(rings.finish(["a", "s"])) == {calm}
    assert rings.workers["s"].computed


def test_a_planned_world_cuts_nothing_off(rings, calm):
    for n in ("a", "b"):
        rings.add(worker(n))
    gate = rings.workers["a"].pause_at(5)
    rings.world(["a", "b"])
    wait_until(lambda: rings.workers["a"].paused)
    rings.world(["a", "b"], planned=True)
    gate.set()
    assert set(rings.finish(["a", "b"])) == {calm}
    done = rings.workers["a"].computed + rings.workers["b"].computed
    assert len(done) == len(set(done))
    assert rings.workers["a"].driver.state.connections == 2


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_STORMS", "4"))))
def test_a_storm_keeps_the_bits(rings, seed):
    """Kills, joins, re-orderings, worlds in a row; the seed says all. Raise REKNIT_STORMS for more of them."""
    rng = random.Random(1000 + seed)
    total = 40
    expected = alone(total)
    here = [rings.add(worker(f"w{number}", total=total)).name for number in range(rng.randrange(2, 5))]
    rings.world(here)
    history = [str(here)]
    for number in range(rng.randrange(4, 9)):
        until, deadline = rng.randrange(total), time.monotonic() + rng.random() * 0.1
        while time.monotonic() < deadline and all(rings.workers[n].driver.state.step < until for n in here):
            time.sleep(0.0005)
        if any(rings.workers[n].outcome for n in here):
            break
        started = [
            n for n in here if rings.workers[n].driver.state.up_to_date and rings.workers[n].driver.state.step > 0
        ]
        event = rng.choice(["kill", "join", "same", "kill+join", "reorder"])
        victim = rng.choice(here)
        if "kill" in event and len(here) > 1 and (not started or set(started) - {victim}):
            here.remove(victim)
            rings.workers[victim].kill()
        if "join" in event:
            here.append(rings.add(worker(f"j{number}", total=total, seed=99 if started else 0)).name)
        if event == "reorder":
            rng.shuffle(here)
        history.append(f"{event} {victim}: {here}")
        rings.world(here)
    rings.world(here)
    over = [rings.workers[n].driver.state.generation for n in here if rings.workers[n].outcome]
    if over:
        here = [n for n in here if rings.workers[n].outcome or rings.workers[n].driver.state.generation == max(over)]
    got = set(rings.finish(here))
    assert got == {expected}, "\n".join([*history, *(w.story() for w in rings.workers.values())])


def test_thirty_world_changes_leave_no_residue(rings):
    for n in ("a", "b", "c"):
        rings.add(worker(n, total=100_000))

    def change(*here: str) -> None:
        rings.world(here)
        now = rings.workers["a"].driver.state.step
        wait_until(
            lambda: all(
                rings.workers[n].driver.state.up_to_date and rings.workers[n].driver.state.step > now for n in here
            )
        )

    def held() -> tuple[int, int]:
        return len(list(Path("/proc/self/fd").iterdir())), len(list(Path("/proc/self/task").iterdir()))

    change("a", "b", "c")
    change("a", "b")
    wait_until(lambda: held()[1] <= threading.active_count() + 12)
    descriptors, threads = held()
    for _ in range(15):
        change("a", "b", "c")
        change("a", "b")
    wait_until(lambda: held()[0] <= descriptors + 2 and held()[1] <= threads + 2, what="all that was left is gone")
    assert not any(w.error for w in rings.workers.values())


@pytest.mark.parametrize("count", [2, 3, pytest.param(4, marks=pytest.mark.slow)])
def test_a_member_that_dies_in_any_tick_is_nobodys_loss(monkeypatch, calm, count):
    """In the second step's fold; what its group was at is left behind, and the others go on by the roll call."""
    monkeypatch.setattr(group_transport, "CHUNK_BYTES", 4096)
    names = [f"w{i}" for i in range(count)]
    pieces = len(SHAPE.chunks(4096))
    for tick in range(pieces + 2 * count - 3):  # exchanges of one fold; nobody takes part in more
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
                rings.add(worker(n, group=functools.partial(Backend, tick=dies) if n == victim else Backend))
            rings.world(names)
            assert dead.wait(30)
            rings.workers[victim].kill()
            rest = [n for n in names if n != victim]
            rings.world(rest)
            assert set(rings.finish(rest)) == {calm}, (tick, victim)
            for n in rest:
                assert len(rings.workers[n].computed) == len(set(rings.workers[n].computed)), "computed twice"
                assert rings.workers[n].applied == list(range(TOTAL))
        finally:
            over.set()
            rings.close()


def test_a_partial_sum_that_changes_on_its_way_is_not_committed(rings, calm):
    broken = threading.Event()

    def spoil(tensor) -> None:
        if not broken.is_set():
            broken.set()
            tensor[5] ^= 1

    rings.add(worker("a"))
    rings.add(worker("b", group=functools.partial(Backend, arrived=spoil)))
    rings.world(["a", "b"])
    found, why = rings.workers["b"].sink.events, "arrived other than they were sent"
    wait_until(lambda: any(isinstance(e, RingBroken) and why in e.error for e in found))
    rings.world(["a", "b"])
    assert set(rings.finish(["a", "b"])) == {calm}

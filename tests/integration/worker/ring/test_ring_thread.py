"""Tests over real sockets that the ring's result is bitwise identical for any sequence of
membership changes.
"""

from __future__ import annotations

import itertools
import os
import random
import threading
import time
from pathlib import Path

import msgspec
import pytest

from reknit.worker.ring.protocol import events as ev
from support.ring.exchange import intercept
from support.ring.rings import FakeWorker, Rings, wait_until

SLOTS, TOTAL = 8, 12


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


@pytest.mark.parametrize("count", [1, 2, 3, 5, 8, 10])
def test_result_is_identical_for_any_number_of_workers(rings, baseline, count):
    names = [f"w{i}" for i in range(count)]
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    rings.world(names)
    assert set(rings.finish(names)) == {baseline}
    assert sorted(c for n in names for c in rings.workers[n].computed) == sorted(
        (t, s) for t in range(TOTAL) for s in range(SLOTS)
    )


def test_different_initial_states_are_synced_before_first_step(rings, baseline):
    names = ["a", "b", "c"]
    for i, n in enumerate(names):
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL, seed=i))
    rings.world(names)
    assert set(rings.finish(names)) == {baseline}


def test_worker_can_join_mid_run(rings, baseline):
    for n in ("a", "b"):
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    gate = rings.workers["b"].pause_at(4, 5)
    rings.world(["a", "b"])
    wait_until(lambda: rings.workers["b"].paused)
    c = rings.add(FakeWorker("c", slots=SLOTS, total=TOTAL, seed=7))
    rings.world(["a", "b", "c"])
    gate.set()
    assert set(rings.finish(["a", "b", "c"])) == {baseline}
    assert c.applied or c.driver.state.training_step == TOTAL


@pytest.mark.parametrize("seed", [0, 1, 4, 5])
def test_kill_preserves_result_and_work_of_survivors(rings, baseline, seed):
    rng = random.Random(seed)
    names = ["a", "b", "c", "d"][: rng.choice([2, 3, 4])]
    victim = rng.choice(names)
    moment = (rng.randrange(1, TOTAL - 1), rng.randrange(SLOTS))
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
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


def test_ring_survives_kill_during_recovery(rings, baseline):
    names = ["a", "b", "c", "d"]
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    rings.workers["b"].pause_at(4)
    rings.world(names)
    wait_until(lambda: rings.workers["b"].paused)
    rings.workers["b"].kill()
    rings.workers["c"].kill()
    rings.world(["a", "c", "d"])
    rings.world(["a", "d"])
    assert set(rings.finish(["a", "d"])) == {baseline}


def test_single_survivor_finishes_run(rings, baseline):
    names = ["a", "b", "c"]
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    rings.workers["a"].pause_at(4)
    rings.world(names)
    wait_until(lambda: rings.workers["a"].paused)
    rings.workers["a"].kill()
    rings.workers["c"].kill()
    rings.world(["b"])
    assert rings.finish(["b"]) == [baseline]


def test_evicted_worker_rejoins_and_syncs(rings, baseline):
    names = ["a", "b", "c"]
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    gate = rings.workers["b"].pause_at(4, 3)
    rings.world(names)
    wait_until(lambda: rings.workers["b"].paused)
    rings.world(["a", "b"])
    wait_until(lambda: bool(rings.workers["c"].registered))
    rings.world(["a", "b", "c"])
    gate.set()
    assert set(rings.finish(names)) == {baseline}


def test_drained_worker_leaves_at_step_boundary(rings, baseline):
    names = ["a", "b", "c"]
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    gate = rings.workers["a"].pause_at(4)
    rings.world(names)
    wait_until(lambda: rings.workers["a"].paused)
    later = rings.workers["c"].pause_at(6)
    gate.set()
    b = rings.workers["b"]
    b.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(lambda: b.driver._protocol.leaving.drained)
    rings.world(["a", "c"])
    later.set()
    wait_until(lambda: b.outcome.startswith("left"))
    assert set(rings.finish(["a", "c"])) == {baseline}


@pytest.mark.slow
def test_membership_changes_leak_no_threads_or_descriptors(rings):
    """The numbers of descriptors and threads do not grow after the warm-up."""
    changes = 80
    names = ["a", "b", "c"]
    total = 100_000
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=total))
    counts = []
    for change in range(changes):
        rings.world(names if change % 2 == 0 else ["a", "b"])
        here = [rings.workers[n] for n in (names if change % 2 == 0 else ["a", "b"])]
        now = rings.workers["a"].driver.state.step
        wait_until(
            lambda here=here, now=now: all(
                w.driver.state.up_to_date and w.driver.state.step >= now + 1 for w in here
            ),
            what=f"a step after change {change}",
        )
        if change % 2 == 1:
            wait_until(lambda change=change: len(rings.workers["c"].registered) >= change // 2 + 1)
        if change >= 20:
            counts.append((len(list(Path("/proc/self/fd").iterdir())), threading.active_count()))
    first, last = counts[: len(counts) // 2], counts[len(counts) // 2 :]
    assert max(f for f, _ in last) <= max(f for f, _ in first) + 2
    assert max(t for _, t in last) <= max(t for _, t in first) + 2
    assert rings.workers["a"].driver._protocol.recovery.connections == changes
    assert not any(w.error for w in rings.workers.values())


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_STORMS", "6"))))
def test_result_is_identical_under_random_kills_joins_and_evictions(rings, seed):
    """Apply seeded random membership changes. Set REKNIT_STORMS to run more seeds.

    The default seeds guard against past bugs, such as a state copy that arrives during a handshake.
    """
    rng = random.Random(seed)
    total = 60
    alone = Rings()
    try:
        alone.add(FakeWorker("x", slots=SLOTS, total=total))
        x = alone.workers["x"]
        alone.world(["x"])
        expected = alone.finish(["x"])[0]
        right = {f"{t.split()[1]} {t.split()[3]}" for t in x.trail if t.startswith("apply")}
    finally:
        alone.close()
    fresh = itertools.count()
    here = [
        rings.add(FakeWorker(f"w{next(fresh)}", slots=SLOTS, total=total)).name
        for _ in range(rng.randrange(1, 5))
    ]

    def has_started(names) -> bool:
        return any(
            rings.workers[n].driver.state.up_to_date and rings.workers[n].driver.state.step > 0
            for n in names
        )

    rings.world(here)
    history = [f"begin {here}"]
    catching_up: list[str] = []
    for _ in range(rng.randrange(4, 12)):
        until, deadline = rng.randrange(total), time.monotonic() + rng.random() * 0.02
        while time.monotonic() < deadline and all(
            rings.workers[n].driver.state.step < until for n in here
        ):
            time.sleep(0.0005)
        if any(rings.workers[n].outcome for n in here):
            break
        event = rng.choice(
            [
                "kill",
                "join",
                "evict",
                "same",
                "kill+join",
                "reorder",
                "catch up",
                "catch up",
                "admit",
            ]
        )
        victim = rng.choice(here)
        if (
            "kill" in event
            and len(here) > 1
            and (not has_started(here) or has_started([n for n in here if n != victim]))
        ):
            here.remove(victim)  # Keep a worker that has the state, since there is no checkpoint.
            rings.workers[victim].kill()
        if "join" in event and len(here) < 6:
            # Before the first step, any initial state can be chosen. Afterward a joining worker's
            # state must not matter.
            joining_seed = 99 if has_started(here) else 0
            joining = rings.add(
                FakeWorker(f"w{next(fresh)}", slots=SLOTS, total=total, seed=joining_seed)
            )
            here.append(joining.name)
        if event == "catch up" and len(here) + len(catching_up) < 7:
            catching_up.append(
                rings.add(FakeWorker(f"w{next(fresh)}", slots=SLOTS, total=total, seed=99)).name
            )
            continue
        if event == "admit":  # Admit the workers even if they have not caught up.
            here += catching_up
            catching_up.clear()
        away = rng.choice(here)
        if (
            event == "evict"
            and len(here) > 1
            and (not has_started(here) or has_started([n for n in here if n != away]))
        ):
            before = len(rings.workers[away].registered)
            rings.world([n for n in here if n != away])
            wait_until(
                lambda away=away, before=before, first=here[0]: (
                    len(rings.workers[away].registered) > before
                    or rings.workers[away].outcome
                    or rings.workers[first].outcome
                ),
                what="the evicted worker registers again",
            )
        if event == "reorder":
            rng.shuffle(here)
        planned = event in ("join", "same", "reorder", "admit") and rng.random() < 0.6
        history.append(
            f"{event} {victim} {planned}: {here} "
            f"{[(n, rings.workers[n].driver.state.step) for n in here]}"
        )
        rings.world(here, planned=planned)
    rings.world(here)
    over = [rings.workers[n].driver.state.generation for n in here if rings.workers[n].outcome]
    if over:  # The run finished before the last workers were admitted.
        here = [
            n
            for n in here
            if rings.workers[n].outcome or rings.workers[n].driver.state.generation == max(over)
        ]
    got = set(rings.finish(here))
    wrong = [
        f"{w.name}: " + " | ".join(w.trail[: i + 1][-60:])
        for w in rings.workers.values()
        for i, t in enumerate(w.trail)
        if t.startswith("apply") and f"{t.split()[1]} {t.split()[3]}" not in right
    ]
    details = [*history, *(w.diagnostics() for w in rings.workers.values()), *wrong[:2]]
    assert got == {expected}, "\n".join(details)


def test_corrupted_result_is_detected_at_next_step_and_repaired(rings, baseline):
    """One worker's result differs from the others', as after a bit flip that TCP's checksum
    missed.
    """
    names = ["a", "b", "c"]
    for n in names:
        rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL))
    b = rings.workers["b"]

    def corrupt(event: ev.AllReduceFinished) -> ev.AllReduceFinished:
        if (b.driver.state.step, b.driver.state.generation) != (5, 1):
            return event
        event.buffer[100] ^= 64
        return msgspec.structs.replace(event, chain=event.chain ^ 1)

    intercept(b.driver, ev.AllReduceFinished, corrupt)
    rings.world(names)
    wait_until(
        lambda: any(
            type(e).__name__ == "RingBroken" for w in rings.workers.values() for e in w.sink.events
        )
    )
    breaks = [
        e for w in rings.workers.values() for e in w.sink.events if type(e).__name__ == "RingBroken"
    ]
    assert any(e.diverged for e in breaks)
    rings.world(names)
    assert set(rings.finish(names)) == {baseline}

"""Tests that graceful reconfigurations take effect at a step boundary and interrupt or repeat no
work.
"""

from __future__ import annotations

import functools

import pytest

from reknit.worker.ring.protocol import events as ev
from support.ring.rings import FakeWorker, Rings, wait_until

SLOTS, TOTAL = 6, 300
SHORT = 20  # Enough steps if a paused worker keeps the run from finishing early.


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


@functools.cache
def baseline(total: int) -> str:
    alone = Rings()
    alone.add(FakeWorker("x", slots=SLOTS, total=total))
    alone.world(["x"])
    digest = alone.finish(["x"])[0]
    alone.close()
    return digest


def add(rings: Rings, names: str, seed: int = 0, total: int = TOTAL) -> list[FakeWorker]:
    return [rings.add(FakeWorker(n, slots=SLOTS, total=total, seed=seed)) for n in names]


def events_of(rings: Rings, kind: str) -> list[object]:
    return [e for w in rings.workers.values() for e in w.sink.events if type(e).__name__ == kind]


def test_graceful_join_interrupts_no_work(rings):
    workers = add(rings, "abc")
    rings.world(list("abc"))
    wait_until(lambda: workers[0].driver.state.step > 5)
    workers += add(rings, "d", seed=5)
    rings.world(list("abcd"), planned=True)
    wait_until(lambda: all(w.driver.state.generation == 2 for w in workers))
    rings.world(list("abcd"), planned=True)
    assert set(rings.finish(list("abcd"))) == {baseline(TOTAL)}
    assert not events_of(rings, "RingBroken")
    done = [c for w in workers for c in w.computed]
    assert len(done) == len(set(done)) == SLOTS * TOTAL


def test_switch_waits_until_all_workers_know_new_generation(rings):
    """The old ring keeps running until the last worker has received the new generation; then all
    switch at once.
    """
    workers = add(rings, "abc")
    a, _, c = workers
    rings.world(list("abc"))
    wait_until(lambda: c.driver.state.step > 3)
    late, on_world = [], c.ring_thread.on_world
    c.ring_thread.on_world = late.append
    rings.world(list("abc"), planned=True)
    c.ring_thread.on_world = on_world
    at = a.driver.state.step
    wait_until(lambda: a.driver.state.step > at + 10)
    assert {w.driver.state.generation for w in workers} == {1}
    c.ring_thread.on_world(*late)
    wait_until(lambda: all(w.driver.state.generation == 2 for w in workers))
    assert set(rings.finish(list("abc"))) == {baseline(TOTAL)}
    assert not events_of(rings, "RingBroken")


def test_broken_link_triggers_pending_switch_immediately(rings):
    workers = add(rings, "abc", total=SHORT)
    a, b, c = workers
    gate = c.pause_at(5)
    rings.world(list("abc"))
    wait_until(lambda: c.paused)
    rings.world(list("abc"), planned=True)
    assert {
        a.driver._protocol.membership.pending_world.generation,
        b.driver._protocol.membership.pending_world.generation,
    } == {2}
    a.ring_thread.links.following.abort()
    wait_until(lambda: b.driver.state.generation == 2, what="b has detected the break and switched")
    gate.set()  # c finishes its slots and then finds that its links are closed.
    assert set(rings.finish(list("abc"))) == {baseline(SHORT)}


def test_death_overrides_pending_switch(rings):
    workers = add(rings, "abc", total=SHORT)
    a, b, c = workers
    gate = c.pause_at(5)
    rings.world(list("abc"))
    wait_until(lambda: c.paused)
    rings.world(list("bca"), planned=True)
    b.kill()
    rings.world(list("ca"))
    gate.set()
    assert set(rings.finish(list("ac"))) == {baseline(SHORT)}
    assert a.driver.state.generation == c.driver.state.generation == 3


def test_drained_worker_leaves_at_switch(rings):
    workers = add(rings, "abc")
    b = workers[1]
    rings.world(list("abc"))
    wait_until(lambda: b.driver.state.step > 3)
    b.driver.handle_event(ev.LeaveRequested("drain"))
    wait_until(lambda: b.driver._protocol.leaving.drained)
    rings.world(list("ac"), planned=True)
    wait_until(lambda: b.outcome.startswith("left"))
    assert set(rings.finish(list("ac"))) == {baseline(TOTAL)}
    assert not events_of(rings, "RingBroken")
    done = [x for w in workers for x in w.computed]
    assert len(done) == len(set(done)) == SLOTS * TOTAL


def test_graceful_reconfiguration_in_last_step_completes(rings):
    """A reconfiguration requested during the last step is either applied or no longer needed."""
    workers = add(rings, "ab", total=SHORT)
    a, b = workers
    gate = b.pause_at(SHORT - 1)
    rings.world(list("ab"))
    wait_until(lambda: b.paused and a.driver.state.step == SHORT - 1)
    workers += add(rings, "c", seed=3, total=SHORT)
    rings.world(list("abc"), planned=True)
    gate.set()
    assert set(rings.finish(list("abc"))) == {baseline(SHORT)}

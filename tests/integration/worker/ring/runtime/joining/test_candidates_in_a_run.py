"""Tests that a joining worker catches up outside the ring, without disturbing it, before it becomes
a member.
"""

from __future__ import annotations

import time
from collections.abc import Callable

import pytest

from support.ring.rings import FakeWorker, Rings, wait_until

SLOTS, TOTAL = 6, 200


@pytest.fixture
def rings():
    r = Rings()
    yield r
    r.close()


@pytest.fixture(scope="module")
def baseline():
    alone = Rings()
    alone.add(FakeWorker("x", slots=SLOTS, total=TOTAL))
    alone.world(["x"])
    yield alone.finish(["x"])[0]
    alone.close()


def add(rings: Rings, names: str, seed: int = 0) -> list[FakeWorker]:
    return [rings.add(FakeWorker(n, slots=SLOTS, total=TOTAL, seed=seed)) for n in names]


def events_of(rings: Rings, kind: str) -> list[object]:
    return [e for w in rings.workers.values() for e in w.sink.events if type(e).__name__ == kind]


def caught_up(worker: FakeWorker) -> bool:
    driver = worker.driver
    with driver.lock:
        return (
            driver.state.up_to_date
            and not driver.state.syncing
            and driver.state.training_step == driver.state.step
        )


def throttle(worker: FakeWorker, until: Callable[[], bool]) -> None:
    """Slow the worker down, and keep it from finishing the run, until `until()` is true."""

    def hold(step: int, _slot: int) -> None:
        time.sleep(0.002)
        while step > TOTAL - 20 and not until() and not worker.driver.state.closed:
            time.sleep(0.002)
        if until():
            worker.hold = lambda _step, _slot: None

    worker.hold = hold


@pytest.mark.slow
def test_worker_is_admitted_after_catching_up(rings, baseline):
    members = add(rings, "abc")
    throttle(members[0], lambda: rings.generation == 2)
    rings.world(list("abc"))
    wait_until(lambda: members[0].driver.state.step > 5)
    (d,) = add(rings, "d", seed=5)
    wait_until(lambda: caught_up(d), what="d has caught up")
    assert d.driver.state.generation == 0
    assert {w.driver.state.generation for w in members} == {1}
    rings.world(list("abcd"), planned=True)
    wait_until(lambda: d.driver.state.generation == 2)
    assert set(rings.finish(list("abcd"))) == {baseline}
    assert not events_of(rings, "RingBroken")
    assert not any("syncs" in e.decision for e in events_of(rings, "RingLinked"))
    done = [c for w in rings.workers.values() for c in w.computed]
    assert len(done) == len(set(done)) == SLOTS * TOTAL


@pytest.mark.slow
def test_ring_is_unaffected_when_joining_worker_dies_or_freezes(rings, baseline):
    members = add(rings, "ab")
    gone: list[str] = []
    throttle(members[0], lambda: bool(gone))
    rings.world(list("ab"))
    wait_until(lambda: members[0].driver.state.step > 5)
    dead, frozen = add(rings, "de", seed=5)
    frozen.driver.offer_state = lambda copy: time.sleep(3600)  # The joining worker's thread hangs.
    wait_until(lambda: dead.driver.state.up_to_date, what="d has received a state")
    dead.kill()
    gone.append("dead")
    assert set(rings.finish(list("ab"))) == {baseline}
    assert not events_of(rings, "RingBroken")
    assert {w.driver.state.generation for w in members} == {1}
    frozen.outcome = "killed"  # Skip the graceful close, which would wait for the hanging thread.


@pytest.mark.slow
def test_joining_worker_catches_up_when_ring_breaks_during_sync(rings, baseline):
    members = add(rings, "abc")
    throttle(members[2], lambda: rings.generation == 3)
    throttle(members[0], lambda: rings.generation == 3)
    rings.world(list("abc"))
    wait_until(lambda: members[0].driver.state.step > 5)
    (d,) = add(rings, "d", seed=5)
    wait_until(lambda: d.ring_thread.catch_up_client.source != "", what="d has a catch-up source")
    source = d.ring_thread.catch_up_client.source
    rest = [n for n in "abc" if n != source]
    rings.workers[source].kill()
    rings.world(rest)
    wait_until(
        lambda: caught_up(d) and d.driver.state.step > rings.workers[rest[0]].driver.state.step - 3,
        what="d caught up",
    )
    rings.world([*rest, "d"], planned=True)
    assert set(rings.finish([*rest, "d"])) == {baseline}


@pytest.mark.slow
def test_worker_admitted_before_catching_up_syncs_in_ring(rings, baseline):
    """This happens when only one member is left or the run is paused."""
    members = add(rings, "ab")
    throttle(members[0], lambda: rings.generation == 2)
    rings.world(list("ab"))
    wait_until(lambda: members[0].driver.state.step > 5)
    add(rings, "d", seed=5)
    rings.world(list("abd"))
    assert set(rings.finish(list("abd"))) == {baseline}


def test_evicted_worker_resumes_from_last_result_without_state_copy(rings, baseline):
    a, b, _c = add(rings, "abc")
    throttle(a, lambda: rings.generation == 3)
    rings.world(list("abc"))
    wait_until(lambda: a.driver.state.step > 5)
    gate = b.pause_at(0)
    wait_until(lambda: b.paused)
    rings.world(list("ac"))
    gate.set()
    wait_until(lambda: b.registered, what="b registers again")
    wait_until(
        lambda: caught_up(b) and b.driver.state.step >= a.driver.state.step - 1,
        what="b has caught up",
    )
    rings.world(list("abc"), planned=True)
    assert set(rings.finish(list("abc"))) == {baseline}
    assert b.driver.state.generation == 3


@pytest.mark.slow
def test_joining_workers_take_over_when_last_member_dies(rings, baseline):
    """Workers that have caught up hold the complete state, so no step is lost."""
    (a,) = add(rings, "a")
    throttle(a, lambda: rings.generation == 2)
    rings.world(["a"])
    wait_until(lambda: a.driver.state.step > 5)
    d, e = add(rings, "de", seed=5)
    wait_until(lambda: caught_up(d) and caught_up(e), what="both have caught up")
    a.kill()
    rings.world(list("de"))
    assert set(rings.finish(list("de"))) == {baseline}

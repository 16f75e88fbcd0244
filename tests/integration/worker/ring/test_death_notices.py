"""Tests that rings recover from the agent's direct death notices when no new generation is
published.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from reknit.events import RingRepaired
from reknit.worker.agent import broker_outage
from reknit.worker.process.liveness_lock import LivenessLock
from reknit.worker.ring.training.job_client import JobEventListener
from support.ring.breaks import SLOTS, baseline
from support.ring.rings import FakeWorker, Rings, wait_until

TOTAL = 6


@pytest.fixture
def rings(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rings]:
    monkeypatch.setattr(broker_outage, "NOTIFY_AFTER", 0.0)
    made = Rings()
    try:
        for name in "abcd":
            made.add(FakeWorker(name, slots=SLOTS, total=TOTAL))
        yield made
    finally:
        made.close()


def send_death_notices(rings: Rings, dead: str) -> None:
    """Send death notices for a worker, as its agent would, until all survivors have received
    them.
    """
    driver, line = rings.workers[dead].driver, LivenessLock.make()
    line.generation = driver.state.generation
    line.close_descriptor()
    line.close()
    notices = broker_outage.DeathNotices(driver.context)
    notices.forked(dead, 0, line)
    notices.reaped(0, -9)

    def all_notified() -> bool:
        notices.poll(rings.latest)
        return all(
            dead in w.driver._protocol.membership.dead
            for w in rings.workers.values()
            if not w.outcome
        )

    try:
        wait_until(all_notified, what=f"all survivors know that {dead} is dead")
    finally:
        notices.close()


@pytest.mark.parametrize("dead", ["a", "d", "bc", "ac", "abd"])
def test_survivors_finish_run_in_same_generation(rings: Rings, dead: str) -> None:
    rings.workers[dead[0]].pause_at(2)
    rings.world("abcd")
    wait_until(lambda: rings.workers[dead[0]].paused, what="the third step")
    for name in dead:
        rings.workers[name].kill()
    for name in dead:
        send_death_notices(rings, name)
    left = [rings.workers[name] for name in "abcd" if name not in dead]
    assert set(rings.finish([w.name for w in left])) == {baseline(0, TOTAL)}
    assert all(
        w.applied == list(range(TOTAL)) and len(w.computed) == len(set(w.computed)) for w in left
    )
    repairs = [
        (e.generation, e.without)
        for w in left
        for e in w.sink.events
        if isinstance(e, RingRepaired)
    ]
    assert repairs == [(1, tuple(dead))]
    assert left[0].sink.records[-1].dead == len(dead)


def test_replacement_does_not_inherit_main_process_role(rings: Rings) -> None:
    rings.world("abcd")
    rings.finish("abcd")
    replacement, survivor = (rings.workers[name].driver for name in "ab")
    replacement._protocol.membership.incarnation += 1
    survivor._protocol.membership.bypassed = ("a",)
    for driver in (replacement, survivor):
        listener = JobEventListener(driver, SimpleNamespace(on_world=lambda *_: None), None, None)
        listener.on_event(SimpleNamespace(event=rings.latest, trace="", event_log="log"))
        assert listener.members == ("b", "c", "d")


def test_late_generation_supersedes_local_repair(rings: Rings) -> None:
    rings.workers["b"].pause_at(2)
    gate = rings.workers["c"].pause_at(4)
    rings.world("abcd")
    wait_until(lambda: rings.workers["b"].paused, what="the third step")
    rings.workers["b"].kill()
    send_death_notices(rings, "b")
    wait_until(lambda: rings.workers["c"].paused, what="the survivors have continued without b")
    rings.world("acd")
    gate.set()
    assert set(rings.finish("acd")) == {baseline(0, TOTAL)}
    last = rings.workers["a"].sink.records[-1]
    assert (last.generation, last.dead) == (2, 0)

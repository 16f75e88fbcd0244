"""No world comes after a death: the agent's notices, over real connections, to real rings."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from reknit.events import RingRepaired
from reknit.worker.agent import broker_outage
from reknit.worker.process.liveness_lock import Lifeline
from reknit.worker.training.job_client import JobEventListener
from support.ring.breaks import SLOTS, calm
from support.ring.rings import PretendWorker, Rings, wait_until

TOTAL = 6


@pytest.fixture
def rings(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rings]:
    monkeypatch.setattr(broker_outage, "PATIENCE", 0.0)
    made = Rings()
    try:
        for name in "abcd":
            made.add(PretendWorker(name, slots=SLOTS, total=TOTAL))
        yield made
    finally:
        made.close()


def tell(rings: Rings, dead: str) -> None:
    """Do what its agent does, until all who live have heard of it."""
    driver, line = rings.workers[dead].driver, Lifeline.make()
    line.note = driver.state.generation
    line.sent()
    line.close()
    notices = broker_outage.DeathNotices(driver.context)
    notices.forked(dead, 0, line)
    notices.reaped(0, -9)

    def heard() -> bool:
        notices.look(rings.newest)
        return all(dead in w.driver.state.dead for w in rings.workers.values() if not w.outcome)

    try:
        wait_until(heard, what=f"all know of {dead}")
    finally:
        notices.close()


@pytest.mark.parametrize("dead", ["a", "d", "bc", "ac", "abd"])
def test_the_others_finish_the_run_in_the_same_generation(rings: Rings, dead: str) -> None:
    rings.workers[dead[0]].pause_at(2)
    rings.world("abcd")
    wait_until(lambda: rings.workers[dead[0]].paused, what="the third step")
    for name in dead:
        rings.workers[name].kill()
    for name in dead:
        tell(rings, name)
    left = [rings.workers[name] for name in "abcd" if name not in dead]
    assert set(rings.finish([w.name for w in left])) == {calm(0, TOTAL)}
    assert all(w.applied == list(range(TOTAL)) and len(w.computed) == len(set(w.computed)) for w in left)
    told = [(e.generation, e.without) for w in left for e in w.sink.events if isinstance(e, RingRepaired)]
    assert told == [(1, tuple(dead))]
    assert left[0].sink.records[-1].dead == len(dead)


def test_a_replacement_is_not_the_lead_because_the_dead_one_was(rings: Rings) -> None:
    rings.world("abcd")
    rings.finish("abcd")
    replacement, survivor = (rings.workers[name].driver for name in "ab")
    replacement.state.incarnation += 1
    survivor.state.bypassed = ("a",)
    for driver in (replacement, survivor):
        hearing = JobEventListener(driver, SimpleNamespace(on_world=lambda *_: None), None, None)
        hearing.on_event(SimpleNamespace(event=rings.newest, trace=""))
        assert hearing.members == ("b", "c", "d")


def test_the_world_that_comes_at_last_takes_over(rings: Rings) -> None:
    rings.workers["b"].pause_at(2)
    gate = rings.workers["c"].pause_at(4)
    rings.world("abcd")
    wait_until(lambda: rings.workers["b"].paused, what="the third step")
    rings.workers["b"].kill()
    tell(rings, "b")
    wait_until(lambda: rings.workers["c"].paused, what="steps without it")
    rings.world("acd")
    gate.set()
    assert set(rings.finish("acd")) == {calm(0, TOTAL)}
    last = rings.workers["a"].sink.records[-1]
    assert (last.generation, last.dead) == (2, 0)

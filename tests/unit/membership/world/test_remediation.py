"""What the monitor foresees, and what membership does about it."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from reknit.events import Alert, DrainAsked
from reknit.services.membership import remediation
from support.membership.fake_cluster import Town


def leaks(worker: str, state: str = "raised", **more: Any) -> Alert:
    said: dict[str, Any] = {"remedy": "replace", "target": worker, "number": 1} | more
    return Alert(alert="memory-low", subject=worker, state=state, severity="warning", reason="it grows", **said)


def fails(node: str, number: int = 1) -> Alert:
    return leaks(node, remedy="drain", target=node, number=number)


def drains(town: Town) -> list[tuple[str, bool]]:
    return [(e.target, e.replace) for _, e, _ in town.log if isinstance(e, DrainAsked)]


def job(*workers: str, houses: int = 1, **spec: Any) -> Town:
    town = Town(houses, **({"foresee": "act"} | spec))
    town.begin(*workers)
    town.run(10.0)
    return town


def test_a_worker_is_replaced_once_with_the_reason_on_the_log() -> None:
    town = job("a-0", "b-0")
    town.say(leaks("a-0"))
    town.run(1.0)
    assert drains(town) == [("a-0", True)]
    asked = next(e for _, e, _ in town.log if isinstance(e, DrainAsked))
    assert (asked.reason, asked.alert) == ("it grows", "memory-low/a-0/1")
    town.run(400.0)
    assert drains(town) == [("a-0", True)]


@pytest.mark.parametrize("spec", [{"foresee": "suggest"}, {"foresee": "observe"}])
def test_nothing_is_done_unless_the_job_wants_it(spec: dict[str, Any]) -> None:
    town = job("a-0", "b-0", **spec)
    town.say(leaks("a-0"))
    town.run(10.0)
    assert drains(town) == []


def test_never_two_at_once() -> None:
    town = job("a-0", "b-0", "c-0")
    town.say(leaks("a-0"))
    town.say(leaks("b-0"))
    town.run(20.0)
    assert drains(town) == [("a-0", True)]
    town.register("a-1", node="a")
    town.run(3.0)
    assert "a-1" in town.members
    assert drains(town) == [("a-0", True)], "the old one is still there"
    town.idle("a-0")
    town.run(10.0)
    assert drains(town) == [("a-0", True), ("b-0", True)]


def test_never_below_the_minimum() -> None:
    town = job("a-0", "b-0", min_nodes=2)
    town.say(fails("a"))
    town.run(30.0)
    assert drains(town) == []
    town.register("c-0")
    town.run(10.0)
    assert drains(town) == [("a", False)]
    for worker in ("a-0",):
        town.idle(worker)
    town.say(fails("b", number=2))
    town.run(30.0)
    assert drains(town) == [("a", False)], "c alone is too few"


def test_what_is_over_is_forgotten() -> None:
    town = job("a-0", "b-0", min_nodes=2)
    town.say(fails("a"))
    town.run(3.0)
    town.say(leaks("a", "cleared", remedy="drain"))
    town.register("c-0")
    town.run(10.0)
    assert drains(town) == []


def test_nothing_is_done_while_somebody_is_missing() -> None:
    town = job("a-0", "b-0", "c-0")
    town.kill("b-0")
    town.say(leaks("a-0"))
    town.start("b-0", incarnation=2)
    town.run(3.0)
    assert drains(town) == []
    town.register("b-0", incarnation=3)
    town.run(10.0)
    assert drains(town) == [("a-0", True)]


def test_two_services_do_one_thing() -> None:
    town = job("a-0", "b-0", "c-0", houses=2)
    town.lag = 0.05
    for worker in ("a-0", "b-0", "c-0"):
        town.say(leaks(worker))
    town.run(30.0)
    assert len(drains(town)) == 1


def test_a_service_that_is_started_anew_does_nothing_twice() -> None:
    town = job("a-0", "b-0")
    town.say(leaks("a-0"))
    town.run(1.0)
    fresh = town.replay()
    assert fresh.record.foreseen == {}
    assert fresh.record.replacing == {"a-0": 1}


@pytest.mark.parametrize("mode", ["undecided", "restart"])
def test_no_remedy_is_applied_outside_ring_mode(mode: Any) -> None:
    record = remediation.note(job("a-0", "b-0").houses[0].view.record, leaks("a-0"))
    now = record.clock + 1000.0
    assert remediation.due(record, now) is not None
    assert remediation.due(dataclasses.replace(record, mode=mode), now) is None

"""Members are lost or leave while newcomers still learn: who carries the run on."""

from __future__ import annotations

import pytest

from reknit.events import WorkerStuck
from support.membership.fake_cluster import Town


def ring_of(*workers: str, **spec: object) -> Town:
    """A ring that has committed steps, in a town where newcomers learn only when the test says so."""
    town = Town(**{"min_nodes": 1, "max_nodes": 8, "last_call": 0.5, **spec})
    for worker in workers:
        town.register(worker)
    town.run(2.0)
    town.committed(3)
    town.learn = None
    return town


def test_in_a_paused_world_all_that_have_registered_count() -> None:
    town = ring_of("a-0", "b-0", min_nodes=2)
    town.kill("b-0")
    town.run(1.0)
    assert town.world.status == "paused"
    town.register("c-0")
    assert town.until(lambda: town.world.status == "running") < 0.5
    assert town.members == ["a-0", "c-0"]


def test_rather_with_one_that_still_learns_than_paused() -> None:
    town = ring_of("a-0", "b-0", min_nodes=2)
    town.register("c-0")
    town.run(1.0)
    town.kill("b-0")
    assert town.until(lambda: "b-0" not in town.members) < 0.01
    assert (town.world.status, town.members) == ("running", ["a-0", "c-0"])
    assert "c-0 joined" in town.world.reason
    record = town.houses[0].view.record
    assert not record.workers["c-0"].current, "it goes on learning in the ring"
    town.register("d-0")
    town.run(5.0)
    assert town.members == ["a-0", "c-0"]


@pytest.mark.parametrize("had_caught_up", [False, True])
@pytest.mark.parametrize("comes_back", [False, True])
def test_when_all_members_are_lost_the_ring_begins_with_those_who_wait(had_caught_up: bool, comes_back: bool) -> None:
    town = ring_of("a-0")
    town.register("c-0")
    town.run(1.0)
    if had_caught_up:
        town.caught_up("c-0")
    town.kill("a-0", silent=True)
    town.nodes["a"] = False
    town.disconnect(town.bodies["a-0"].client_id)
    if comes_back:
        town.later(0.2, lambda: town.register("a-0", 2) and None)
    took = town.until(lambda: len(town.worlds) > 1 and town.world.status == "running")
    assert (took < 0.1) == had_caught_up, "whoever has the state carries on at once"
    town.run(5.0)
    if comes_back and had_caught_up:
        assert town.members == ["c-0"]
        town.caught_up("a-0")
        town.run(1.0)
        assert town.world.planned
    assert sorted(town.members) == (["a-0", "c-0"] if comes_back else ["c-0"])
    if had_caught_up:
        assert [w.status for w in town.worlds] == ["running"] * len(town.worlds)
        assert town.worlds[1].reason.endswith("c-0 has the state, caught up in time; 1 worker begins")
        return
    current = {name for name, w in town.houses[0].view.record.workers.items() if w.current and name in town.members}
    assert current == set(town.members)


def test_whoever_has_the_state_waits_for_the_minimum_of_nodes() -> None:
    town = ring_of("a-0", "b-0", min_nodes=2)
    town.register("c-0")
    town.caught_up("c-0")
    town.kill("a-0")
    town.kill("b-0")
    town.run(10.0)
    assert (town.world.status, town.members) == ("paused", ["c-0"])
    town.register("d-0")
    assert town.until(lambda: town.world.status == "running") < 0.1
    assert town.members == ["c-0", "d-0"]
    record = town.houses[0].view.record
    assert (record.workers["c-0"].current, record.workers["d-0"].current) == (True, False)


def test_a_silent_heir_does_not_carry_on() -> None:
    town = ring_of("a-0")
    town.register("c-0")
    town.run(3.0)
    town.caught_up("c-0")
    town.bodies["c-0"].beats = False
    town.say(WorkerStuck(worker="c-0", incarnation=1, node="c", state="T stopped"))
    town.kill("a-0")
    town.run(0.3)
    assert town.world.status == "paused"
    town.register("a-0", 2)
    town.run(5.0)
    assert "a-0" in town.members
    assert town.world.status == "running"


def test_when_only_learners_are_left_in_the_ring_nobody_waits_outside() -> None:
    town = ring_of("a-0", "b-0", min_nodes=2)
    town.register("c-0")
    town.kill("b-0")
    town.run(1.0)
    assert town.members == ["a-0", "c-0"], "c-0 learns in the ring"
    town.register("d-0")
    town.register("e-0")
    town.run(1.0)
    town.kill("a-0")
    town.run(1.0)
    assert town.members == ["c-0", "d-0", "e-0"]
    assert town.world.status == "running"


def test_a_drained_member_is_kept_until_it_says_that_it_is_idle() -> None:
    town = ring_of("a-0")
    town.register("b-0")
    town.run(1.0)
    town.drain("a")
    town.leaving("a-0")
    town.run(10.0)
    assert len(town.worlds) == 1
    town.caught_up("b-0")
    town.until(lambda: "b-0" in town.members)
    assert town.world.leaving == ("a-0",)
    assert town.world.planned
    town.idle("a-0")
    town.until(lambda: town.members == ["b-0"])
    assert town.world.planned
    assert town.end is None


def test_if_the_last_one_leaves_nevertheless_the_others_begin_again() -> None:
    town = ring_of("a-0")
    town.register("b-0")
    town.run(1.0)
    town.leaving("a-0")
    town.finished("a-0", 5)
    town.run(3.0)
    assert town.members == ["b-0"]
    assert town.world.status == "running"
    assert town.end is None


def waiting(town: Town) -> list[str]:
    """Workers outside the world that membership takes for alive."""
    return [w.worker for w in town.houses[0].view.record.waiting]


@pytest.mark.parametrize("agent", ["gone before", "gone after", "silent"])
def test_one_that_is_turned_out_and_registers_in_its_last_milliseconds_is_not_learning_for_ever(agent: str) -> None:
    """Its node was killed: nobody reaps it, and the end of its connection was heard before its last words."""
    town = ring_of("a-0", "b-0", "c-0")
    body = town.bodies["c-0"]
    town.kill("c-0", silent=True)
    town.nodes["c"] = False
    town.disconnect(body.client_id)
    town.until(lambda: "c-0" not in town.members)
    if agent == "gone before":
        town.node_left("c")
    body.incarnation = 2
    town.again("c-0")
    if agent == "gone after":
        town.node_left("c")
    assert waiting(town) == ([] if agent == "gone after" else ["c-0"])
    town.until(lambda: not waiting(town), 5.0)
    town.run(10.0)
    assert town.members == ["a-0", "b-0"]


def test_a_learner_that_goes_with_its_machine_is_taken_for_gone_after_a_minute() -> None:
    town = ring_of("a-0", "b-0")
    body = town.register("c-0")
    town.run(2.0)
    body.beats, body.dial = False, "timed out"
    town.nodes["c"] = False
    town.run(50.0)
    assert waiting(town), "it may only be cut off"
    town.until(lambda: not waiting(town), 20.0)
    town.until(lambda: town.houses[0].view.record.nodes["c"].left, 5.0)
    assert len(town.worlds) == 1
    assert town.replay().record.waiting == ()

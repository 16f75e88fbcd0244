"""Workers that are frozen, silent or stuck: when that is a death, and when it is not."""

from __future__ import annotations

import pytest

from reknit.events import WorkerStuck
from support.membership.fake_cluster import Town


def ring_of(*workers: str, **spec: object) -> Town:
    town = Town(**{"min_nodes": 1, "max_nodes": len(workers), **spec})
    town.begin(*workers)
    town.committed(3)
    town.run(2.0)
    return town


def gone(town: Town, worker: str) -> float:
    return town.until(lambda: worker not in town.members, 10.0)


def stuck(town: Town, worker: str, state: str) -> None:
    body = town.bodies[worker]
    town.say(WorkerStuck(worker=worker, incarnation=body.incarnation, node=body.node, state=state, seconds=0.5))


def test_a_frozen_worker_is_out_well_under_three_seconds() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.bodies["b-0"].beats = False
    town.later(0.6, lambda: stuck(town, "b-0", "T stopped"))
    assert 0.6 < gone(town, "b-0") < 2.0
    assert {e.source for e in town.world.evidence} == {"heartbeat", "frozen"}
    assert "no heartbeat for" in town.world.reason
    assert "its process is T stopped" in town.world.reason


def test_frozen_alone_is_no_death_while_heartbeats_come() -> None:
    town = ring_of("a-0", "b-0")
    stuck(town, "b-0", "D uninterruptible")
    town.run(30.0)
    assert len(town.worlds) == 1


def test_running_again_takes_the_suspicion_back() -> None:
    town = ring_of("a-0", "b-0")
    stuck(town, "b-0", "T stopped")
    stuck(town, "b-0", "R running")
    town.bodies["b-0"].beats = False
    town.run(5.0)
    assert len(town.worlds) == 1


def test_silence_alone_is_no_death() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.bodies["b-0"].beats = False
    town.run(60.0)
    assert len(town.worlds) == 1
    assert {d.worker for d in town.dials} == {"b-0"}, "but it is dialled"


def test_a_cut_connection_and_the_silence_after_it_are_one_kind() -> None:
    """Such a worker trains on in good health: the ring does not need the broker."""
    town = ring_of("a-0", "b-0", "c-0")
    town.bodies["b-0"].beats = False
    town.disconnect(town.bodies["b-0"].client_id)
    town.run(60.0)
    assert len(town.worlds) == 1


def test_a_host_that_vanished_without_a_reset_is_out_in_two_seconds() -> None:
    town = ring_of("a-0", "b-0", "b-1", "c-0")
    town.nodes["b"] = False
    for name in ("b-0", "b-1"):
        town.bodies[name].beats, town.bodies[name].dial = False, "silent"
    assert gone(town, "b-0") < 2.5
    assert town.members == ["a-0", "c-0"]
    assert len(town.worlds) == 2
    assert {e.source for e in town.world.evidence} == {"heartbeat", "unreachable"}


def test_a_path_that_does_not_answer_is_no_death_while_heartbeats_come() -> None:
    town = ring_of("a-0", "b-0")
    town.bodies["b-0"].dial = "silent"
    town.disconnect(town.bodies["b-0"].client_id)
    town.run(30.0)
    assert len(town.worlds) == 1


def test_a_frozen_node_is_found_by_those_who_wait_for_it() -> None:
    """Agent and worker are stopped together: nobody reports, the kernel still accepts connections."""
    town = ring_of("a-0", "b-0", "c-0")
    town.nodes["b"] = False
    town.bodies["b-0"].beats = False
    for name in ("a-0", "c-0"):
        town.bodies[name].phase, town.bodies[name].in_phase = "reduce", 0.0
    assert gone(town, "b-0") < 3.0
    assert {e.source for e in town.world.evidence} == {"heartbeat", "progress"}


def test_whoever_is_heard_to_compute_may_be_the_one_that_is_waited_for() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.nodes["b"] = False
    town.bodies["b-0"].beats = False
    town.bodies["a-0"].phase, town.bodies["a-0"].in_phase = "reduce", 0.0
    town.run(20.0)
    assert len(town.worlds) == 1


def test_a_worker_that_holds_its_interpreter_is_not_evicted() -> None:
    """No heartbeats for a while, others wait for it, but its agent is heard and says nothing against it."""
    town = ring_of("a-0", "b-0", "c-0")
    town.bodies["b-0"].beats = False
    for name in ("a-0", "c-0"):
        town.bodies[name].phase = "reduce"
    town.run(20.0)
    assert len(town.worlds) == 1


def test_a_long_step_on_a_cut_node_is_not_taken_for_death() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.nodes["b"] = False
    town.bodies["b-0"].beats = False
    for name in ("a-0", "c-0"):
        body = town.bodies[name]
        body.phase, body.in_phase, body.step_seconds = "reduce", 0.0, 20.0
    town.run(20.0)
    assert len(town.worlds) == 1


@pytest.mark.parametrize("limit", [2.0, 20.0, 60.0])
@pytest.mark.parametrize(
    ("phase", "others", "ahead"),
    [("compute", "reduce", 0), ("user", "reduce", 1), ("evaluate", "reduce", 1), ("user", "finish", 1)],
)
def test_a_stuck_worker_goes_after_stuck_after_and_the_option_has_its_effect(
    limit: float, phase: str, others: str, ahead: int
) -> None:
    """In the step that the others wait in, or between that and the one before, where scripts save and evaluate."""
    town = ring_of("a-0", "b-0", "c-0", stuck_after=limit)
    begin = town.now
    for name in ("a-0", "c-0"):
        town.bodies[name].phase, town.bodies[name].step, town.bodies[name].in_phase = others, 7 + ahead, 0.0
    body = town.bodies["b-0"]
    body.step, body.phase, body.in_phase = 7, phase, 0.0
    town.until(lambda: "b-0" not in town.members, limit + 10)
    assert limit <= town.now - begin <= limit + 1.0
    assert town.world.evidence[0].source == "progress"
    assert f"(stuck after {limit:g} s)" in town.world.reason


def test_a_worker_hangs_in_the_step_at_whose_end_a_planned_world_waits() -> None:
    town = ring_of("a-0", "b-0", "c-0", stuck_after=5.0)
    town.ring = town.world.generation
    for name in ("a-0", "c-0"):
        town.bodies[name].phase, town.bodies[name].step, town.bodies[name].in_phase = "reduce", 7, 0.0
    town.bodies["b-0"].step, town.bodies["b-0"].in_phase = 7, 0.0
    for name in ("d-0", "e-0"):
        town.register(name)
        town.run(1.0)
    assert [w.planned for w in town.worlds] == [False, True, True]
    town.until(lambda: "b-0" not in town.members, 5.0)
    assert not town.world.planned
    assert town.world.evidence[0].source == "progress"
    worlds = len(town.worlds)
    town.run(20.0)
    assert len(town.worlds) == worlds, "heartbeats of the ring that was left count no more"


def test_a_worker_that_moves_on_is_not_stuck() -> None:
    town = ring_of("a-0", "b-0", stuck_after=5.0)
    for step in range(1, 10):
        town.bodies["a-0"].phase = "reduce"
        town.bodies["a-0"].step = town.bodies["b-0"].step = step
        town.bodies["a-0"].in_phase = town.bodies["b-0"].in_phase = 0.0
        town.run(4.0)
    assert len(town.worlds) == 1


def test_a_long_step_of_all_is_not_held_against_the_last_one() -> None:
    town = ring_of("a-0", "b-0", "c-0", stuck_after=10.0)
    for body in town.bodies.values():
        body.step, body.in_phase = 7, 0.0
    town.run(15.0)
    for name in ("a-0", "c-0"):
        town.bodies[name].phase, town.bodies[name].in_phase = "reduce", 0.0
    town.run(9.0)
    assert len(town.worlds) == 1
    assert town.until(lambda: "b-0" not in town.members) < 2.0


def test_nobody_is_stuck_when_nobody_waits() -> None:
    town = ring_of("a-0", "b-0", stuck_after=2.0)
    for body in town.bodies.values():
        body.phase = "user"
    town.run(30.0)
    assert len(town.worlds) == 1

"""How runs end: completed, failed with the root first, and begun again."""

from __future__ import annotations

from reknit.events import AgentLeft, WorkerLeasing
from support.membership.fake_cluster import Town


def ring_of(*workers: str, began: bool = True, **spec: object) -> Town:
    town = Town(**{"min_nodes": 1, "max_nodes": 8, "last_call": 0.5, **spec})
    for worker in workers:
        town.register(worker)
    town.run(2.0)
    if began:
        town.committed(3)
    return town


# ------------------------------------------------------------------------------------------------------- completed


def test_a_run_is_completed_when_all_have_finished() -> None:
    town = ring_of("a-0", "b-0")
    town.finished("a-0", 10)
    town.run(5.0)
    assert town.end is None
    assert len(town.worlds) == 1, "finishing needs no new ring"
    town.finished("b-0", 10)
    town.run(0.1)
    assert town.end is not None
    assert (town.end.outcome, town.end.state_hash, town.end.run) == ("completed", "h", "run1")
    assert (town.world.status, town.members) == ("finished", ["a-0", "b-0"])
    assert town.world.reason == "the run completed: 2 workers finished at step 10"
    town.exited("a-0", code=0, expected=True)
    town.run(5.0)
    assert len(town.worlds) == 2


def test_those_who_die_after_another_finished_are_not_waited_for() -> None:
    town = ring_of("a-0", "b-0", "c-0")
    town.finished("a-0", 10)
    town.kill("b-0")
    town.run(0.5)
    assert town.members == ["c-0"], "the last one must not wait for the dead in its closing round"
    town.finished("c-0", 10)
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "completed"


def test_one_who_finished_in_the_ring_before_is_not_linked_with() -> None:
    """Its word was still on its way when the world with it was made: its engine is over, nothing would ever come."""
    town = ring_of("a-0", "b-0", "c-0")
    town.kill("c-0")
    town.run(0.05)
    assert town.members == ["a-0", "b-0"]
    town.finished("a-0", 10, generation=1)
    town.run(0.5)
    assert town.members == ["b-0"]
    town.finished("b-0", 10)
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "completed"


def test_a_death_as_the_last_event_completes_the_run() -> None:
    town = ring_of("a-0", "b-0")
    town.finished("a-0", 10)
    town.kill("b-0")
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "completed"


def test_nobody_is_let_in_at_the_end() -> None:
    town = ring_of("a-0", "b-0")
    town.finished("a-0", 10)
    town.register("c-0")
    town.run(2.0)
    assert len(town.worlds) == 1


def test_an_early_end_of_the_loop_is_an_end_too() -> None:
    town = ring_of("a-0", "b-0")
    town.finished("a-0", 4)
    town.finished("b-0", 4)
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "completed"


def test_a_leaver_that_reached_the_last_step_completes_the_run() -> None:
    town = ring_of("a-0")
    town.leaving("a-0")
    town.finished("a-0", 10)
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "completed"


def test_scripts_that_never_join_and_end_well_complete_the_run() -> None:
    town = Town(max_nodes=1, nproc_per_node=2)
    town.node("a", 2)
    for name in ("a-0", "a-1"):
        town.bodies[name] = town.start(name)
    town.exited("a-0", code=0)
    town.run(5.0)
    assert town.end is None
    town.exited("a-1", code=0)
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "completed"
    assert not town.worlds
    assert "without joining the ring" in town.end.reason


def test_all_nodes_of_the_minimum_must_end_well() -> None:
    town = Town(min_nodes=2, max_nodes=2)
    town.node("a")
    town.bodies["a-0"] = town.start("a-0")
    town.exited("a-0", code=0)
    town.run(5.0)
    assert town.end is None
    town.node("b")
    town.bodies["b-0"] = town.start("b-0")
    town.exited("b-0", code=0)
    town.run(0.5)
    assert town.end is not None


# ------------------------------------------------------------------------------------------------------ once more


def test_a_second_run_of_the_job_starts_clean_and_generations_go_on() -> None:
    town = ring_of("a-0", "b-0", max_restarts=1)
    town.kill("b-0")
    town.run(0.5)
    town.finished("a-0", 10)
    town.run(0.5)
    assert town.end is not None
    last = town.world.generation
    town.submit("run2", max_nodes=2, last_call=0.5)
    town.run(1.0)
    assert town.houses[0].view.record.restarts == 0
    town.node("a")
    town.register("a-0", 50)
    town.run(2.0)
    assert (town.world.run, town.world.status, town.members) == ("run2", "running", ["a-0"])
    assert town.world.generation == last + 1
    assert town.world.removed == ()


def test_late_news_of_the_run_before_is_not_this_runs() -> None:
    town = ring_of("a-0", "b-0")
    town.stop(at_once=True)
    town.run(6.0)
    assert town.end is not None
    town.submit("run2", max_nodes=2)
    town.exited("a-0", code=1)
    town.failed("b-0")
    town.run(1.0)
    assert [e.run for _, e, _ in town.log if type(e).__name__ == "JobFinished"] == ["run1"]
    assert town.houses[0].view.record.restarts == 0


def test_a_submission_while_a_run_lives_is_ignored() -> None:
    town = ring_of("a-0", "b-0")
    town.submit("run2")
    town.run(1.0)
    assert town.houses[0].view.record.run == "run1"
    assert len(town.worlds) == 1


# ----------------------------------------------------------------------------------------------------- leased shards


def leasing(town: Town, worker: str, incarnation: int = 1, *, over: bool = False) -> None:
    node = worker.rpartition("-")[0]
    town.say(WorkerLeasing(worker=worker, incarnation=incarnation, node=node, run="run1", lease="l", over=over))


def test_failures_of_leased_shards_are_the_shards_services_business_until_the_budget_is_spent() -> None:
    town = Town(max_nodes=1, nproc_per_node=1, max_restarts=6)
    for incarnation in range(1, 8):
        assert town.end is None
        town.bodies["a-0"] = town.start("a-0", incarnation)
        leasing(town, "a-0", incarnation)
        town.failed("a-0", step=-1)
        town.run(1.0)
    assert town.end is not None
    assert "restart budget spent" in town.end.reason
    assert not town.houses[0].view.record.dampers


def test_a_script_that_fails_after_its_shards_fails_the_run_at_once() -> None:
    town = Town(max_nodes=1, nproc_per_node=1)
    town.bodies["a-0"] = town.start("a-0")
    leasing(town, "a-0")
    leasing(town, "a-0", over=True)
    town.failed("a-0", step=-1)
    town.run(0.5)
    assert town.end is not None
    assert town.end.outcome == "failed"
    assert "step" not in town.end.reason


def test_a_silent_node_whose_workers_are_in_no_world_is_said_to_have_left() -> None:
    """Else the shards that it holds would be waited for for ever."""
    town = Town(max_nodes=2)
    for name in "ab":
        town.bodies[f"{name}-0"] = town.start(f"{name}-0")
        leasing(town, f"{name}-0")
    town.run(5.0)
    town.nodes["b"] = town.bodies["b-0"].beats = False
    town.run(70.0)
    assert [e.node for _, e, _ in town.log if isinstance(e, AgentLeft)] == ["b"]

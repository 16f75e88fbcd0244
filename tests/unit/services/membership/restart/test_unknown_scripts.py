"""A script that is not known to resume is restarted only at its user's request."""

from __future__ import annotations

from typing import Any

import pytest

from reknit.events import (
    AgentJoined,
    AgentLeft,
    Continuation,
    Event,
    JobRestartRequested,
    JobScaled,
    JobSubmitted,
    LastStepReported,
    MilestoneReached,
    RunRemembered,
    TargetsSet,
    WorkerExited,
    WorkerLeaving,
    WorldChanged,
)
from reknit.job.run.lifecycle import remember
from support.restart_cluster import PEER_LOST, VALUE_ERROR, Cluster

USES_STATE = MilestoneReached("r", 1, "setup", 0)


def unknown_script(nodes: str, **spec: Any) -> Cluster:
    return Cluster(nodes, known_to_resume=False, **spec)


def assert_failed(cluster: Cluster, cause: str, attempts: int = 1) -> None:
    assert cluster.end is not None
    assert (cluster.end.outcome, len(cluster.attempts)) == ("failed", attempts)
    assert cause in cluster.end.reason
    assert "the script is not known to resume (" in cluster.end.reason


def remove_node_b(cluster: Cluster, *, gracefully: bool) -> None:
    if gracefully:
        member = cluster.world.members[2]
        cluster.desk.publish(WorkerLeaving(member.worker, member.incarnation, reason="node b left"))
        cluster.stop_others(0, 1)
    cluster.desk.publish(AgentLeft(node="b"))
    cluster.alive.remove("b")
    cluster.stop_others(2, 3)


@pytest.mark.parametrize("min_nodes", [1, 2])
def test_killed_rank_ends_the_run(min_nodes: int) -> None:
    cluster = unknown_script("ab", min_nodes=min_nodes)
    cluster.fail(1, -9, None)
    assert_failed(cluster, "rank 1")


def test_wrong_arguments_get_no_advice_on_restarts() -> None:
    cluster = unknown_script("a")
    cluster.fail(1, 2, None)
    assert cluster.end is not None
    assert cluster.end.reason.endswith("rejected its arguments")


@pytest.mark.parametrize("attach", [False, True])
def test_failure_advises_attach_only_when_it_was_not_passed(attach: bool) -> None:
    cluster = unknown_script("ab", attach=attach)
    cluster.fail(1, -9, None)
    assert cluster.end is not None
    assert ("--attach" in cluster.end.reason) != attach
    assert ("no Trainer" in cluster.end.reason) == attach
    assert "--max-restarts N" in cluster.end.reason


@pytest.mark.parametrize("evidence", [USES_STATE, LastStepReported("r", 1, step=3)])
def test_script_is_restarted_once_it_has_used_state(evidence: Event) -> None:
    cluster = unknown_script("a")
    cluster.desk.publish(evidence)
    cluster.fail(1)
    cluster.fail(1, -9, None)  # This attempt has not reached its `State`.
    assert (cluster.end, len(cluster.attempts)) == (None, 3)


def test_use_of_state_is_remembered_for_a_new_event_log() -> None:
    memory = RunRemembered(unknown_script("a").desk.events(JobSubmitted)[0])
    assert not remember(memory, LastStepReported("r", 1)).spec.known_to_resume
    assert remember(memory, USES_STATE).spec.known_to_resume


@pytest.mark.parametrize("gracefully", [False, True])
def test_spare_does_not_replace_a_node_of_a_job_with_one_size(gracefully: bool) -> None:
    cluster = unknown_script("ab")
    cluster.join("c")
    remove_node_b(cluster, gracefully=gracefully)
    cluster.ready("a")
    assert_failed(cluster, "node b")


def test_preemption_of_all_nodes_is_not_a_failure() -> None:
    cluster = unknown_script("ab")
    remove_node_b(cluster, gracefully=True)
    cluster.desk.publish(AgentLeft(node="a"))
    cluster.wait(5)
    assert cluster.end is None


@pytest.mark.parametrize("gracefully", [False, True])
def test_job_with_several_sizes_restarts_only_for_its_nodes(gracefully: bool) -> None:
    cluster = unknown_script("ab", min_nodes=1, grow_after=0)
    remove_node_b(cluster, gracefully=gracefully)
    cluster.ready("a")
    assert cluster.layout == "aa"
    cluster.join("c")
    cluster.wait(5)
    cluster.stop_others()
    cluster.ready("a")
    assert cluster.layout == "aacc"
    cluster.fail(3)
    assert_failed(cluster, "ValueError", attempts=3)


def test_operator_can_restart_the_ranks() -> None:
    cluster = unknown_script("a")
    cluster.desk.publish(JobRestartRequested(run="r", reason="requested by an operator"))
    cluster.stop_others()
    cluster.ready("a")
    assert (cluster.end, len(cluster.attempts)) == (None, 2)


def test_scale_request_waits_until_the_script_has_used_state() -> None:
    cluster = unknown_script("a")
    cluster.desk.publish(JobScaled(workers=1))
    cluster.wait(5)
    assert not cluster.desk.events(TargetsSet)
    cluster.desk.publish(USES_STATE)
    cluster.wait(5)
    assert cluster.desk.events(TargetsSet)


def new_event_log(survivors: str) -> tuple[Cluster, WorldChanged]:
    """Return a new log with which some agents have registered, and the lost log's membership."""
    continuation = Continuation(generation_base=1000)
    cluster = unknown_script("", min_nodes=2, max_nodes=2, continuation=continuation)
    for node in survivors:
        joined = AgentJoined(node=node, run="r", host=node, pid=1, nproc=2, is_reregistration=True)
        cluster.desk.publish(joined)
        cluster.alive.append(node)
    return cluster, unknown_script("ab").world


def test_ranks_run_to_their_end_when_the_event_log_is_lost() -> None:
    cluster, world = new_event_log("ab")
    first = world.members[0]
    cluster.desk.publish(WorkerExited(first.worker, first.incarnation, "a", 2, 0, expected=True))
    cluster.desk.publish(world)
    cluster.wait(90)
    assert cluster.desk.events(WorldChanged) == [world]
    for rank in (1, 2, 3):
        cluster.exit(rank, 0, expected=True)
    assert cluster.end is not None
    assert cluster.end.outcome == "completed"


def test_failure_ends_the_run_when_a_new_event_log_receives_it_last() -> None:
    cluster, world = new_event_log("ab")
    cluster.desk.publish(world)
    cluster.stop_others(3)
    cluster.exit(3, 1, VALUE_ERROR)
    cluster.ready("ab")
    assert_failed(cluster, "ValueError")


@pytest.mark.parametrize("replacement", ["", "a", "c"])
def test_run_ends_when_a_node_was_lost_with_the_event_log(replacement: str) -> None:
    cluster, world = new_event_log("b")
    if replacement:
        cluster.join(replacement)
        cluster.ready(replacement)  # Its first processes would have the old ranks' incarnations.
    cluster.desk.publish(world)
    cluster.exit(2, 1, PEER_LOST)
    cluster.exit(3, 1, PEER_LOST)
    cluster.ready("b")
    cluster.wait(30)
    assert_failed(cluster, "node a was lost")

"""Tests that a ring continues in a new event log."""

from __future__ import annotations

import msgspec
import pytest

from reknit.events import (
    AgentJoined,
    CheckpointCommitted,
    CheckpointRequested,
    CheckpointRestored,
    Continuation,
    HostLoss,
    JobScaled,
    JobSubmitted,
    NodeFault,
    NodeJudged,
    NodeQuarantined,
    RunRemembered,
    WorkerDiverged,
)
from reknit.events.job import GENERATIONS_PER_LOG
from reknit.job.run.lifecycle import remember
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState
from support.membership.fake_cluster import FakeCluster
from support.membership.lost_log import lose_log
from support.restart_cluster import Cluster
from support.samples import SAMPLES
from support.services.reducer_harness import ReducerHarness


def test_member_that_was_lost_with_the_log_is_removed_and_requests_stay_in_effect() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.publish(JobScaled(workers=3))
    cluster.run(3.0)
    cluster.dies("a-0", None)
    lose_log(cluster, "bc")
    cluster.run(10.0)
    assert sorted(cluster.members) == ["b-0", "c-0"]
    assert JobScaled(workers=3) in [event for _, event, _ in cluster.log]


def test_members_are_kept_when_the_new_service_reaches_none_of_them() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.broker_down = True
    for worker in cluster.workers.values():
        worker.probe_result = "silent"
    lose_log(cluster, "")
    cluster.run(10.0)
    assert sorted(cluster.members) == ["a-0", "b-0"]


def test_membership_changes_continue_after_log_loss() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.run(3.0)
    cluster.committed(5)
    before = cluster.world
    lose_log(cluster, "abc")
    cluster.run(5.0)
    assert cluster.world.generation == before.generation, (
        "the log loss must not cause a membership change"
    )
    cluster.kill("b-0")
    cluster.run(3.0)
    assert sorted(cluster.members) == ["a-0", "c-0"]
    assert cluster.world.generation == GENERATIONS_PER_LOG + 1
    assert cluster.world.first_generation == before.generation
    cluster.register("b-0", incarnation=2)
    cluster.run(5.0)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0"], (
        "a new worker must be able to join the survivors"
    )


def test_quarantine_and_count_of_restarts_outlast_two_lost_logs() -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    for incarnation in (2, 3, 4):
        cluster.run(3.0)
        cluster.committed(10 * incarnation)
        cluster.exited("c-0", code=-11)
        cluster.run(1.0)
        cluster.register("c-0", incarnation=incarnation)
    (quarantine,) = (event for _, event, _ in cluster.log if isinstance(event, NodeQuarantined))
    for _ in range(2):
        lose_log(cluster, "abc")
        cluster.run(5.0)
        assert [e for _, e, _ in cluster.log if isinstance(e, NodeQuarantined)] == [quarantine]
        assert sorted(cluster.members) == ["a-0", "b-0"]
    cluster.run(quarantine.seconds)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0"]
    assert cluster.world.restarts == 3


def test_bad_node_stays_excluded_in_a_new_log() -> None:
    old = Cluster("ab")
    fault = NodeFault("device", 0.0, "ECC error", 2, node="b")
    world = msgspec.structs.replace(old.world, node_faults=(fault,), restarts=1)
    evidence = "1 device error, most recently: ECC error"
    verdict = NodeJudged("b", "r", "left", evidence, is_faulty=True, until=86400.0, number=1)
    memory = RunRemembered(old.desk.events(JobSubmitted)[0], world)
    memory = remember(memory, verdict)
    cluster = Cluster("", min_nodes=2, max_nodes=2, continuation=Continuation(generation_base=1000))
    cluster.desk.publish(memory)
    cluster.desk.publish(*(AgentJoined(n, "r", n, 1, 2, is_reregistration=True) for n in "abc"))
    cluster.alive += "abc"
    cluster.wait(1)
    assert cluster.desk.events(NodeJudged) == [verdict]
    cluster.ready("abc")
    cluster.wait(5)
    assert (cluster.layout, cluster.world.restarts) == ("aacc", 1)
    assert cluster.desk.events(NodeJudged) == [verdict]


@pytest.mark.parametrize(("restored_step", "outcome"), [(None, "failed"), (4, "completed")])
def test_steps_stay_suspect_until_a_rollback(restored_step, outcome) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.publish(WorkerDiverged("b-0", 1, "b", 1, 7, "weights", 1, 2, unverified_steps=3))
    lose_log(cluster, "ab")
    cluster.run(1.0)
    if restored_step:
        cluster.publish(CheckpointRestored(cluster.world.run, "", restored_step, "a-0", 1))
    lose_log(cluster, "ab")
    cluster.run(1.0)
    for worker in ("a-0", "b-0"):
        cluster.finished(worker)
    cluster.until(lambda: cluster.end is not None)
    assert cluster.end.outcome == outcome


@pytest.mark.parametrize(("committed_step", "repetitions"), [(4, 1), (5, 0)])
def test_only_an_unfulfilled_request_for_a_checkpoint_is_repeated(
    committed_step, repetitions
) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=2)
    cluster.start_run("a-0", "b-0")
    cluster.publish(CheckpointRequested(5))
    (commit,) = (event for event in SAMPLES if isinstance(event, CheckpointCommitted))
    cluster.publish(msgspec.structs.replace(commit, step=committed_step))
    lose_log(cluster, "ab")
    cluster.run(3.0)
    assert [event for _, event, _ in cluster.log].count(CheckpointRequested(5)) == repetitions


def test_continuation_lists_the_earlier_losses_of_hosts() -> None:
    earlier = HostLoss("a", 2, 5.0, 1.0)
    continuation = Continuation(GENERATIONS_PER_LOG, host_losses=(earlier,))
    spec = JobSubmitted(run="r", script="t.py", term=2, continuation=continuation)
    service = ReducerHarness(decide, MembershipState("j", "membership"))
    service.publish(RunRemembered(spec, host="b", outage_seconds=3.0))
    service.tick(0.25)
    (continued,) = service.events(JobSubmitted)
    assert continued.continuation
    first, second = continued.continuation.host_losses
    assert first == earlier
    assert (second.node, second.term, second.seconds) == ("b", 3, 3.0)

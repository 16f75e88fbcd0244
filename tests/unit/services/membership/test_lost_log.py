"""Tests that a ring continues in a new event log."""

from __future__ import annotations

from reknit.events import JobScaled
from reknit.services.membership.runs import GENERATIONS_PER_LOG
from support.membership.fake_cluster import FakeCluster
from support.membership.lost_log import lose_log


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

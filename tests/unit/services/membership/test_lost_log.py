"""Tests that a ring continues in a new event log."""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from reknit.events import AgentJoined, JobScaled, JobSubmitted, RunRemembered, WorkerRegistered
from reknit.job.run.lifecycle import remember
from reknit.services.membership.runs import GENERATIONS_PER_LOG
from reknit.services.membership.state import MembershipState
from support.membership.fake_cluster import JOB, FakeCluster, FakeService


def lose_log(cluster: FakeCluster, survivors: Collection[str]) -> None:
    """Start an empty log, with which the launchers, agents and workers of some nodes register."""
    events = [event for _, event, _ in cluster.log]
    memory = RunRemembered(spec=next(event for event in events if isinstance(event, JobSubmitted)))
    for event in events:
        memory = remember(memory, event)
    cluster.log.clear()
    cluster.ids.clear()
    cluster.services = [FakeService(MembershipState(JOB, "m0"))]
    cluster.publish(memory)
    cluster.run(0.5)
    for event in events:
        if isinstance(event, AgentJoined) and event.node in survivors:
            cluster.publish(msgspec.structs.replace(event, is_reregistration=True))
        if isinstance(event, WorkerRegistered) and event.node in survivors:
            cluster.publish(event)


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

"""Tests that the events that agents republish after the loss of the event log let the run continue."""

from __future__ import annotations

import pytest

from reknit.events import AgentJoined, DrainRequested
from reknit.services.membership.state import MembershipState
from reknit.worker.agent.decision.broker_outage import EventCache, cache_event, missing_events
from support.membership.fake_cluster import JOB, FakeCluster, FakeService


def lose_log(cluster: FakeCluster, *, restart_service: bool) -> None:
    """Restart the broker with an empty log and republish the agents' events, optionally to a new service."""
    known = EventCache(cluster.run_id)
    for _, event, _ in cluster.log:
        known = cache_event(known, event)
    joined = {e.node: (seq, e) for seq, e, _ in cluster.log if isinstance(e, AgentJoined)}
    # Fill the log with placeholders, because sequence numbers continue after a loss.
    cluster.log[:] = [(seq, DrainRequested(target="nobody"), "") for seq, _, _ in cluster.log]
    cluster.ids.clear()
    if restart_service:
        cluster.services = [FakeService(MembershipState(JOB, "m0"))]
    for event in missing_events(known, []):
        cluster.publish(event)
    for seq, event in joined.values():
        values = {name: getattr(event, name) for name in event.__struct_fields__}
        cluster.publish(AgentJoined(**{**values, "again": seq}))


@pytest.mark.parametrize("restart_service", [False, True], ids=["service kept running", "service restarted"])
def test_membership_changes_continue_after_log_loss(restart_service: bool) -> None:
    cluster = FakeCluster(min_nodes=1, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.run(3.0)
    cluster.committed(5)
    before = cluster.world
    lose_log(cluster, restart_service=restart_service)
    cluster.run(5.0)
    assert cluster.world.generation == before.generation, "the log loss must not cause a membership change"
    cluster.kill("b-0")
    cluster.run(3.0)
    assert sorted(cluster.members) == ["a-0", "c-0"]
    assert cluster.world.generation == before.generation + 1
    assert cluster.world.first_generation == before.generation
    cluster.register("b-0", incarnation=2)
    cluster.run(5.0)
    assert sorted(cluster.members) == ["a-0", "b-0", "c-0"], "a new worker must be able to join the survivors"

"""Tests that membership decisions do not depend on timestamps or on the clocks of other hosts."""

from __future__ import annotations

import random

import pytest

from reknit.bus.reducer_types import ReducerInput
from reknit.services.membership.decide import decide
from reknit.services.membership.state import MembershipState
from support.membership.fake_cluster import JOB, FakeCluster, FakeService


@pytest.mark.parametrize("names", [["a-0", "b-0"], ["b-0", "a-0"]])
def test_services_agree_when_timestamps_are_equal(names: list[str]) -> None:
    """Two services publish a single, identical membership even if all events have the same
    timestamp.
    """
    cluster = FakeCluster(services=2, min_nodes=2, max_nodes=2)
    cluster.services[1] = FakeService(MembershipState(JOB, "m1"), None)
    cluster.services[1].view = cluster.replay()
    for name in names:
        cluster.register(name)  # The virtual clock does not advance here.
    assert len({cluster.stored[i] for i in range(len(cluster.stored))}) == 1
    cluster.run(1.0)
    assert [w.generation for w in cluster.worlds] == [1]
    assert cluster.members == ["a-0", "b-0"]
    assert cluster.services[0].view.log_state == cluster.services[1].view.log_state


def test_log_state_is_independent_of_publisher_clocks() -> None:
    """Replaying the event log gives the same state even if the publishers' clocks differ by
    years.
    """
    cluster = FakeCluster(min_nodes=1, max_nodes=3)
    cluster.start_run("a-0", "b-0", "c-0")
    cluster.committed(3)
    cluster.kill("b-0")
    cluster.run(1.0)
    cluster.register("b-0", 2)
    cluster.run(1.0)
    rng = random.Random(7)
    view = MembershipState(JOB, "m9")
    for seq, event, _ in cluster.log:
        wall = rng.uniform(-1e9, 1e10)
        view = decide(
            view,
            ReducerInput(
                JOB,
                event,
                cluster.now,
                seq=seq,
                live=False,
                publisher_time=wall,
                broker_time=cluster.stored[seq - 1],
            ),
        ).state
    assert view.log_state == cluster.services[0].view.log_state

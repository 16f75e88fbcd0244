"""Tests that gossip reports evict a node only when independent evidence confirms them."""

from __future__ import annotations

import pytest

from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import observers
from support.membership.fake_cluster import FakeCluster

NAMES = tuple("abcdefgh")
WATCHED = observers(NAMES, TRAIN)


def ring(**spec: object) -> FakeCluster:
    cluster = FakeCluster(**{"min_nodes": 1, "max_nodes": len(NAMES), "gossip": "train", **spec})
    cluster.start_run(*(f"{name}-0" for name in NAMES))
    cluster.committed(3)
    cluster.run(2.0)
    return cluster


def lose_hosts(cluster: FakeCluster, *nodes: str) -> None:
    """Make hosts stop sending heartbeats without any other sign of failure."""
    for node in nodes:
        cluster.nodes[node] = False
        cluster.workers[f"{node}-0"].sends_heartbeats = False
        # Keep TCP probes from deciding the outcome.
        cluster.workers[f"{node}-0"].probe_result = "open"


def report_unreachable(cluster: FakeCluster, *nodes: str, observers_of: int = 99) -> None:
    """Make up to `observers_of` observers of each node report it as unreachable."""
    for node in nodes:
        for observer in WATCHED[node][:observers_of]:
            if observer not in nodes:
                cluster.misses[observer] = (*cluster.misses.get(observer, ()), node)


def test_gossip_reports_with_missed_heartbeats_evict_node() -> None:
    cluster = ring()
    lose_hosts(cluster, "c")
    report_unreachable(cluster, "c")
    took = cluster.until(lambda: "c-0" not in cluster.members, 10.0)
    # Missed heartbeats alone would count only after 1.3 s and would not be sufficient.
    assert 0.5 < took < 1.2
    assert {e.source for e in cluster.world.evidence} == {"gossip", "heartbeat"}
    assert "node c is unreachable from" in " ".join(e.detail for e in cluster.world.evidence)


def test_gossip_reports_alone_do_not_evict() -> None:
    cluster = ring()
    report_unreachable(cluster, "c", "d")
    cluster.run(30.0)
    assert len(cluster.worlds) == 1


def test_missed_heartbeats_alone_do_not_evict() -> None:
    cluster = ring()
    lose_hosts(cluster, "c")
    cluster.run(30.0)
    assert len(cluster.worlds) == 1


def test_lost_agent_does_not_evict_its_workers() -> None:
    cluster = ring()
    cluster.nodes["c"] = False
    report_unreachable(cluster, "c")
    cluster.run(30.0)
    assert len(cluster.worlds) == 1


def test_disconnect_with_gossip_reports_does_not_evict_responsive_worker() -> None:
    cluster = ring()
    report_unreachable(cluster, "c")  # For example, a firewall blocks UDP to the node.
    cluster.disconnect(cluster.workers["c-0"].client_id)
    cluster.run(10.0)
    assert len(cluster.worlds) == 1


def test_reports_from_too_few_or_unhealthy_observers_are_ignored() -> None:
    few = ring()
    lose_hosts(few, "c")
    report_unreachable(few, "c", observers_of=1)
    isolated = ring()
    lose_hosts(isolated, "c")
    report_unreachable(isolated, "c")
    isolated.isolated = set(isolated.misses)
    for cluster in (few, isolated):
        cluster.run(20.0)
        assert len(cluster.worlds) == 1


def test_healthy_observers_suffice_when_unhealthy_ones_abstain() -> None:
    """In a mass failure, some survivors lose most of their subjects, consider themselves unhealthy
    and abstain.
    """
    cluster = ring()
    lose_hosts(cluster, "c")
    report_unreachable(cluster, "c", observers_of=3)
    cluster.isolated = set(WATCHED["c"][3:])
    assert cluster.until(lambda: "c-0" not in cluster.members, 10.0) < 1.2
    responsive = ring()
    report_unreachable(responsive, "c", observers_of=3)
    responsive.isolated = set(WATCHED["c"][3:])
    responsive.run(10.0)
    assert len(responsive.worlds) == 1


def test_gossip_reports_expire_unless_renewed() -> None:
    cluster = ring()
    report_unreachable(cluster, "c")
    cluster.run(1.0)
    cluster.misses = {}
    lose_hosts(cluster, "c")
    cluster.run(20.0)
    assert len(cluster.worlds) == 1


@pytest.mark.parametrize("together", [("b", "c"), ("b", "c", "d", "e")])
def test_hosts_lost_together_cause_one_change(together: tuple[str, ...]) -> None:
    cluster = ring()
    lose_hosts(cluster, *together)
    report_unreachable(cluster, *together)
    cluster.until(lambda: f"{together[0]}-0" not in cluster.members, 10.0)
    cluster.run(5.0)
    assert len(cluster.worlds) == 2
    assert cluster.members == [f"{n}-0" for n in NAMES if n not in together]


def test_eviction_waits_for_unstable_node() -> None:
    cluster = ring()
    lose_hosts(cluster, "b", "c")
    report_unreachable(cluster, "b")
    report_unreachable(cluster, "c", observers_of=2)
    cluster.run(1.0)
    assert len(cluster.worlds) == 1, "c is unstable"
    report_unreachable(cluster, "c")
    cluster.until(lambda: len(cluster.worlds) == 2, 5.0)
    assert cluster.world.removed == ("b-0", "c-0")


def test_wait_for_unstable_node_is_bounded() -> None:
    cluster = ring()
    lose_hosts(cluster, "b", "c")
    report_unreachable(cluster, "b")
    report_unreachable(cluster, "c", observers_of=2)
    cluster.until(lambda: len(cluster.worlds) == 2, 4.0)
    assert cluster.world.removed == ("b-0",)


def test_broker_outage_does_not_confirm_gossip_reports() -> None:
    cluster = ring()
    report_unreachable(cluster, "c")
    cluster.run(1.0)
    cluster.broker_down = True
    cluster.run(20.0)
    cluster.broker_down = False
    cluster.run(2.0)
    assert len(cluster.worlds) == 1


def test_restarted_service_reaches_same_verdict() -> None:
    cluster = ring()
    lose_hosts(cluster, "c")
    report_unreachable(cluster, "c")
    cluster.services[0].view = cluster.replay()
    cluster.until(lambda: "c-0" not in cluster.members, 10.0)
    assert len(cluster.worlds) == 2


@pytest.mark.parametrize("later", [0.0, 0.03, 0.06, 0.09])
def test_eviction_happens_when_due_and_not_at_next_tick(later: float) -> None:
    """Heartbeats count as missed after 0.85 s, and the service acts once the evidence has been
    stable for 0.1 s.
    """
    cluster = ring()
    cluster.run(later)
    lose_hosts(cluster, "c")
    report_unreachable(cluster, "c")
    cluster.run(0.1)  # The next tick applies the pending heartbeats.
    last = cluster.services[0].view.local.windows["c-0"].last
    cluster.until(lambda: "c-0" not in cluster.members, 5.0)
    assert 0.8 < cluster.now - last < 0.98

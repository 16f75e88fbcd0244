"""Tests that the membership service orders the ring by topology at startup, on joins and while
paused.
"""

from __future__ import annotations

import itertools

from reknit.events import AgentJoined, NodeHeartbeat
from support.membership.fake_cluster import FakeCluster


def join(
    cluster: FakeCluster, name: str, workers: int = 1, *, host: str = "", **labels: str
) -> None:
    cluster.nodes[name] = True
    cluster.publish(
        AgentJoined(
            node=name, run=cluster.run_id, host=host or name, pid=1, nproc=workers, labels=labels
        )
    )
    for i in range(workers):
        cluster.register(f"{name}-{i}", node=name)


def test_initial_ring_is_grouped_by_rack() -> None:
    cluster = FakeCluster(max_nodes=4)
    for name, rack in (("a", "r1"), ("b", "r2"), ("c", "r1"), ("d", "r2")):
        join(cluster, name, rack=rack)
    cluster.until(lambda: bool(cluster.worlds))
    assert cluster.members == ["a-0", "c-0", "b-0", "d-0"]


def test_initial_ring_places_nearby_nodes_together() -> None:
    cluster = FakeCluster(max_nodes=4)
    far = {"a": {"c": 0.2, "b": 30.0, "d": 30.0}, "b": {"d": 0.2, "c": 30.0}, "c": {"d": 30.0}}
    for name in "abc":
        join(cluster, name)
    for name, rtt in far.items():
        cluster.send_heartbeat(NodeHeartbeat(node=name, rtt=rtt))
    join(cluster, "d")
    cluster.until(lambda: bool(cluster.worlds))
    assert cluster.members == ["a-0", "c-0", "b-0", "d-0"]
    assert cluster.world.status == "running"


def test_rejoining_worker_is_placed_next_to_its_node_in_planned_change() -> None:
    cluster = FakeCluster(max_nodes=2, nproc_per_node=2)
    join(cluster, "a", 2, host="h1")
    join(cluster, "b", 2, host="h2")
    cluster.until(lambda: bool(cluster.worlds))
    assert cluster.members == ["a-0", "a-1", "b-0", "b-1"]
    cluster.exited("a-0")
    cluster.until(lambda: cluster.members == ["a-1", "b-0", "b-1"])
    cluster.register("a-0", incarnation=2, node="a")
    cluster.until(lambda: "a-0" in cluster.members)
    assert cluster.members == ["a-1", "a-0", "b-0", "b-1"]
    assert cluster.world.planned


def test_new_latency_measurements_do_not_change_paused_membership() -> None:
    cluster = FakeCluster(min_nodes=4, max_nodes=4, last_call=0.1)
    for name in "abc":
        join(cluster, name)
    cluster.until(lambda: bool(cluster.worlds), limit=200.0)
    assert cluster.world.status == "paused"
    for times in itertools.islice(itertools.cycle([(0.2, 30.0), (30.0, 0.2)]), 12):
        cluster.send_heartbeat(NodeHeartbeat(node="a", rtt={"b": times[0], "c": times[1]}))
        cluster.run(2.0)
    assert len(cluster.worlds) == 1
    assert cluster.members == ["a-0", "b-0", "c-0"]

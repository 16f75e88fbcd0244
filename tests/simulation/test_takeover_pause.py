"""Seeded orders in which the survivors of a ring reach the successor of their lost host."""

from __future__ import annotations

import functools
import random

import pytest

from support.membership.fake_cluster import FakeCluster
from support.membership.lost_log import register_again, start_empty_log


def play(seed: int, port: str) -> tuple[float, list[str]]:
    """Lose node a with its log. Return the seconds until its eviction, and the final members."""
    rng = random.Random(seed)
    cluster = FakeCluster(min_nodes=1, max_nodes=4)
    cluster.start_run("a-0", "b-0", "c-0", "d-0")
    cluster.run(rng.random())
    for worker in cluster.workers.values():
        worker.sends_heartbeats = cluster.nodes[worker.node] = False
    cluster.workers["a-0"].probe_result = port
    events = start_empty_log(cluster)

    def reconnect(node: str) -> None:
        cluster.workers[f"{node}-0"].sends_heartbeats = cluster.nodes[node] = True
        cluster.later(rng.uniform(0.1, 0.5), lambda: register_again(cluster, events, node))

    # Node b is the successor. Node d may take longer than a probe, or than any heartbeat timeout.
    for node, longest in {"b": 0.2, "c": 3.0, "d": 8.0}.items():
        cluster.later(rng.uniform(0.01, longest), functools.partial(reconnect, node))
    # All members close their links after a death, so a report can name a healthy worker.
    cluster.later(rng.uniform(0.2, 0.4), lambda: cluster.broken("b-0", "c-0"))
    seconds = cluster.until(lambda: "a-0" not in cluster.members)
    cluster.run(10.0)
    return seconds, sorted(cluster.members)


@pytest.mark.parametrize(("port", "limit"), [("refused", 0.3), ("silent", 2.0)])
def test_only_the_lost_member_is_evicted_without_a_wait_for_heartbeats(
    port: str, limit: float
) -> None:
    for seed in range(10):
        seconds, members = play(seed, port)
        assert seconds <= limit, seed
        assert members == ["b-0", "c-0", "d-0"], seed

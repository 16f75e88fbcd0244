"""Tests for alerts on nodes that send heartbeats but are unreachable from their gossip
neighbors.
"""

from __future__ import annotations

import math

from reknit.events import AgentJoined
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.observers import observers
from support.services.watched import MonitoredJob

NODES = ("w1", "w2", "w3", "w4", "w5", "w6")
WATCHED = observers(NODES, TRAIN)


def make_job() -> MonitoredJob:
    job = MonitoredJob(*(f"{node}-0" for node in NODES))
    for node in NODES:
        job.publish(
            AgentJoined(
                node=node, run="r1", host="127.0.0.1", pid=1, nproc=1, gossip_address="127.0.0.1:1"
            )
        )
    job.advance(5)
    return job


def unreachable_alerts(job: MonitoredJob) -> list[tuple[str, str, str]]:
    return [t for t in job.alert_log("warning") if t[0] == "link-errors"]


def test_alert_is_raised_while_enough_neighbors_cannot_reach_node() -> None:
    job = make_job()
    job.misses = dict.fromkeys(WATCHED["w3"], ("w3",))
    job.advance(4)
    assert unreachable_alerts(job) == []
    job.advance(4)
    assert unreachable_alerts(job) == [("link-errors", "w3", "raised")]
    assert "not evicted" in job.alert("link-errors").reason
    job.misses = {}
    job.advance(4)
    assert unreachable_alerts(job)[1:] == [("link-errors", "w3", "cleared")]


def test_single_neighbor_report_raises_no_alert() -> None:
    job = make_job()
    job.misses = {WATCHED["w3"][0]: ("w3",)}
    job.advance(20)
    assert unreachable_alerts(job) == []


def test_unreachable_observer_does_not_count_against_a_node_that_it_reaches() -> None:
    job = make_job()
    faulty, *healthy = WATCHED["w3"]
    threshold = math.ceil(TRAIN.unreachable_reports * len(WATCHED["w3"]) / TRAIN.rings)
    job.misses = dict.fromkeys(WATCHED[faulty], (faulty,))
    for node in healthy[: threshold - 1]:
        job.misses[node] = (*job.misses.get(node, ()), "w3")
    job.advance(8)
    assert unreachable_alerts(job) == [("link-errors", faulty, "raised")]


def test_alert_is_not_raised_when_node_also_misses_heartbeats() -> None:
    job = make_job()
    job.misses = dict.fromkeys(WATCHED["w3"], ("w3",))
    job.advance(30, silent=("w3", "w3-0"))
    assert unreachable_alerts(job) == []


def test_alert_is_raised_for_isolated_node() -> None:
    job = make_job()
    job.isolated = {"w2"}
    job.advance(8)
    assert unreachable_alerts(job) == [("link-errors", "w2", "raised")]

"""Tests that a move of the control plane costs one restart, and no wait for its previous node."""

from __future__ import annotations

import pytest

from reknit.events import AgentJoined, AgentLeft, Continuation, WorkerLeaving
from support.restart_cluster import Cluster


def take_over(survivors: str, previous_host: str, **spec: object) -> Cluster:
    """Continue an attempt of the nodes a, b and c in a new log, which some of them join."""
    old = Cluster("abc")
    continuation = Continuation(generation_base=1000)
    cluster = Cluster("", min_nodes=1, max_nodes=3, last_call=30, continuation=continuation, **spec)
    cluster.desk.state.previous_host = previous_host
    cluster.desk.publish(old.world)
    cluster.join(survivors)
    return cluster


def preempt(cluster: Cluster, node: str) -> None:
    """Let one of the nodes a, b and c leave, and the other two get ready."""
    member = next(member for member in cluster.world.members if member.node == node)
    cluster.desk.publish(WorkerLeaving(member.worker, member.incarnation, reason="SIGTERM"))
    cluster.wait(0.25)
    cluster.stop_others()
    cluster.desk.publish(AgentLeft(node=node))
    cluster.alive.remove(node)
    cluster.ready("abc".replace(node, ""))
    cluster.wait(1)


def test_restart_does_not_wait_for_the_previous_host() -> None:
    cluster = take_over("bc", previous_host="a")
    cluster.wait(1)
    assert cluster.layout == "bbcc"


def test_restart_waits_for_a_survivor_that_is_slow_to_reconnect() -> None:
    cluster = take_over("b", previous_host="a")
    cluster.wait(10)
    cluster.join("c")
    cluster.wait(1)
    assert (len(cluster.attempts), cluster.layout) == (2, "bbcc")


@pytest.mark.parametrize(("previous_host", "is_lost"), [("a", True), ("", False)])
def test_ranks_that_cannot_resume_do_not_wait_for_the_previous_host(
    previous_host: str, is_lost: bool
) -> None:
    cluster = take_over("", previous_host, known_to_resume=False, unresponsive_timeout=300)
    cluster.alive += "bc"
    cluster.wait(10)
    assert ("node a was lost" in cluster.world.reason) is is_lost


@pytest.mark.parametrize(("previous_host", "may_save"), [("a", False), ("spare", True)])
def test_ranks_get_a_grace_period_only_if_the_previous_host_was_not_their_peer(
    previous_host: str, may_save: bool
) -> None:
    cluster = take_over("", previous_host)
    cluster.desk.publish(
        AgentJoined(node="b", run="r", host="b", pid=1, nproc=2, is_reregistration=True)
    )
    cluster.alive.append("b")
    cluster.wait(1)
    assert (cluster.world.status, cluster.world.planned) == ("paused", may_save)


def test_restart_is_left_to_the_successor_when_the_host_leaves() -> None:
    cluster = Cluster("abc", min_nodes=1)
    cluster.desk.state.host = "a"
    preempt(cluster, "a")
    assert len(cluster.attempts) == 1
    cluster.wait(10)  # No node has taken over.
    assert cluster.layout == "bbcc"


def test_restart_is_immediate_when_another_node_leaves() -> None:
    cluster = Cluster("abc", min_nodes=1)
    cluster.desk.state.host = "a"
    preempt(cluster, "b")
    assert cluster.layout == "aacc"

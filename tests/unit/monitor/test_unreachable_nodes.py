"""Nodes that their neighbours miss while we hear them."""

from __future__ import annotations

from reknit.events import AgentJoined
from reknit.gossip.config import TRAIN
from reknit.gossip.observers import observers
from support.services.watched import Watched

NODES = ("w1", "w2", "w3", "w4", "w5", "w6")
WATCHED = observers(NODES, TRAIN)


def job() -> Watched:
    found = Watched(*(f"{node}-0" for node in NODES))
    for node in NODES:
        found.publish(AgentJoined(node=node, run="r1", host="127.0.0.1", pid=1, nproc=1, gossip="127.0.0.1:1"))
    found.beat(5)
    return found


def told(found: Watched) -> list[tuple[str, str, str]]:
    return [t for t in found.told("warning") if t[0] == "node-unreachable"]


def test_one_whom_enough_neighbours_miss_is_said_and_says_so_when_it_is_over() -> None:
    found = job()
    found.misses = dict.fromkeys(WATCHED["w3"], ("w3",))
    found.beat(4)
    assert told(found) == []
    found.beat(4)
    assert told(found) == [("node-unreachable", "w3", "raised")]
    assert "not evicted" in found.alert("node-unreachable").reason
    found.misses = {}
    found.beat(4)
    assert told(found)[1:] == [("node-unreachable", "w3", "cleared")]


def test_one_neighbour_alone_says_nothing() -> None:
    found = job()
    found.misses = {WATCHED["w3"][0]: ("w3",)}
    found.beat(20)
    assert told(found) == []


def test_a_node_that_is_not_heard_is_another_alert() -> None:
    found = job()
    found.misses = dict.fromkeys(WATCHED["w3"], ("w3",))
    found.beat(30, silent=("w3", "w3-0"))
    assert told(found) == []


def test_one_that_reaches_nobody_is_said() -> None:
    found = job()
    found.sick = {"w2"}
    found.beat(8)
    assert told(found) == [("node-unreachable", "w2", "raised")]

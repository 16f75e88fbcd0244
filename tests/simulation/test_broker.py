"""Tests that the simulated broker models compare-and-set, deduplication, catch-up and heartbeat
loss.
"""

from __future__ import annotations

import random

from reknit.events import AgentLeft, NodeHeartbeat, WorldChanged
from support.simulation.clock import Clock
from support.simulation.network import Network
from support.simulation.processes.broker import Broker, Entry
from support.simulation.processes.broker_connection import Link


class Harness:
    def __init__(self, loss: float = 0.0) -> None:
        self.clock = Clock()
        self.network = Network(random.Random(1))
        self.network.loss = loss
        self.broker = Broker(self.clock, self.network)
        self.received: list[Entry] = []
        self.heartbeats: list[object] = []
        self.disconnected: list[str] = []
        self.runs = True
        self.service = self.link(-2, "service", kinds=None)
        self.node = self.link(3, "node")

    def link(self, host: int, name: str, kinds: object = ()) -> Link:
        connection = Link(
            self.broker,
            random.Random(2),
            host=host,
            name=name,
            runs=lambda: host < 0 or self.runs,
            kinds=kinds,  # type: ignore[arg-type]
            on_entry=self.received.append,
            on_heartbeat=self.heartbeats.append if kinds is None else None,
            on_disconnect=lambda _client, name: self.disconnected.append(name),
        )
        connection.open()
        return connection

    def run(self, seconds: float) -> None:
        self.clock.run(self.clock.now + seconds)


def test_compare_and_set_accepts_only_one_of_two_competing_events() -> None:
    harness = Harness()
    harness.run(0.1)
    replies: list[str] = []
    for name in ("a", "b"):
        world = WorldChanged(generation=1, run="r", status="running", decided_by=name)
        harness.node.post(world, name, expect_last=0, done=replies.append)
    harness.run(0.1)
    assert replies == ["stored", "stale"]
    assert [e.event.decided_by for e in harness.broker.log] == ["a"]  # type: ignore[union-attr]


def test_resent_event_is_stored_once() -> None:
    harness = Harness()
    harness.run(0.1)
    for _ in range(3):
        harness.node.post(AgentLeft(node="x"), "same")
    harness.run(0.1)
    assert len(harness.broker.log) == 1


def test_events_survive_broker_outage_and_arrive_in_order() -> None:
    harness = Harness(loss=0.3)
    harness.run(1.0)
    for number in range(40):
        harness.clock.after(
            number * 0.1, harness.node.post, AgentLeft(node=f"n{number}"), f"n{number}"
        )
    harness.clock.after(1.0, harness.broker.fail)
    harness.clock.after(2.5, harness.broker.recover)
    harness.run(30.0)
    names = [f"n{number}" for number in range(40)]
    assert [e.event.node for e in harness.broker.log] == names  # type: ignore[union-attr]
    assert [e.event.node for e in harness.received] == names  # type: ignore[union-attr]


def test_heartbeats_are_delayed_by_partition_and_dropped_by_outage() -> None:
    harness = Harness()
    harness.run(0.1)
    harness.network.part([3])
    harness.node.send_heartbeat(NodeHeartbeat(node="x"))
    harness.run(0.5)
    assert harness.heartbeats == []
    harness.network.heal([3])
    harness.run(0.5)
    assert len(harness.heartbeats) == 1
    harness.broker.fail()
    harness.node.send_heartbeat(NodeHeartbeat(node="x"))
    harness.broker.recover()
    harness.run(2.0)
    assert len(harness.heartbeats) == 1


def test_heartbeats_stay_in_order_under_packet_loss() -> None:
    harness = Harness(loss=0.3)
    harness.run(3.0)
    harness.heartbeats.clear()
    for number in range(300):
        harness.clock.after(
            number * 0.001, harness.node.send_heartbeat, NodeHeartbeat(node="x", view=number)
        )
    harness.run(10.0)
    assert [heartbeat.view for heartbeat in harness.heartbeats] == list(range(300))  # type: ignore[attr-defined]


def test_process_exit_is_reported_immediately_and_host_loss_after_timeout() -> None:
    harness = Harness()
    harness.run(0.1)
    other = harness.link(4, "other")
    harness.run(0.1)
    other.end(reset=True)
    harness.run(0.02)
    assert harness.disconnected == ["other"]
    harness.runs = False
    harness.run(1.9)
    assert harness.disconnected == ["other"]
    harness.run(1.3)
    assert harness.disconnected == ["other", "node"]


def test_events_are_buffered_while_process_is_stopped() -> None:
    harness = Harness()
    reader = harness.link(5, "reader", kinds=("node.left",))
    harness.run(0.1)
    harness.received.clear()
    harness.runs = False
    harness.broker.append(AgentLeft(node="x"), "x", None)
    harness.run(0.5)
    assert len(harness.received) == 1  # Only the service has received the event.
    harness.runs = True
    reader.resume()
    assert len(harness.received) == 2


def test_network_applies_configured_loss_partitions_and_duplication() -> None:
    network = Network(random.Random(5))
    network.loss = 0.2
    arrived = sum(len(network.datagram(1, 2)) for _ in range(20_000))
    assert 0.78 < arrived / 20_000 < 0.82
    delays = [network.segment(1, 2) for _ in range(20_000)]
    assert 0.18 < sum(d > 0.1 for d in delays) / 20_000 < 0.22
    network.part([2])
    assert network.datagram(1, 2) == ()
    assert not network.is_open(2, 1)
    network.heal([2])
    wall = network.block([1], [2])
    assert network.datagram(1, 2) == ()
    assert network.loss_between(2, 1) == 0.2
    network.unblock(wall)
    network.loss, network.duplication = 0.0, 1.0
    assert len(network.datagram(1, 2)) == 2

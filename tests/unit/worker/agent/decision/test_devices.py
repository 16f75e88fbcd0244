"""Tests for the device indexes that the agent leases to its workers."""

from __future__ import annotations

from reknit.events import DrainRequested
from reknit.worker.agent.decision.actions import Fork
from support.worker.nodes import Node


def leases(node: Node) -> list[tuple[str, int]]:
    return [(fork.worker, fork.device) for fork in node.all(Fork)]


def replacing_second_of_three() -> Node:
    node = Node(3).train()
    node.receive(DrainRequested(target="w0-1", replace=True))
    node.fork()
    return node


def test_workers_lease_consecutive_devices() -> None:
    assert leases(Node(3)) == [("w0-0", 0), ("w0-1", 1), ("w0-2", 2)]


def test_replacement_leases_freed_device() -> None:
    node = Node(3).train()
    node.exit(1)
    assert leases(node)[3:] == [("w0-1", 1)]


def test_device_stays_leased_until_its_process_exits() -> None:
    node = Node(2).train()
    node.receive(DrainRequested(target="w0-0"))
    node.exit(1)
    assert leases(node)[2:] == [("w0-1", 1)]
    node.fork()
    node.exit(0, 0)
    node.exit(1)
    node.tick(60)
    assert leases(node)[3:] == [("w0-1", 0)]


def test_successor_shares_device_of_running_predecessor() -> None:
    node = replacing_second_of_three()
    node.exit(3)
    assert leases(node)[3:] == [("w0-3", 1), ("w0-3", 1)], (
        "a restarted successor shares the device too"
    )


def test_successor_keeps_device_when_predecessor_has_left() -> None:
    node = replacing_second_of_three()
    node.register(3)
    node.world(0, 1, 2, 3)
    node.exit(1, 0)
    node.world(0, 2, 3)
    node.targets(w0=4)
    assert leases(node)[3:] == [("w0-3", 1), ("w0-1", 3)]

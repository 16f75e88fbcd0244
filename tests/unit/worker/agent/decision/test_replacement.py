"""Tests that a worker being replaced keeps running until its replacement is a member."""

from __future__ import annotations

from reknit.events import DrainRequested
from reknit.worker.agent.decision.actions import End, Fork, PrintMessage, RequestExit
from support.worker.nodes import Node

REQUEST = DrainRequested(target="w0-0", reason="it leaks", replace=True)


def replaced(nproc: int = 1) -> Node:
    node = Node(nproc).train()
    node.receive(REQUEST)
    node.fork()
    return node


def test_old_worker_exits_after_replacement_is_admitted() -> None:
    node = replaced()
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1"]
    node.register(1)
    node.tick(60)
    assert not node.all(RequestExit), "there is no timeout for the replacement"
    node.world(0, 1)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-0"]
    node.exit(0, 0)
    node.world(1)
    node.tick()
    assert [p.phase for p in node.state.records] == ["empty", "alive"]
    assert len(node.all(Fork)) == 2


def test_second_replacement_reuses_original_name() -> None:
    node = replaced()
    node.register(1)
    node.world(0, 1)
    node.exit(0, 0)
    node.world(1)
    node.receive(DrainRequested(target="w0-1", replace=True))
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1", "w0-0"]


def test_worker_that_dies_while_being_replaced_is_not_restarted() -> None:
    node = replaced(2)
    node.exit(0, -9, out_of_memory=True)
    node.tick(60)
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1", "w0-2"]
    assert not node.all(End)


def test_old_worker_is_kept_when_replacement_fails() -> None:
    node = replaced()
    node.exit(1, 1)  # The script fails before joining, so a retry would fail too.
    node.tick()
    assert node.record(0).phase == "alive"
    assert "keeping w0-0" in node.last(PrintMessage).text
    assert not node.all(RequestExit)
    node.receive(REQUEST)
    assert [f.worker for f in node.all(Fork)][2:] == ["w0-1"], (
        "the replacement can be requested again"
    )


def test_duplicate_request_starts_one_replacement() -> None:
    node = replaced()
    node.receive(REQUEST)
    node.tick()
    assert len(node.all(Fork)) == 2


def test_scaling_during_replacement_reaches_target() -> None:
    node = replaced()
    node.targets(w0=2)
    node.fork()
    for i in (1, 2):
        node.register(i)
    node.world(0, 1, 2)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-0"]


def test_replacement_waits_until_its_name_is_free() -> None:
    node = Node(2).train()
    node.receive(DrainRequested(target="w0-1"))
    node.receive(REQUEST)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-1"], (
        "w0-1 is still a member but is draining"
    )
    node.exit(1, 0)
    node.world(0)
    node.tick(60)
    node.fork()
    node.register(1)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-1"]
    node.world(0, 1)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-1", "w0-0"]


def test_scale_down_removes_worker_together_with_its_replacement() -> None:
    node = replaced(2)
    node.targets(w0=1)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-0", "w0-2"]
    node.exit(2, 0)
    node.exit(0, 0)
    assert [record.worker for record in node.state.wanted_records] == ["w0-1"]


def test_scale_down_removes_a_chain_of_replacements() -> None:
    node = replaced(2)
    node.receive(DrainRequested(target="w0-2", replace=True))
    node.fork()
    node.targets(w0=1)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-0", "w0-2", "w0-3"]

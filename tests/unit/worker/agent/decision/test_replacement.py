"""A worker that is replaced stays until its successor is in the world."""

from __future__ import annotations

from reknit.events import DrainAsked
from reknit.worker.agent.decision.state import AskToLeave, End, Fork, Say
from support.worker.nodes import Node

ASKED = DrainAsked(target="w0-0", reason="it leaks", replace=True)


def replaced(nproc: int = 1) -> Node:
    node = Node(nproc).train()
    node.hear(ASKED)
    node.fork()
    return node


def test_the_successor_is_in_the_world_before_the_old_one_leaves() -> None:
    node = replaced()
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1"]
    node.register(1)
    node.tick(60)
    assert not node.all(AskToLeave), "as long as it takes"
    node.world(0, 1)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-0"]
    node.exit(0, 0)
    node.world(1)
    node.tick()
    assert [p.phase for p in node.state.places] == ["empty", "alive"]
    assert len(node.all(Fork)) == 2


def test_it_may_be_replaced_again_and_has_its_old_name_then() -> None:
    node = replaced()
    node.register(1)
    node.world(0, 1)
    node.exit(0, 0)
    node.world(1)
    node.hear(DrainAsked(target="w0-1", replace=True))
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1", "w0-0"]


def test_one_that_dies_before_that_is_not_started_again_too() -> None:
    node = replaced(2)
    node.exit(0, -9, out_of_memory=True)
    node.tick(60)
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1", "w0-2"]
    assert not node.all(End)


def test_a_successor_that_cannot_come_leaves_all_as_it_was() -> None:
    node = replaced()
    node.exit(1, 1)  # its script fails before it joins, and would again
    node.tick()
    assert node.place(0).phase == "alive"
    assert "w0-0 stays" in node.last(Say).text
    assert not node.all(AskToLeave)
    node.hear(ASKED)
    assert [f.worker for f in node.all(Fork)][2:] == ["w0-1"], "it may be tried again"


def test_asked_twice_it_is_replaced_once() -> None:
    node = replaced()
    node.hear(ASKED)
    node.tick()
    assert len(node.all(Fork)) == 2


def test_who_scales_meanwhile_gets_the_number_asked_for() -> None:
    node = replaced()
    node.targets(w0=2)
    node.fork()
    for i in (1, 2):
        node.register(i)
    node.world(0, 1, 2)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-0"]


def test_a_successor_whose_name_is_not_free_yet_is_waited_for() -> None:
    node = Node(2).train()
    node.hear(DrainAsked(target="w0-1"))
    node.hear(ASKED)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-1"], "it is in the world still, but leaves"
    node.exit(1, 0)
    node.world(0)
    node.tick(60)
    node.fork()
    node.register(1)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-1"]
    node.world(0, 1)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-1", "w0-0"]

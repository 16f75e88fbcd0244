"""Tests that a quarantined node does not start workers that would not be admitted."""

from __future__ import annotations

import pytest

from reknit.events import NodeQuarantined
from reknit.worker.agent.decision.actions import Fork, PrintMessage
from support.worker.nodes import Node

AHEAD = 1.7e9


def quarantine(
    node: Node, seconds: float = 60.0, cause: str = "failing", *, of: str = "w0", run: str = "run"
) -> None:
    until = node.now + AHEAD + seconds
    event = NodeQuarantined(
        node=of, run=run, cause=cause, until=until, seconds=seconds, reason="3 failed"
    )  # type: ignore[arg-type]
    node.receive(event, broker_clock_offset=AHEAD)


def forked(node: Node) -> list[str]:
    return [fork.worker for fork in node.all(Fork)]


def test_quarantine_delays_restarts_and_keeps_running_workers() -> None:
    node = Node().train()
    quarantine(node)
    node.did.clear()
    node.exit(1, 1)
    node.tick(59.0)
    assert forked(node) == []
    assert [record.phase for record in node.state.records] == ["alive", "waiting"]
    node.tick(1.0)
    assert forked(node) == ["w0-1"]
    assert any("no longer quarantined" in report.text for report in node.all(PrintMessage))
    node.fork()
    node.exit(1, 1)
    node.tick(1.0)
    assert forked(node) == ["w0-1", "w0-1"], "restarts must work normally again"


def test_quarantine_is_ignored_while_run_is_paused() -> None:
    node = Node().train()
    quarantine(node)
    node.did.clear()
    node.exit(1, 1)
    assert forked(node) == []
    node.world(0, status="paused")
    assert forked(node) == ["w0-1"], "a paused run may need the worker"


def test_restarted_agent_honors_existing_quarantine() -> None:
    node = Node(begin=False)
    node.world(status="running")
    quarantine(node, 30.0)
    node.joined()
    assert forked(node) == []
    node.tick(30.5)
    assert forked(node) == ["w0-0", "w0-1"]


@pytest.mark.parametrize(
    "other",
    [{"cause": "flapping"}, {"of": "w1"}, {"run": "another"}, {"seconds": -1.0}],
    ids=lambda o: next(iter(o)),
)
def test_inapplicable_quarantine_does_not_delay_restart(other: dict[str, object]) -> None:
    node = Node().train()
    quarantine(node, **other)  # type: ignore[arg-type]
    node.did.clear()
    node.exit(1, 1)
    assert forked(node) == ["w0-1"]


def test_quarantine_is_limited_to_its_duration_when_broker_clock_is_set_back() -> None:
    node = Node().train()
    event = NodeQuarantined(
        node="w0", run="run", cause="failing", until=AHEAD + 9999.0, seconds=60.0
    )
    node.receive(event, broker_clock_offset=AHEAD)
    node.did.clear()
    node.exit(1, 1)
    node.tick(60.5)
    assert forked(node) == ["w0-1"]

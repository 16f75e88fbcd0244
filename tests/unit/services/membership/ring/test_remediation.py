"""Tests for how the membership service acts on the monitor's failure predictions."""

from __future__ import annotations

from typing import Any

import pytest

from reknit.events import Alert, DrainRequested
from support.membership.fake_cluster import FakeCluster


def memory_alert(worker: str, state: str = "raised", **more: Any) -> Alert:
    fields: dict[str, Any] = {"remedy": "replace", "target": worker, "number": 1} | more
    return Alert(
        alert="memory-low",
        subject=worker,
        state=state,
        severity="warning",
        reason="it grows",
        **fields,
    )


def node_alert(node: str, number: int = 1) -> Alert:
    return memory_alert(node, remedy="drain", target=node, number=number)


def drains(cluster: FakeCluster) -> list[tuple[str, bool]]:
    return [(e.target, e.replace) for _, e, _ in cluster.log if isinstance(e, DrainRequested)]


def job(*workers: str, services: int = 1, **spec: Any) -> FakeCluster:
    cluster = FakeCluster(services, **({"predict_failures": "act"} | spec))
    cluster.start_run(*workers)
    cluster.run(10.0)
    return cluster


def test_worker_is_replaced_once_with_alert_as_reason() -> None:
    cluster = job("a-0", "b-0")
    cluster.publish(memory_alert("a-0"))
    cluster.run(1.0)
    assert drains(cluster) == [("a-0", True)]
    request = next(e for _, e, _ in cluster.log if isinstance(e, DrainRequested))
    assert (request.reason, request.alert) == ("it grows", "memory-low/a-0/1")
    cluster.run(400.0)
    assert drains(cluster) == [("a-0", True)]


@pytest.mark.parametrize("spec", [{"predict_failures": "suggest"}])
def test_no_action_unless_mode_is_act(spec: dict[str, Any]) -> None:
    cluster = job("a-0", "b-0", **spec)
    cluster.publish(memory_alert("a-0"))
    cluster.run(10.0)
    assert drains(cluster) == []


def test_only_one_remediation_runs_at_a_time() -> None:
    cluster = job("a-0", "b-0", "c-0")
    cluster.publish(memory_alert("a-0"))
    cluster.publish(memory_alert("b-0"))
    cluster.run(20.0)
    assert drains(cluster) == [("a-0", True)]
    cluster.register("a-1", node="a")
    cluster.run(3.0)
    assert "a-1" in cluster.members
    assert drains(cluster) == [("a-0", True)], "the replaced worker has not left yet"
    cluster.idle("a-0")
    cluster.run(10.0)
    assert drains(cluster) == [("a-0", True), ("b-0", True)]


def test_drain_never_goes_below_minimum_nodes() -> None:
    cluster = job("a-0", "b-0", min_nodes=2)
    cluster.publish(node_alert("a"))
    cluster.run(30.0)
    assert drains(cluster) == []
    cluster.register("c-0")
    cluster.run(10.0)
    assert drains(cluster) == [("a", False)]
    for worker in ("a-0",):
        cluster.idle(worker)
    cluster.publish(node_alert("b", number=2))
    cluster.run(30.0)
    assert drains(cluster) == [("a", False)], "draining b would leave too few nodes"


def test_cleared_alert_cancels_pending_remediation() -> None:
    cluster = job("a-0", "b-0", min_nodes=2)
    cluster.publish(node_alert("a"))
    cluster.run(3.0)
    cluster.publish(memory_alert("a", "cleared", remedy="drain"))
    cluster.register("c-0")
    cluster.run(10.0)
    assert drains(cluster) == []


def test_remediation_waits_while_worker_is_restarting() -> None:
    cluster = job("a-0", "b-0", "c-0")
    cluster.kill("b-0")
    cluster.publish(memory_alert("a-0"))
    cluster.start("b-0", incarnation=2)
    cluster.run(3.0)
    assert drains(cluster) == []
    cluster.register("b-0", incarnation=3)
    cluster.run(10.0)
    assert drains(cluster) == [("a-0", True)]


def test_two_services_start_one_remediation() -> None:
    cluster = job("a-0", "b-0", "c-0", services=2)
    cluster.lag = 0.05
    for worker in ("a-0", "b-0", "c-0"):
        cluster.publish(memory_alert(worker))
    cluster.run(30.0)
    assert len(drains(cluster)) == 1


def test_restarted_service_does_not_repeat_remediation() -> None:
    cluster = job("a-0", "b-0")
    cluster.publish(memory_alert("a-0"))
    cluster.run(1.0)
    fresh = cluster.replay()
    assert fresh.log_state.remediations == {}
    assert fresh.log_state.replacing == {"a-0": 1}

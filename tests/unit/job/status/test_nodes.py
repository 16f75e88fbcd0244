"""Tests for the per-node information shown by `reknit status --nodes`."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from reknit.cli import status as status_command
from reknit.cli.status import node_row
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Event,
    JobFinished,
    JobSubmitted,
    NodeHeartbeat,
    NodeQuarantined,
    RankError,
    WorkerExited,
    WorkerFinished,
    WorkerLeaving,
    WorkerStarted,
)
from reknit.job.status.liveness import Liveness
from reknit.job.status.model import Status
from reknit.job.status.reporting import describe_nodes, report
from support.services.history import member, registered, world
from support.services.watched import TERMS
from support.status import after_event, after_heartbeat


def agent_joined(node: str, run: str = "r1") -> AgentJoined:
    return AgentJoined(node=node, run=run, host=f"host-{node}", pid=1, nproc=1)


def exited(
    node: str, code: int = -9, *, expected: bool = False, incarnation: int = 1
) -> WorkerExited:
    return WorkerExited(
        worker=f"{node}-0", incarnation=incarnation, node=node, pid=1, code=code, expected=expected
    )


def started(node: str, incarnation: int = 1) -> WorkerStarted:
    return WorkerStarted(worker=f"{node}-0", incarnation=incarnation, node=node, pid=1)


def quarantined(node: str, cause: str, until: float) -> NodeQuarantined:
    return NodeQuarantined(node=node, run="r1", cause=cause, until=until, reason=f"node is {cause}")  # type: ignore[arg-type]


def status_after(*events: Event) -> Status:
    status = Status("j")
    for at, event in enumerate(events):
        status.apply(event, now=float(at), wall=1000.0 + at, seq=at + 1)
    return status


def with_heartbeats(status: Status, *names: str, now: float = 10.0) -> Status:
    for name in names:
        status.apply_heartbeat(NodeHeartbeat(node=name), now)
    return status


def test_report_lists_only_the_nodes_with_the_latest_snapshot() -> None:
    submitted = JobSubmitted(run="r1", script="t.py")
    status = status_after(submitted, agent_joined("a"), agent_joined("b"))
    status.apply_heartbeat(NodeHeartbeat(node="a", copied=4), 10.0)
    status.apply_heartbeat(NodeHeartbeat(node="b", copied=5), 10.0)
    snapshot = report(status).checkpoint.memory
    assert (snapshot.step, snapshot.nodes) == (5, ["b"])


def test_node_counts_rejoins_and_worker_restarts() -> None:
    status = status_after(
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        agent_joined("b"),
        started("a"),
        exited("a"),
        exited("a"),  # Duplicate event.
        started("a", 2),
        exited("a", 1, incarnation=2),
        agent_joined("a"),
        agent_joined("a"),
    )
    a, b = describe_nodes(status)
    assert (a.node, a.host, a.state, a.flaps, a.restarts) == (
        "a",
        "host-a",
        "up",
        2,
        2,
    )
    assert (b.flaps, b.restarts, b.seen) == (0, 0, 1002.0)
    assert a.seen == 1009.0
    assert [(n.node, n.flaps, n.restarts) for n in report(status).nodes] == [
        ("a", 2, 2),
        ("b", 0, 0),
    ]


def states(status: Status, now: float | None = None) -> dict[str, str]:
    return {w.worker: w.state for w in report(status, now).workers}


def test_waiting_worker_is_dead_when_its_node_is_lost() -> None:
    """The waiting worker was never a member, so no membership change reports its loss."""
    run = [
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        agent_joined("b"),
        started("a"),
        started("b"),
    ]
    run += [world(1, member("a-0"), added=("a-0",)), registered("b-0", TERMS)]
    assert states(status_after(*run)) == {"a-0": "active", "b-0": "ready"}
    left = status_after(
        *run, AgentLeft(node="b", reason="killed", lost_join_seq=3, is_from_subreaper=True)
    )
    assert states(left) == {"a-0": "active", "b-0": "dead"}
    again = AgentJoined(node="b", run="r1", host="host-b", pid=2, nproc=1)
    assert states(status_after(*run, again)) == {"a-0": "active", "b-0": "dead"}, (
        "a new agent implies that the previous agent died"
    )
    once_more = AgentJoined(
        node="b", run="r1", host="host-b", pid=1, nproc=1, is_reregistration=True
    )
    assert states(status_after(*run, once_more)) == {"a-0": "active", "b-0": "ready"}, (
        "the same agent only reconnected"
    )


def test_waiting_worker_is_unresponsive_when_its_node_misses_heartbeats() -> None:
    run = [
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        agent_joined("b"),
        started("a"),
        started("b"),
    ]
    status = status_after(*run, world(1, member("a-0"), added=("a-0",)), registered("b-0", TERMS))
    assert states(status, 10.0)["b-0"] == "ready", (
        "a worker must not be flagged when no heartbeats arrive at all"
    )
    assert states(with_heartbeats(status, "a"), 10.0) == {"a-0": "active", "b-0": "unresponsive"}
    assert states(with_heartbeats(status, "a", "b"), 10.0)["b-0"] == "ready"
    assert (
        states(with_heartbeats(with_heartbeats(status, "b"), "a", now=14.0), 14.0)["b-0"]
        == "unresponsive"
    )


def test_expected_exits_do_not_count_as_restarts() -> None:
    for before, end in (
        ([started("a")], exited("a", expected=True)),
        ([started("a")], exited("a", code=0)),
        ([started("a"), WorkerLeaving(worker="a-0", incarnation=1)], exited("a", code=0)),
        (
            [started("a"), WorkerFinished(worker="a-0", incarnation=1, generation=1, step=9)],
            exited("a", code=0),
        ),
    ):
        status = status_after(
            JobSubmitted(run="r1", script="t.py"), agent_joined("a"), *before, end
        )
        assert describe_nodes(status)[0].restarts == 0, before


def test_rank_that_has_raised_is_dead_although_it_was_then_stopped() -> None:
    error = RankError(summary="ValueError: x", traceback="", origin="t.py:1")
    stopped = exited("a", code=-15, expected=True)
    before = JobSubmitted(run="r1", script="t.py"), agent_joined("a"), started("a")
    assert states(status_after(*before, stopped), 0.0)["a-0"] == "finished"
    assert states(status_after(*before, replace(stopped, error=error)), 0.0)["a-0"] == "dead"


def test_quarantine_expires_by_the_broker_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    status = status_after(
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        quarantined("a", "flapping", 2000.0),
    )
    reader = SimpleNamespace(bus=SimpleNamespace(clock_offset=1980.0))

    async def build_status(_reader: object) -> tuple[Status, Liveness]:
        return with_heartbeats(status, "a", now=10.0), Liveness("running")

    local_clock = SimpleNamespace(monotonic=lambda: 10.0, time=lambda: 5000.0)
    monkeypatch.setattr(status_command, "time", local_clock)
    monkeypatch.setattr(status_command, "build_status", build_status)
    (node,), now = asyncio.run(status_command._read_live_nodes(reader))  # type: ignore[arg-type]
    assert (node.state, now) == ("quarantined", 1990.0)


def test_quarantine_shows_reason_and_expiry() -> None:
    status = status_after(
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        quarantined("a", "flapping", 2000.0),
    )
    (a,) = describe_nodes(status, wall=1990.0)
    assert (a.state, a.quarantined_until, a.reason) == (
        "quarantined",
        2000.0,
        "node is flapping",
    )
    assert node_row(a, 1990.0)["state"] == "quarantined"
    assert "(10 s)" in str(node_row(a, 1990.0)["quarantined until"])
    status.apply(quarantined("a", "failing", 3000.0), 9.0, 1009.0)
    (a,) = describe_nodes(status, wall=1990.0)
    assert (a.state, a.quarantined_until, a.reason) == (
        "quarantined",
        3000.0,
        "node is failing",
    )
    (a,) = describe_nodes(status, wall=3000.0)
    assert (a.state, a.reason, node_row(a, 3000.0)["quarantined until"]) == ("up", "", "")
    assert describe_nodes(status)[0].state == "up", (
        "quarantine must not be shown without a current time"
    )


def test_departed_node_shows_reason_and_worker_count() -> None:
    status = status_after(
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        agent_joined("b"),
        started("a"),
        started("b"),
        world(1, member("a-0"), added=("a-0",)),
        AgentLeft(node="b", reason="drained: rack 3"),
    )
    by = {n.node: n for n in describe_nodes(status, 10.0, 10.0)}
    assert (by["b"].state, by["b"].reason, by["b"].up) == (
        "gone",
        "drained: rack 3",
        False,
    )
    assert (by["a"].workers, by["b"].workers) == (1, 0)
    assert by["b"].gone_at == 1006.0
    assert str(node_row(by["b"], 10.0)["state"]).startswith("gone since ")
    status = with_heartbeats(after_event(status, agent_joined("b"), 9.0, 1009.0, 9), "b")
    by = {n.node: n for n in describe_nodes(status, 10.0, 10.0)}
    assert (by["b"].state, by["b"].reason, by["b"].flaps, by["b"].gone_at) == (
        "up",
        "",
        1,
        0.0,
    )


def test_node_without_heartbeats_is_not_up() -> None:
    status = with_heartbeats(
        status_after(
            JobSubmitted(run="r1", script="t.py"),
            agent_joined("a"),
            agent_joined("b"),
            quarantined("b", "failing", 2000.0),
        ),
        "b",
    )
    a, b = describe_nodes(status, 11.0, 1500.0)
    assert (a.state, b.state) == ("unresponsive", "quarantined")
    assert "no heartbeat from its agent" in a.reason
    a, b = describe_nodes(status, 14.0, 1500.0)
    assert (b.state, b.silent) == ("unresponsive", 4.0)
    assert "until" not in str(node_row(b, 1500.0)["state"]), "the expiry belongs in its own column"
    assert node_row(b, 1500.0)["quarantined until"]
    status = with_heartbeats(status, "a", "b", now=15.0)
    assert [n.state for n in describe_nodes(status, 15.0, 1500.0)] == ["up", "quarantined"]


def test_node_is_gone_when_job_is_not_live() -> None:
    status = status_after(JobSubmitted(run="r1", script="t.py"), agent_joined("a"))
    (a,) = describe_nodes(status, 99.0, live=False)
    assert (a.state, a.gone_at) == ("gone", 1001.0)
    assert "did not report leaving" in a.reason
    status.apply(JobFinished(run="r1", outcome="completed"), 3.0, 1003.0, 3)
    (a,) = describe_nodes(status, 99.0, live=False)
    assert (a.state, a.reason) == ("gone", "the run has finished")


def test_late_events_about_previous_agent_are_ignored() -> None:
    # The second agent joins at sequence number 3.
    initial = status_after(
        JobSubmitted(run="r1", script="t.py"), agent_joined("a"), agent_joined("a")
    )
    for late in (AgentLeft(node="a", lost_join_seq=2), AgentLeft(node="a", own_join_seq=2)):
        assert describe_nodes(after_event(initial, late, 4.0, 1004.0, 4))[0].state == "up", late
    for end in (
        AgentLeft(node="a", lost_join_seq=3, reason="lost"),
        AgentLeft(node="a", own_join_seq=3),
        AgentLeft(node="a"),
    ):
        (a,) = describe_nodes(after_event(initial, end, 4.0, 1004.0, 4))
        assert (a.state, a.gone_at) == ("gone", 1004.0)
        assert a.seen == (1002.0 if end.lost_join_seq else 1004.0), (
            "an event from another publisher must not update the last-seen time"
        )
    working = after_event(initial, started("a"), 4.0, 1004.0, 4)
    end = AgentLeft(node="a", lost_join_seq=3)
    assert describe_nodes(after_event(working, end, 5.0, 1005.0, 5))[0].state == "up", (
        "a running worker shows that the node is back"
    )


def test_lost_node_with_starting_worker_is_gone_until_the_worker_registers() -> None:
    run = [JobSubmitted(run="r1", script="t.py"), agent_joined("a"), started("a")]
    run += [AgentLeft(node="a", lost_join_seq=2, lost=True)]
    lost = status_after(*run)
    assert (describe_nodes(lost)[0].state, lost.workers["a-0"].state) == ("gone", "dead")
    registration = msgspec.structs.replace(registered("a-0", TERMS), node="a")
    found = status_after(*run, registration)
    assert (describe_nodes(found)[0].state, found.workers["a-0"].state) == ("up", "ready")


def test_last_heartbeat_age_is_shown() -> None:
    status = after_heartbeat(
        status_after(JobSubmitted(run="r1", script="t.py"), agent_joined("a")),
        NodeHeartbeat(node="a", load=1.5),
        7.0,
    )
    (a,) = describe_nodes(status, 9.0)
    assert (a.silent, a.load) == (2.0, 1.5)
    assert node_row(a, 0.0)["seen"] == "2.0 s ago"
    (a,) = describe_nodes(
        status_after(JobSubmitted(run="r1", script="t.py"), agent_joined("a")), 9.0
    )
    at = time.strftime("%T", time.localtime(1001.0))
    assert (a.state, a.silent, node_row(a, 0.0)["seen"]) == (
        "unresponsive",
        None,
        f"last event {at}",
    ), "an event must not count as a heartbeat"
    (a,) = describe_nodes(
        status_after(JobSubmitted(run="r1", script="t.py"), agent_joined("a")), 9.0, live=False
    )
    assert node_row(a, 0.0)["state"] == "gone", "the time of departure is unknown"


def test_new_run_resets_node_counters() -> None:
    status = status_after(
        JobSubmitted(run="r1", script="t.py"),
        agent_joined("a"),
        agent_joined("a"),
        quarantined("a", "flapping", 9e9),
    )
    status = Status("j", nodes=status.nodes)
    status.apply(JobSubmitted(run="r2", script="t.py"), 5.0, 1005.0)
    (a,) = describe_nodes(status, wall=0.0)
    assert (a.flaps, a.state) == (0, "up")

"""Tests for the agent's reducer when workers are drained, stopped, signaled or scaled."""

import signal

import pytest

from reknit.events import (
    AgentLeft,
    DrainRequested,
    JobFinished,
    JobScaled,
    JobStopRequested,
    JobSubmitted,
    WorkerExited,
    WorkerFailed,
)
from reknit.worker.agent.decision.actions import End, Fork, Kill, PrintMessage, RequestExit
from reknit.worker.agent.decision.inputs import Signaled
from support.worker.nodes import JOINED, Node


def test_node_drain_kills_workers_after_grace_period() -> None:
    node = Node(2).train()
    node.receive(DrainRequested(target="w0", reason="maintenance"))
    assert [a.worker for a in node.all(RequestExit)] == ["w0-0", "w0-1"]
    node.exit(0, 0)
    node.tick(4.9)
    assert not node.all(Kill)
    node.tick(0.2)
    assert [k.worker for k in node.all(Kill)] == ["w0-1"]
    node.exit(1, -9)
    assert [e.expected for e in node.all(WorkerExited)] == [True, True]
    assert node.last(AgentLeft).reason == "drained: maintenance"
    assert all(e.asked_to_leave for e in node.all(WorkerExited))
    assert not node.last(AgentLeft).gave_up
    assert node.last(End) == End(0)


def test_drained_worker_is_not_replaced_until_target_increases() -> None:
    node = Node(2).train()
    node.receive(DrainRequested(target="w0-0"))
    node.exit(0, 0)
    node.targets(w0=2)  # The target is unchanged.
    node.tick()
    assert node.record(0).phase == "empty"
    assert len(node.all(Fork)) == 2
    node.targets(w0=3)
    assert [f.worker for f in node.all(Fork)[2:]] == ["w0-0", "w0-2"]


def test_scaling_to_same_size_replaces_drained_worker() -> None:
    node = Node(1).train()
    node.receive(DrainRequested(target="w0-0"))
    node.exit(0, 0)
    assert len(node.all(Fork)) == 1
    node.receive(JobScaled(workers=1))
    assert len(node.all(Fork)) == 1, "this node's target is not known yet"
    node.targets(w0=1)
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-0"]


def test_stale_and_foreign_drains_are_ignored() -> None:
    node = Node(2, begin=False)
    node.receive(DrainRequested(target="w0"), seq=JOINED - 1)
    node.joined()
    node.receive(DrainRequested(target="w1"))
    node.receive(DrainRequested(target="w1-0"))
    assert node.state.phase == "running"


def test_agent_exits_when_run_was_stopped_before_it_joined() -> None:
    node = Node(2, begin=False)
    node.receive(JobStopRequested(), seq=1)  # This request belongs to an earlier run.
    node.receive(JobSubmitted(run="run", script="s"), seq=2)
    assert node.state.phase == "starting"
    node.receive(JobStopRequested(reason="enough"), seq=3)
    assert node.last(End) == End(0)
    assert not node.all(Fork)


@pytest.mark.parametrize(("outcome", "code"), [("completed", 0), ("stopped", 0), ("failed", 1)])
def test_agent_exits_when_run_finished_before_it_joined(outcome: str, code: int) -> None:
    node = Node(2, begin=False)
    node.receive(JobFinished(run="other", outcome="failed"), seq=1)
    node.receive(JobFinished(run="run", outcome=outcome), seq=3)  # type: ignore[arg-type]
    assert node.last(End).code == code
    assert not node.all(Fork)


def test_immediate_stop_kills_workers() -> None:
    node = Node(2).train()
    node.receive(JobStopRequested(at_once=True))
    assert [k.worker for k in node.all(Kill)] == ["w0-0", "w0-1"]
    node.exit(0)
    node.exit(1)
    assert node.last(End) == End(0)


def test_first_signal_drains_and_second_kills() -> None:
    node = Node(2).train()
    node.feed(Signaled(signal.SIGTERM))
    # Slurm signals all processes, and the launcher forwards its own signal.
    node.feed(Signaled(signal.SIGTERM))
    assert len(node.all(RequestExit)) == 2
    assert not node.all(Kill)
    node.now += 2.0
    node.feed(Signaled(signal.SIGINT))
    assert len(node.all(Kill)) == 2
    node.exit(0)
    node.exit(1)
    assert node.last(End).code == 130


def test_drain_reason_can_arrive_after_signal() -> None:
    node = Node(1).train()
    node.feed(Signaled(signal.SIGTERM))
    node.receive(DrainRequested(target="w0", reason="instance preempted"))
    node.exit(0, 143)
    assert node.last(AgentLeft).reason == "drained: instance preempted"


def test_signal_during_fork_drains_new_worker() -> None:
    node = Node(1)
    node.feed(Signaled(signal.SIGTERM))
    assert not node.all(End)
    node.fork()
    assert len(node.all(RequestExit)) == 1
    node.exit(0, 143)
    assert node.last(End) == End(0)
    assert node.last(WorkerExited).expected


def test_second_signal_during_fork_kills_new_worker() -> None:
    node = Node(1)
    node.feed(Signaled(signal.SIGTERM))
    node.now += 2.0
    node.feed(Signaled(signal.SIGINT))
    node.fork()
    assert len(node.all(Kill)) == 1
    node.exit(0, -9)
    assert node.last(End).code == 130


def test_agent_exits_when_killed_process_is_not_reaped() -> None:
    node = Node(1).train()
    node.feed(Signaled(signal.SIGTERM))
    node.tick(6)
    node.tick(6)
    assert any("PID 101 not reaped" in s.text for s in node.all(PrintMessage))
    assert node.last(End) == End(0)


def test_failed_run_stops_workers_and_reports_root_cause() -> None:
    node = Node(2).train()
    node.receive(
        WorkerFailed(
            worker="w0-1",
            incarnation=node.record(1).incarnation,
            error="ValueError: boom",
            traceback="",
        )
    )
    node.exit(1, 1, stderr_tail="Traceback\nValueError: boom", log="/l1")
    node.receive(
        JobFinished(
            run="run", outcome="failed", reason="w0-1 raised ValueError: boom", root_worker="w0-1"
        )
    )
    assert [a.worker for a in node.all(RequestExit)] == ["w0-0"]
    node.exit(0, 1, stderr_tail="ring broken", log="/l0")
    node.fork()  # The replacement was already being forked.
    node.exit(1, 143)
    assert node.last(End) == End(1, None)
    assert len(node.all(Fork)) <= 3


def test_worker_count_follows_targets() -> None:
    node = Node(1).train()
    node.targets(w0=3, w1=1)
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1", "w0-2"]
    node.train()
    node.targets(w1=1)  # This node is not listed, so nothing changes.
    node.targets(w0=1, w1=1)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-2", "w0-1"]
    node.exit(2, 0)
    node.targets(w0=2, w1=1)  # Scale up again while w0-1 is still exiting.
    assert len(node.all(Fork)) == 3
    node.exit(1, 0)
    assert node.last(Fork).worker == "w0-1"


@pytest.mark.parametrize(
    ("spares", "standing_by", "target", "go"),
    [
        (1, (3,), 3, ["w0-2"]),  # The requested spare is kept.
        (1, (3,), 2, ["w0-2", "w0-1"]),
        (1, (3,), 1, ["w0-2", "w0-1", "w0-0"]),
        (0, (3,), 3, ["w0-3"]),  # The job requests no spares, so the spare is removed first.
        (1, (1, 3), 2, ["w0-3", "w0-2"]),
        (1, (), 3, ["w0-3"]),
    ],
)
def test_scale_down_keeps_requested_spares(
    spares: int, standing_by: tuple[int, ...], target: int, go: list[str]
) -> None:
    node = Node(4).train()
    node.world(0, 1, 2, 3, spares=standing_by)
    node.targets(w0=target, spares=spares)
    assert [a.worker for a in node.all(RequestExit)] == go


def test_scale_down_removes_joining_worker_first() -> None:
    node = Node(3).train()
    node.world(0, 2)
    node.targets(w0=2)
    assert [a.worker for a in node.all(RequestExit)] == ["w0-1"]


def test_target_zero_keeps_the_agent() -> None:
    node = Node(1).train()
    node.targets(w0=0, w1=1)
    node.exit(0, 0)
    node.tick(100)
    assert not node.all(End)
    node.targets(w0=1, w1=1)
    assert node.last(Fork).worker == "w0-0"

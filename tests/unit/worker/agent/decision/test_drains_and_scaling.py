"""The reducer when workers are drained, stopped or signalled, and when their number changes."""

import signal

import pytest

from reknit.events import (
    AgentLeft,
    DrainAsked,
    JobFinished,
    JobScaled,
    JobStopAsked,
    JobSubmitted,
    WorkerExited,
    WorkerFailed,
)
from reknit.worker.agent.decision.state import AskToLeave, End, Fork, Kill, Say, Signalled
from support.worker.nodes import JOINED, Node


def test_drain_of_the_node() -> None:
    node = Node(2).train()
    node.hear(DrainAsked(target="w0", reason="maintenance"))
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-0", "w0-1"]
    node.exit(0, 0)
    node.tick(4.9)
    assert not node.all(Kill)
    node.tick(0.2)
    assert [k.worker for k in node.all(Kill)] == ["w0-1"]
    node.exit(1, -9)
    assert [e.expected for e in node.all(WorkerExited)] == [True, True]
    assert node.last(AgentLeft).reason == "drained: maintenance"
    assert node.last(End) == End(0)


def test_drain_of_one_worker_is_for_good_until_more_are_asked_for() -> None:
    node = Node(2).train()
    node.hear(DrainAsked(target="w0-0"))
    node.exit(0, 0)
    node.targets(w0=2)  # nothing new: it was 2 before
    node.tick()
    assert node.place(0).phase == "empty"
    assert len(node.all(Fork)) == 2
    node.targets(w0=3)
    assert [f.worker for f in node.all(Fork)[2:]] == ["w0-0", "w0-2"]


def test_a_scaling_to_the_same_number_replaces_who_was_drained() -> None:
    node = Node(1).train()
    node.hear(DrainAsked(target="w0-0"))
    node.exit(0, 0)
    assert len(node.all(Fork)) == 1
    node.hear(JobScaled(workers=1))
    assert len(node.all(Fork)) == 1, "how many of them are ours is not known yet"
    node.targets(w0=1)
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-0"]


def test_old_drains_and_the_drains_of_others_are_not_ours() -> None:
    node = Node(2, begin=False)
    node.hear(DrainAsked(target="w0"), seq=JOINED - 1)
    node.joined()
    node.hear(DrainAsked(target="w1"))
    node.hear(DrainAsked(target="w1-0"))
    assert node.state.mode == "running"


def test_a_run_that_was_stopped_before_we_came() -> None:
    node = Node(2, begin=False)
    node.hear(JobStopAsked(), seq=1)  # of an earlier run
    node.hear(JobSubmitted(run="run", script="s"), seq=2)
    assert node.state.mode == "starting"
    node.hear(JobStopAsked(reason="enough"), seq=3)
    assert node.last(End) == End(0)
    assert not node.all(Fork)


@pytest.mark.parametrize(("outcome", "code"), [("completed", 0), ("stopped", 0), ("failed", 1)])
def test_a_run_that_was_over_before_we_came(outcome: str, code: int) -> None:
    node = Node(2, begin=False)
    node.hear(JobFinished(run="other", outcome="failed"), seq=1)
    node.hear(JobFinished(run="run", outcome=outcome), seq=3)  # type: ignore[arg-type]
    assert node.last(End).code == code
    assert not node.all(Fork)


def test_stop_at_once() -> None:
    node = Node(2).train()
    node.hear(JobStopAsked(at_once=True))
    assert [k.worker for k in node.all(Kill)] == ["w0-0", "w0-1"]
    node.exit(0)
    node.exit(1)
    assert node.last(End) == End(0)


def test_signals_once_and_twice() -> None:
    node = Node(2).train()
    node.feed(Signalled(signal.SIGTERM, node.now))
    node.feed(Signalled(signal.SIGTERM, node.now))  # Slurm signals all processes, and the launcher hands on its own
    assert len(node.all(AskToLeave)) == 2
    assert not node.all(Kill)
    node.now += 2.0
    node.feed(Signalled(signal.SIGINT, node.now))
    assert len(node.all(Kill)) == 2
    node.exit(0)
    node.exit(1)
    assert node.last(End).code == 130


def test_the_reason_for_a_signal_may_come_after_it() -> None:
    node = Node(1).train()
    node.feed(Signalled(signal.SIGTERM, node.now))
    node.hear(DrainAsked(target="w0", reason="the machine is taken back"))
    node.exit(0, 143)
    assert node.last(AgentLeft).reason == "drained: the machine is taken back"


def test_a_signal_while_a_worker_is_being_forked() -> None:
    node = Node(1)
    node.feed(Signalled(signal.SIGTERM, node.now))
    assert not node.all(End)
    node.fork()
    assert len(node.all(AskToLeave)) == 1
    node.exit(0, 143)
    assert node.last(End) == End(0)
    assert node.last(WorkerExited).expected


def test_a_second_signal_while_a_worker_is_being_forked() -> None:
    node = Node(1)
    node.feed(Signalled(signal.SIGTERM, node.now))
    node.now += 2.0
    node.feed(Signalled(signal.SIGTERM, node.now))
    node.fork()
    assert len(node.all(Kill)) == 1
    node.exit(0, -9)
    assert node.last(End).code == 143


def test_a_process_that_the_kernel_does_not_let_go() -> None:
    node = Node(1).train()
    node.feed(Signalled(signal.SIGTERM, node.now))
    node.tick(6)
    node.tick(6)
    assert any("PID 101 not reaped" in s.text for s in node.all(Say))
    assert node.last(End) == End(0)


def test_a_failed_run_ends_its_workers_soon() -> None:
    node = Node(2).train()
    node.hear(
        WorkerFailed(worker="w0-1", incarnation=node.place(1).incarnation, error="ValueError: boom", traceback="")
    )
    node.exit(1, 1, stderr_tail="Traceback\nValueError: boom", log="/l1")
    node.hear(JobFinished(run="run", outcome="failed", reason="w0-1 raised ValueError: boom", root_worker="w0-1"))
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-0"]
    node.exit(0, 1, stderr_tail="ring broken", log="/l0")
    node.fork()  # its successor was under way already
    node.exit(1, 143)
    assert node.last(End) == End(
        1,
        "the run failed: w0-1 raised ValueError: boom\nit began with w0-1, see /l1\n  ValueError: boom",
    )
    assert len(node.all(Fork)) <= 3


def test_targets_up_and_down() -> None:
    node = Node(1).train()
    node.targets(w0=3, w1=1)
    assert [f.worker for f in node.all(Fork)] == ["w0-0", "w0-1", "w0-2"]
    node.train()
    node.targets(w1=1)  # we are not named: nothing changes
    node.targets(w0=1, w1=1)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-2", "w0-1"]
    node.exit(2, 0)
    node.targets(w0=2, w1=1)  # back up while w0-1 is still on its way out
    assert len(node.all(Fork)) == 3
    node.exit(1, 0)
    assert node.last(Fork).worker == "w0-1"


@pytest.mark.parametrize(
    ("spares", "standing_by", "target", "go"),
    [
        (1, (3,), 3, ["w0-2"]),  # the spare stays one
        (1, (3,), 2, ["w0-2", "w0-1"]),
        (1, (3,), 1, ["w0-2", "w0-1", "w0-0"]),
        (0, (3,), 3, ["w0-3"]),  # more than the job takes: nobody is needed who stands by
        (1, (1, 3), 2, ["w0-3", "w0-2"]),
        (1, (), 3, ["w0-3"]),
    ],
)
def test_where_fewer_are_kept_the_jobs_spares_stay(
    spares: int, standing_by: tuple[int, ...], target: int, go: list[str]
) -> None:
    node = Node(4).train()
    node.world(0, 1, 2, 3, spares=standing_by)
    node.targets(w0=target, spares=spares)
    assert [a.worker for a in node.all(AskToLeave)] == go


def test_a_newcomer_that_is_no_member_yet_goes_first() -> None:
    node = Node(3).train()
    node.world(0, 2)
    node.targets(w0=2)
    assert [a.worker for a in node.all(AskToLeave)] == ["w0-1"]


def test_target_zero_keeps_the_agent() -> None:
    node = Node(1).train()
    node.targets(w0=0, w1=1)
    node.exit(0, 0)
    node.tick(100)
    assert not node.all(End)
    node.targets(w0=1, w1=1)
    assert node.last(Fork).worker == "w0-0"

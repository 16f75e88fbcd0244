"""Tests for the autoscaler: the step time model, scaling goals and simulated load in virtual
time.
"""

from __future__ import annotations

import itertools
import math
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit._utils.errors import UsageError
from reknit.bus.reducer_types import ReducerInput, Tick
from reknit.config.value_types import Goal, format_goal, parse_goal
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    Event,
    JobFinished,
    JobScaled,
    JobStopRequested,
    NodeHeartbeat,
    NodesRequested,
    WorkerCaughtUp,
    WorkerExited,
    WorkerLeaving,
)
from reknit.services.monitor.scaling_policy import StepTimeModel, choose
from support.services.history import member
from support.services.watched import MonitoredJob

HOUR = 3600.0


def speed(
    slots: int = 8, slot: float = 0.1, rest: float = 0.02, measured: int = 2
) -> StepTimeModel:
    return StepTimeModel(slots, slot, {measured: (rest, 0.0)})


@pytest.mark.parametrize(
    ("goal", "bounds", "expected"),
    [
        # With 8 slots, 5 to 7 workers are no faster than 4.
        ("efficiency=0.8", (2, 1, 7), 4),
        ("efficiency=0.8", (2, 1, 8), 8),
        ("efficiency=0.9", (2, 1, 8), 4),
        ("efficiency=0.8", (4, 1, 7), None),
        ("efficiency=0.8", (7, 1, 7), 4),
        # The current number of workers is out of bounds.
        ("efficiency", (8, 1, 2), 2),
        ("efficiency", (1, 3, 3), 3),
    ],
)
def test_choose_returns_worker_count_that_meets_goal(
    goal: str, bounds: tuple[int, int, int], expected: int | None
) -> None:
    wanted = parse_goal(goal)
    assert wanted is not None
    choice = choose(wanted, speed(), *bounds)
    assert (choice.workers if choice else None) == expected
    assert choice is None or choice.reason


def test_choose_reports_speedup_when_larger_count_barely_meets_goal() -> None:
    choice = choose(Goal(efficiency=0.85), speed(), 7, 1, 8)
    assert choice is not None
    assert choice.reason.endswith("8 would have 85% and be 1.8 times as fast")


def test_choose_returns_none_without_measurements() -> None:
    assert choose(Goal(), StepTimeModel(), 1, 1, 8) is None


@given(
    slots=st.integers(1, 40),
    slot=st.floats(0.001, 5),
    rest=st.floats(0, 2),
    now=st.integers(1, 40),
    least=st.integers(1, 5),
    most=st.integers(1, 40),
    share=st.floats(0.05, 1),
)
def test_choice_is_within_bounds_and_stable(
    slots: int,
    slot: float,
    rest: float,
    now: int,
    least: int,
    most: int,
    share: float,
) -> None:
    """Applying a recommendation does not immediately produce a different recommendation."""
    goal = Goal(efficiency=share)
    current, minimum, maximum = min(now, slots), min(least, slots), min(max(most, least), slots)
    known = StepTimeModel(slots, slot, {1: (rest, 0.0)})
    choice = choose(goal, known, current, minimum, maximum)
    if choice is None:
        return
    assert minimum <= choice.workers <= max(maximum, minimum)
    again = choose(goal, known, choice.workers, minimum, maximum)
    assert again is None, (choice, again)


@pytest.mark.parametrize(
    ("text", "goal"),
    [
        ("", None),
        ("off", None),
        ("act", Goal(act=True)),
        ("efficiency>=0.9", Goal(efficiency=0.9)),
        ("act,efficiency=75%,max=6", Goal(efficiency=0.75, act=True, max_workers=6)),
        ("min=2", Goal(min_workers=2)),
    ],
)
def test_goal_round_trips_through_text(text: str, goal: Goal | None) -> None:
    assert parse_goal(text) == goal
    assert parse_goal(format_goal(goal)) == goal


@pytest.mark.parametrize(
    "text", ["fast", "efficiency=2", "efficiency=high", "max=0", "min=4,max=2", "act=1"]
)
def test_invalid_goal_is_rejected(text: str) -> None:
    with pytest.raises(UsageError):
        parse_goal(text)


class Cluster(MonitoredJob):
    """A simulated cluster with two CPUs per node that applies scaling recommendations after a
    delay.

    Virtual time advances in increments of ten seconds.

    Attributes:
        rest: Time per step that is not spent computing micro-batches, in seconds. Tests vary it to
            simulate load.
    """

    STEP = 10.0

    def __init__(self, nodes: int, workers: int, **spec: Any) -> None:
        self.rest = 0.02
        self.capacity: int = spec.pop("capacity", 2)
        self.rng = random.Random(3)
        self.names = [f"n{i}-{j}" for j in range(2) for i in range(nodes)]
        super().__init__(*self.names[:workers], **({"autoscale": "act,efficiency=0.8"} | spec))
        self.nodes_up: list[str] = []
        for i in range(nodes):
            self.join(f"n{i}")
        self.changes: list[tuple[float, int, str]] = []
        self.applied: set[str] = set()
        self.due: tuple[float, int] | None = None

    def join(self, node: str) -> None:
        self.nodes_up.append(node)
        self.publish(
            AgentJoined(node=node, run="r1", host=node, pid=1, nproc=1, capacity=self.capacity)
        )

    def advance_hours(self, hours: float) -> None:
        end = self.now + hours * HOUR
        while self.now < end:
            self.now += self.STEP
            self.send_heartbeats()
            self._deliver(ReducerInput(self.job, Tick(), self.now))
            if self.due and self.now >= self.due[0]:
                self.resize(self.due[1])
            self.apply_recommendation()

    def send_heartbeats(self) -> None:
        slots = math.ceil(4 / len(self.workers))
        for worker in self.workers:
            slot = 0.1 * self.rng.uniform(0.9, 1.1)
            more = {
                "compute_seconds": slot,
                "step_seconds": slots * 0.1 + self.rest,
                "slots": slots,
            }
            self.heartbeat(self._heartbeat(worker, more))
        for node in self.nodes_up:
            self.heartbeat(NodeHeartbeat(node=node, memory_free=self.free))

    def apply_recommendation(self) -> None:
        raised = [a for a in self.state.status.alerts.values() if a.remedy == "scale"]
        if raised and raised[0].incident not in self.applied:
            (alert,) = raised
            workers = int(alert.target)
            self.applied.add(alert.incident)
            self.publish(JobScaled(workers=workers, reason=alert.reason, alert=alert.incident))
            self.changes.append((self.now, workers, alert.reason))
            self.due = (self.now + 30, workers)

    def resize(self, workers: int) -> None:
        self.due = None
        new = [w for w in self.names[:workers] if w not in self.workers]
        gone = tuple(w for w in self.workers if w not in self.names[:workers])
        for worker in gone:
            self.publish(
                WorkerLeaving(worker=worker, incarnation=self.incarnations[worker], idle=True)
            )
        self.change(*self.names[:workers], removed=gone, planned=True)
        for worker in gone:
            self.publish(self._exited(worker))
            self.incarnations[worker] += 1
        for worker in new:
            incarnation = self.incarnations[worker]
            self.publish(
                WorkerCaughtUp(
                    worker=worker, incarnation=incarnation, generation=self.generation, step=1
                )
            )

    def _exited(self, worker: str) -> WorkerExited:
        incarnation, node = self.incarnations[worker], member(worker).node
        return WorkerExited(
            worker=worker, incarnation=incarnation, node=node, pid=1, code=0, expected=True
        )


@pytest.mark.slow
def test_autoscaler_follows_daily_load() -> None:
    """Fewer workers are efficient while the network is busy.

    Scaling is infrequent and always has a reason.
    """
    job = Cluster(2, 1)
    job.advance_hours(8)
    assert len(job.workers) == 4
    job.rest = 0.3
    job.advance_hours(10)
    assert len(job.workers) == 1
    job.rest = 0.02
    job.advance_hours(6)
    assert len(job.workers) >= 2
    assert len(job.changes) <= 6, job.changes
    assert all(reason for _, _, reason in job.changes)
    times = [at for at, _, _ in job.changes]
    assert all(b - a > 60 for a, b in itertools.pairwise(times))


def test_manual_scaling_temporarily_overrides_autoscaler() -> None:
    job = Cluster(2, 2)
    job.advance_hours(0.2)
    assert len(job.workers) == 4
    job.publish(JobScaled(workers=1))
    job.resize(1)
    job.advance_hours(0.15)
    assert len(job.workers) == 1
    job.advance_hours(0.1)
    assert len(job.workers) == 4


def test_suggest_mode_reports_scale_command() -> None:
    job = Cluster(2, 1, autoscale="suggest,efficiency=0.8")
    job.apply_recommendation = lambda: None  # type: ignore[method-assign]
    job.advance_hours(0.1)
    alert = job.alert("scaling-recommended")
    assert (alert.severity, alert.suggestion) == ("info", "reknit scale 4")
    assert "4 workers would be" in alert.reason


def test_missing_nodes_are_requested_from_provider_once() -> None:
    job = Cluster(1, 1, max_nodes=2)
    job.state.instance_id = "m1"
    job.names = ["n0-0", "n0-1", "n1-0", "n1-1"]
    job.advance_hours(0.05)
    requested = job.events(NodesRequested)
    assert [(e.nodes, e.decided_by) for e in requested] == [(2, "m1")]
    assert [action.nodes for action in job.done if hasattr(action, "nodes")] == [2]
    job.join("n1")
    job.advance_hours(0.5)
    assert len(job.events(NodesRequested)) == 1


def test_new_node_is_kept_when_it_has_higher_capacity() -> None:
    job = Cluster(1, 1, max_nodes=2, capacity=1, autoscale="act,efficiency=0.5,max=2")
    job.state.instance_id = "m1"
    job.names = ["n0-0", "n1-0"]
    while not job.events(NodesRequested):
        job.advance_hours(0.01)
    job.capacity = 2
    job.join("n1")
    job.advance_hours(0.5)
    assert [e.nodes for e in job.events(NodesRequested)] == [2]


def test_unneeded_nodes_are_released() -> None:
    job = Cluster(2, 4, max_nodes=2)
    job.state.instance_id = "m1"
    job.rest = 0.5
    while not job.events(NodesRequested):
        job.advance_hours(0.01)
    job.nodes_up.remove("n1")
    job.publish(AgentLeft(node="n1"))
    job.advance_hours(0.5)
    assert [e.nodes for e in job.events(NodesRequested)] == [1]
    assert len(job.workers) == 1


@pytest.mark.parametrize("end", [JobStopRequested(), JobFinished(run="r1", outcome="completed")])
def test_nodes_are_not_replaced_when_run_is_ending(end: Event) -> None:
    """A node that started at that point would start a new run of the job."""
    job = Cluster(1, 1, max_nodes=2)
    job.state.instance_id = "m1"
    job.names = ["n0-0", "n0-1", "n1-0", "n1-1"]
    job.advance_hours(0.05)
    job.join("n1")
    job.advance_hours(0.5)
    job.publish(end)
    for node in ("n1", "n0"):
        job.nodes_up.remove(node)
        job.publish(AgentLeft(node=node))
        job.tick(10)
    assert [e.nodes for e in job.events(NodesRequested)] == [2]


def test_previous_node_count_is_requested_when_all_nodes_are_lost() -> None:
    job = Cluster(1, 1, max_nodes=4)
    job.state.instance_id = "m1"
    job.names = ["n0-0", "n0-1", "n1-0", "n1-1"]
    job.advance_hours(0.05)
    job.join("n1")
    job.publish(*(AgentLeft(node=node) for node in job.nodes_up))
    job.tick(400)
    assert [e.nodes for e in job.events(NodesRequested)] == [2, 2]


def test_scaling_is_limited_to_existing_nodes_without_provider() -> None:
    job = Cluster(1, 1, max_nodes=2)
    job.advance_hours(0.2)
    assert len(job.workers) == 2
    assert job.events(NodesRequested) == []
    assert isinstance(job.alert("scaling-recommended"), Alert)

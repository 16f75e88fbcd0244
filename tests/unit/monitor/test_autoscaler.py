"""The number of workers that a job should have: speeds, goals, and a day of load in virtual time."""

from __future__ import annotations

import dataclasses
import itertools
import random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reknit.config.scaling_goal import Goal, parse, text_of
from reknit.events import (
    AgentJoined,
    AgentLeft,
    Alert,
    Event,
    JobFinished,
    JobScaled,
    JobStopAsked,
    NodeHeartbeat,
    NodesAsked,
    WorkerCaughtUp,
    WorkerExited,
    WorkerLeaving,
)
from reknit.runtime.errors import UsageError
from reknit.service_runner.reducer_types import ReducerInput, Tick
from reknit.services.monitor.scaling_policy import Bounds, StepTimeModel, choose, most_slots
from support.services.history import member
from support.services.watched import Watched

HOUR = 3600.0


def speed(slots: int = 8, slot: float = 0.1, rest: float = 0.02, measured: int = 2) -> StepTimeModel:
    return StepTimeModel(slots, slot, {measured: (rest, 0.0)})


@pytest.mark.parametrize(
    ("goal", "bounds", "left", "expected"),
    [
        # 8 slots: 5, 6 and 7 workers are no faster than 4
        ("efficiency=0.8", Bounds(2, 1, 7), 0, 4),
        ("efficiency=0.8", Bounds(2, 1, 8), 0, 8),
        ("efficiency=0.9", Bounds(2, 1, 8), 0, 4),
        ("efficiency=0.8", Bounds(4, 1, 7), 0, None),
        ("efficiency=0.8", Bounds(7, 1, 7), 0, 4),
        # 10,000 steps take 2.3 h with one, 1.2 h with two, 37 min with four, 20 min with eight
        ("deadline=3h", Bounds(1, 1, 8), 10_000, None),
        ("deadline=2h", Bounds(1, 1, 8), 10_000, 2),
        ("deadline=45m", Bounds(1, 1, 8), 10_000, 4),
        ("deadline=5m", Bounds(1, 1, 8), 10_000, 8),
        ("deadline=5m", Bounds(8, 1, 8), 10_000, None),
        ("deadline=4h", Bounds(8, 1, 8), 10_000, 1),
        ("deadline=4h", Bounds(8, 1, 8), 0, None),
        # whole nodes are paid for: the one that is there is filled, another one is not worth it
        ("cost", Bounds(1, 1, 8, 4), 0, 4),
        ("cost", Bounds(8, 1, 8, 4), 0, 4),
        # outside of what there is room for
        ("cost", Bounds(8, 1, 2, 2), 0, 2),
        ("efficiency", Bounds(1, 3, 3), 0, 3),
    ],
)
def test_which_number_reaches_the_goal(goal: str, bounds: Bounds, left: int, expected: int | None) -> None:
    wanted = parse(goal)
    assert wanted is not None
    choice = choose(wanted.by(2e9), speed(), bounds, left, 2e9)
    assert (choice.workers if choice else None) == expected
    assert choice is None or choice.reason


def test_nothing_is_said_before_anything_was_measured() -> None:
    assert choose(Goal(), StepTimeModel(), Bounds(1, 1, 8), 0, 0.0) is None


@given(
    slots=st.integers(1, 40),
    slot=st.floats(0.001, 5),
    rest=st.floats(0, 2),
    now=st.integers(1, 40),
    least=st.integers(1, 5),
    most=st.integers(1, 40),
    share=st.floats(0.05, 1),
    kind=st.sampled_from(["efficiency", "deadline", "cost"]),
    left=st.integers(1, 10**6),
)
def test_choices_stay_within_bounds_and_come_to_rest(
    slots: int, slot: float, rest: float, now: int, least: int, most: int, share: float, kind: Any, left: int
) -> None:
    """Whoever follows the advice is given no other one in the next moment."""
    goal = Goal(kind, share if kind == "efficiency" else 2e9 + share * 1e6)
    bounds = Bounds(min(now, slots), min(least, slots), min(max(most, least), slots), 4)
    known = StepTimeModel(slots, slot, {1: (rest, 0.0)})
    choice = choose(goal, known, bounds, left, 2e9)
    if choice is None:
        return
    assert bounds.least <= choice.workers <= max(bounds.most, bounds.least)
    again = choose(goal, known, dataclasses.replace(bounds, now=choice.workers), left, 2e9)
    assert again is None, (choice, again)


@pytest.mark.parametrize(
    ("text", "goal"),
    [
        ("", None),
        ("off", None),
        ("act", Goal(act=True)),
        ("efficiency>=0.9", Goal(value=0.9)),
        ("act,efficiency=75%,max=6", Goal(value=0.75, act=True, most=6)),
        ("deadline=90m,min=2", Goal("deadline", 5400.0, least=2)),
        ("cost", Goal("cost", 0.0)),
    ],
)
def test_goals_are_read_and_written(text: str, goal: Goal | None) -> None:
    assert parse(text) == goal
    assert parse(text_of(goal)) == goal


@pytest.mark.parametrize("text", ["fast", "efficiency=2", "deadline", "deadline=soon", "max=0", "min=4,max=2", "act=1"])
def test_what_is_no_goal_is_refused(text: str) -> None:
    with pytest.raises(UsageError):
        parse(text)


def test_a_deadline_with_a_date_stays_as_it_is() -> None:
    goal = parse("deadline=2026-12-24T08:00+00:00")
    assert goal is not None
    assert goal.by(1.0) == goal
    assert parse(text_of(goal)) == goal


class Cluster(Watched):
    """Nodes with two processors each. What the monitor proposes happens after a while, as membership would have it.

    `rest`: seconds of a step beyond its slots, which changes over the day. Time goes on in steps of ten seconds.
    """

    STEP = 10.0

    def __init__(self, nodes: int, workers: int, **spec: Any) -> None:
        self.rest = 0.02
        self.room: int = spec.pop("room", 2)
        self.chance = random.Random(3)
        self.names = [f"n{i}-{j}" for j in range(2) for i in range(nodes)]
        super().__init__(*self.names[:workers], **({"autoscale": "act,efficiency=0.8"} | spec))
        self.there: list[str] = []
        for i in range(nodes):
            self.join(f"n{i}")
        self.changes: list[tuple[float, int, str]] = []
        self.followed: set[str] = set()
        self.due: tuple[float, int] | None = None

    def join(self, node: str) -> None:
        self.there.append(node)
        self.publish(AgentJoined(node=node, run="r1", host=node, pid=1, nproc=1, room=self.room))

    def go_on(self, hours: float) -> None:
        end = self.now + hours * HOUR
        while self.now < end:
            self.now += self.STEP
            self.hear_all()
            self._tell(ReducerInput(self.job, Tick(), self.now))
            if self.due and self.now >= self.due[0]:
                self.grow(self.due[1])
            self.follow()

    def hear_all(self) -> None:
        slots = most_slots(4, len(self.workers))
        for worker in self.workers:
            slot = 0.1 * self.chance.uniform(0.9, 1.1)
            more = {"compute_seconds": slot, "step_seconds": slots * 0.1 + self.rest, "slots": slots}
            self.pulse(self._pulse(worker, more))
        for node in self.there:
            self.pulse(NodeHeartbeat(node=node, memory_free=self.free))

    def follow(self) -> None:
        raised = [a for a in self.state.status.alerts.values() if a.remedy == "scale"]
        if raised and raised[0].incident not in self.followed:
            (alert,) = raised
            workers = int(alert.target)
            self.followed.add(alert.incident)
            self.publish(JobScaled(workers=workers, reason=alert.reason, alert=alert.incident))
            self.changes.append((self.now, workers, alert.reason))
            self.due = (self.now + 30, workers)

    def grow(self, workers: int) -> None:
        self.due = None
        new = [w for w in self.names[:workers] if w not in self.workers]
        gone = tuple(w for w in self.workers if w not in self.names[:workers])
        for worker in gone:
            self.publish(WorkerLeaving(worker=worker, incarnation=self.incarnations[worker], idle=True))
        self.change(*self.names[:workers], removed=gone, planned=True)
        for worker in gone:
            self.publish(self._exited(worker))
            self.incarnations[worker] += 1
        for worker in new:
            incarnation = self.incarnations[worker]
            self.publish(WorkerCaughtUp(worker=worker, incarnation=incarnation, generation=self.generation, step=1))

    def _exited(self, worker: str) -> WorkerExited:
        incarnation, node = self.incarnations[worker], member(worker).node
        return WorkerExited(worker=worker, incarnation=incarnation, node=node, pid=1, code=0, expected=True)


def test_a_day_of_load() -> None:
    """By day the network is busy: fewer workers are efficient. Each change has a reason, and there are few."""
    job = Cluster(2, 1)
    job.go_on(8)
    assert len(job.workers) == 4
    job.rest = 0.3
    job.go_on(10)
    assert len(job.workers) == 1
    job.rest = 0.02
    job.go_on(6)
    assert len(job.workers) >= 2
    assert len(job.changes) <= 6, job.changes
    assert all(reason for _, _, reason in job.changes)
    times = [at for at, _, _ in job.changes]
    assert all(b - a > 60 for a, b in itertools.pairwise(times))


def test_what_a_person_says_stands_for_a_while() -> None:
    job = Cluster(2, 2)
    job.go_on(0.2)
    assert len(job.workers) == 4
    job.publish(JobScaled(workers=1))
    job.grow(1)
    job.go_on(0.15)
    assert len(job.workers) == 1
    job.go_on(0.1)
    assert len(job.workers) == 4


def test_where_it_is_only_suggested_the_command_is_said() -> None:
    job = Cluster(2, 1, autoscale="suggest,efficiency=0.8")
    job.follow = lambda: None  # type: ignore[method-assign]
    job.go_on(0.1)
    alert = job.alert("scaling-recommended")
    assert (alert.severity, alert.suggestion) == ("info", "reknit scale 4")
    assert "4 workers would be" in alert.reason


def test_nodes_that_are_missing_are_asked_of_the_provider_once() -> None:
    job = Cluster(1, 1, max_nodes=2)
    job.state = dataclasses.replace(job.state, provides=True, me="m1")
    job.names = ["n0-0", "n0-1", "n1-0", "n1-1"]
    job.go_on(0.05)
    asked = job.events(NodesAsked)
    assert [(e.nodes, e.decided_by) for e in asked] == [(2, "m1")]
    assert [action.nodes for action in job.done if hasattr(action, "nodes")] == [2]
    job.join("n1")
    job.go_on(0.5)
    assert len(job.events(NodesAsked)) == 1


def test_a_node_that_has_come_is_not_sent_away_for_having_more_room() -> None:
    job = Cluster(1, 1, max_nodes=2, room=1, autoscale="act,efficiency=0.5,max=2")
    job.state = dataclasses.replace(job.state, provides=True, me="m1")
    job.names = ["n0-0", "n1-0"]
    while not job.events(NodesAsked):
        job.go_on(0.01)
    job.room = 2
    job.join("n1")
    job.go_on(0.5)
    assert [e.nodes for e in job.events(NodesAsked)] == [2]


def test_nodes_that_are_not_needed_are_given_back() -> None:
    job = Cluster(2, 4, max_nodes=2)
    job.state = dataclasses.replace(job.state, provides=True, me="m1")
    job.rest = 0.5
    while not job.events(NodesAsked):
        job.go_on(0.01)
    job.there.remove("n1")
    job.publish(AgentLeft(node="n1"))
    job.go_on(0.5)
    assert [e.nodes for e in job.events(NodesAsked)] == [1]
    assert len(job.workers) == 1


@pytest.mark.parametrize("end", [JobStopAsked(), JobFinished(run="r1", outcome="completed")])
def test_a_run_that_ends_wants_no_nodes_back(end: Event) -> None:
    """One that was started then would begin the job anew."""
    job = Cluster(1, 1, max_nodes=2)
    job.state = dataclasses.replace(job.state, provides=True, me="m1")
    job.names = ["n0-0", "n0-1", "n1-0", "n1-1"]
    job.go_on(0.05)
    job.join("n1")
    job.go_on(0.5)
    job.publish(end)
    for node in ("n1", "n0"):
        job.there.remove(node)
        job.publish(AgentLeft(node=node))
        job.tick(10)
    assert [e.nodes for e in job.events(NodesAsked)] == [2]


def test_where_all_nodes_are_lost_as_many_are_asked_for_as_before() -> None:
    job = Cluster(1, 1, max_nodes=4)
    job.state = dataclasses.replace(job.state, provides=True, me="m1")
    job.names = ["n0-0", "n0-1", "n1-0", "n1-1"]
    job.go_on(0.05)
    job.join("n1")
    job.publish(*(AgentLeft(node=node) for node in job.there))
    job.tick(400)
    assert [e.nodes for e in job.events(NodesAsked)] == [2, 2]


def test_without_a_provider_there_is_no_more_room_than_there_is() -> None:
    job = Cluster(1, 1, max_nodes=2)
    job.go_on(0.2)
    assert len(job.workers) == 2
    assert job.events(NodesAsked) == []
    assert isinstance(job.alert("scaling-recommended"), Alert)

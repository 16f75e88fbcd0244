"""Tests for which trace a membership change is recorded in."""

from __future__ import annotations

import pytest

from reknit.bus.reducer_types import ReducerInput
from reknit.events import (
    Event,
    JobSubmitted,
    Member,
    RingBroken,
    RunConfiguration,
    WorkerLeaving,
    WorkerRegistered,
    WorldChanged,
)
from reknit.services.membership.decide import decide
from reknit.services.membership.observations import LocalObservations
from reknit.services.membership.ring.decide import trace_for_change
from reknit.services.membership.state import LogState, MembershipState
from support.restart_cluster import Cluster

MEMBERS = tuple(Member(worker=w, incarnation=1, node=w, pid=1, address="h:1") for w in "abc")
BREAK = RingBroken(
    worker="a", incarnation=1, generation=1, step=3, peer="b", side="next", error="reset"
)
HEALTHY = LogState(world=WorldChanged(generation=1, run="r", status="running", members=MEMBERS))
BROKEN = LogState(world=HEALTHY.world, breaks=[BREAK])


def world(*names: str, status: str = "running", **more: object) -> WorldChanged:
    members = tuple(m for m in MEMBERS if m.worker in names)
    return WorldChanged(generation=2, run="r", status=status, members=members, reason="why", **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("log_state", "after", "dead", "name", "error"),
    [
        (HEALTHY, world("a", "b", removed=("c",)), {"c"}, "worker.died", "why"),
        (BROKEN, world("a", "b", removed=("c",)), {"c"}, "worker.died", "why"),
        (
            HEALTHY,
            world(status="paused", removed=("a", "b", "c")),
            {"a", "b", "c"},
            "worker.died",
            "why",
        ),
        (HEALTHY, world("a", "b", removed=("c",)), set(), "worker.left", ""),
        (BROKEN, world("a", "b", "c"), set(), "ring.broken", "why"),
        (BROKEN, world("a", "b", removed=("c",), partitioned=("c",)), set(), "ring.split", "why"),
        (HEALTHY, world("a", "b", "c", added=("c",)), set(), "worker.joined", ""),
        (HEALTHY, world("a", "b", "c"), set(), "ring.changed", ""),
    ],
)
def test_membership_change_starts_trace_named_after_cause(
    log_state: LogState, after: WorldChanged, dead: set[str], name: str, error: str
) -> None:
    trace, trace_start = trace_for_change(log_state, LocalObservations(), after, frozenset(dead))
    assert trace_start is not None
    assert (trace, trace_start.name, trace_start.error) == ("", name, error)


def publish(state: MembershipState, event: Event, at: float = 0.0, trace: str = "") -> None:
    decide(state, ReducerInput("j", event, 0.0, seq=1, trace=trace, publisher_time=at))


def registered_workers() -> MembershipState:
    state = MembershipState("j", "m0")
    publish(state, JobSubmitted("r", "train.py"))
    terms = RunConfiguration(slots=1, micro_batch=1, samples=1, epochs=1, seed=0, parameters="")
    for name in "abc":
        registration = WorkerRegistered(name, 1, name, "r", 1, f"{name}:1", terms)
        publish(state, registration, trace="its trace" if name == "c" else "")
    return state


def test_join_continues_worker_trace_unless_worker_died() -> None:
    state = registered_workers()
    joined = world("a", "b", "c", added=("c",))
    assert trace_for_change(HEALTHY, state.local, joined, ()) == ("its trace", None)
    replaced = world("a", "c", removed=("b",), added=("c",))
    trace, trace_start = trace_for_change(HEALTHY, state.local, replaced, {"b"})
    assert trace == ""
    assert trace_start is not None
    # The join trace is kept until the worker is part of a running membership.
    publish(state, WorldChanged(1, "r", "paused", MEMBERS))
    assert state.local.join_traces == {"c": "its trace"}
    publish(state, joined)
    assert state.local.join_traces == {}


def test_paused_membership_starts_no_trace() -> None:
    paused = world("a", status="paused", added=("a",))
    assert trace_for_change(LogState(), LocalObservations(), paused, ()) == ("", None)


def test_trace_starts_at_earliest_recent_evidence() -> None:
    state = registered_workers()
    publish(state, world("a", "b"))
    for name, at, started_at in [
        ("c", 999.0, None),  # It is not a member.
        ("a", 1000.2, 1000.2),
        ("b", 1000.0, 1000.0),  # Its clock differs, or its path to the broker is slower.
        ("a", 1000.5, 1000.0),
        ("a", 1011.0, 1011.0),
    ]:
        publish(state, WorkerLeaving(name, 1), at)
        assert state.local.trace_started_at == started_at


def test_decisions_of_each_restart_are_spans_of_its_trace() -> None:
    cluster = Cluster("ab")
    for rank in (1, 2):
        cluster.desk.published.clear()
        name = f"recovery/r/{cluster.world.generation}"
        cluster.fail(rank, -9, None)
        assert [(each.span, each.trace_name, each.error) for each in cluster.desk.published] == [
            ("pause", name, ""),
            ("root_cause", name, cluster.failures[-1].error),
            ("next_attempt", name, ""),
        ]

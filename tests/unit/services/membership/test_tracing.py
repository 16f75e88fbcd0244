"""Tests for which trace a membership change is recorded in."""

from __future__ import annotations

import pytest

from reknit.events import (
    Member,
    RingBroken,
    RunConfiguration,
    WorkerExited,
    WorkerRegistered,
    WorldChanged,
)
from reknit.services.membership import tracing
from reknit.services.membership.local_state import LocalObservations
from reknit.services.membership.state import LogState

MEMBERS = tuple(Member(worker=w, incarnation=1, node=w, pid=1, address="h:1") for w in "abc")
BREAK = RingBroken(
    worker="a", incarnation=1, generation=1, step=3, peer="b", side="next", error="reset"
)
HEALTHY = LogState(world=WorldChanged(generation=1, run="r", status="running", members=MEMBERS))
BROKEN = LogState(world=HEALTHY.world, breaks=(BREAK,))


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
    trace, trace_start = tracing.trace_for_change(
        log_state, LocalObservations(), after, frozenset(dead)
    )
    assert trace_start is not None
    assert (trace, trace_start.name, trace_start.error) == ("", name, error)


def test_join_continues_worker_trace_unless_worker_died() -> None:
    terms = RunConfiguration(slots=1, micro_batch=1, samples=1, epochs=1, seed=0, parameters="")
    registration = WorkerRegistered(
        worker="c", incarnation=1, node="c", run="r", pid=1, address="h:1", terms=terms
    )
    local = tracing.record_trace_cause(HEALTHY, LocalObservations(), registration, "its trace", 5.0)
    assert tracing.trace_for_change(
        HEALTHY, local, world("a", "b", "c", added=("c",)), frozenset()
    ) == (
        "its trace",
        None,
    )
    trace, trace_start = tracing.trace_for_change(
        HEALTHY, local, world("a", "c", removed=("b",), added=("c",)), frozenset("b")
    )
    assert trace == ""
    assert trace_start is not None
    # The join trace is kept until the worker is part of a running membership.
    assert (
        tracing.reset(local, world("a", "b", "c", status="paused")).traces.joins
        == local.traces.joins
    )
    assert tracing.reset(local, world("a", "b", "c")).traces.joins == {}


def test_paused_membership_starts_no_trace() -> None:
    assert tracing.trace_for_change(
        LogState(), LocalObservations(), world("a", status="paused", added=("a",)), frozenset()
    ) == (
        "",
        None,
    )


def test_trace_starts_at_earliest_recent_evidence() -> None:
    def note_exit(local: LocalObservations, wall: float) -> LocalObservations:
        return tracing.record_trace_cause(
            HEALTHY,
            local,
            WorkerExited(worker="c", incarnation=1, node="c", pid=1, code=-9),
            "",
            wall,
        )

    local = note_exit(
        note_exit(LocalObservations(), 1000.2), 1000.0
    )  # The second publisher has a different clock or a slower path to the broker.
    assert local.traces.started_at == 1000.0
    assert note_exit(local, 1000.5).traces.started_at == 1000.0
    assert note_exit(local, 1000.0 + tracing.STALE_AFTER + 1.0).traces.started_at == 1011.0
    unknown = WorkerExited(worker="x", incarnation=1, node="x", pid=1, code=-9)
    assert (
        tracing.record_trace_cause(
            HEALTHY, LocalObservations(), unknown, "", 1000.0
        ).traces.started_at
        is None
    )

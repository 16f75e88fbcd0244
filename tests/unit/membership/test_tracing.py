"""Which trace a world is told in."""

from __future__ import annotations

import pytest

from reknit.events import Member, RingBroken, Terms, WorkerExited, WorkerRegistered, WorldChanged
from reknit.services.membership import tracing
from reknit.services.membership.state import LocalObservations, LogState

MEMBERS = tuple(Member(worker=w, incarnation=1, node=w, pid=1, address="h:1") for w in "abc")
BREAK = RingBroken(worker="a", incarnation=1, generation=1, step=3, peer="b", side="next", error="reset")
CALM = LogState(world=WorldChanged(generation=1, run="r", status="running", members=MEMBERS))
BROKEN = LogState(world=CALM.world, breaks=(BREAK,))


def world(*names: str, status: str = "running", **more: object) -> WorldChanged:
    members = tuple(m for m in MEMBERS if m.worker in names)
    return WorldChanged(generation=2, run="r", status=status, members=members, reason="why", **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("record", "after", "dead", "name", "error"),
    [
        (CALM, world("a", "b", removed=("c",)), {"c"}, "worker.died", "why"),
        (BROKEN, world("a", "b", removed=("c",)), {"c"}, "worker.died", "why"),
        (CALM, world(status="paused", removed=("a", "b", "c")), {"a", "b", "c"}, "worker.died", "why"),
        (CALM, world("a", "b", removed=("c",)), set(), "worker.left", ""),
        (BROKEN, world("a", "b", "c"), set(), "ring.broken", "why"),
        (BROKEN, world("a", "b", removed=("c",), apart=("c",)), set(), "ring.split", "why"),
        (CALM, world("a", "b", "c", added=("c",)), set(), "worker.joined", ""),
        (CALM, world("a", "b", "c"), set(), "ring.changed", ""),
    ],
)
def test_a_world_begins_a_trace_by_what_happened(
    record: LogState, after: WorldChanged, dead: set[str], name: str, error: str
) -> None:
    trace, opening = tracing.of_world(record, LocalObservations(), after, frozenset(dead))
    assert opening is not None
    assert (trace, opening.name, opening.error) == ("", name, error)


def test_who_comes_brings_the_trace_unless_somebody_died() -> None:
    terms = Terms(slots=1, micro_batch=1, samples=1, epochs=1, seed=0, parameters="")
    came = WorkerRegistered(worker="c", incarnation=1, node="c", run="r", pid=1, address="h:1", terms=terms)
    sight = tracing.note(CALM, LocalObservations(), came, "its trace", 5.0)
    assert tracing.of_world(CALM, sight, world("a", "b", "c", added=("c",)), frozenset()) == ("its trace", None)
    trace, opening = tracing.of_world(CALM, sight, world("a", "c", removed=("b",), added=("c",)), frozenset("b"))
    assert trace == ""
    assert opening is not None
    # it is told in the first running world that it is in, not in one that waits for more
    assert tracing.begun(sight, world("a", "b", "c", status="paused")).comes == sight.comes
    assert tracing.begun(sight, world("a", "b", "c")).comes == {}


def test_a_world_that_only_waits_is_no_story() -> None:
    assert tracing.of_world(
        LogState(), LocalObservations(), world("a", status="paused", added=("a",)), frozenset()
    ) == (
        "",
        None,
    )


def test_a_trace_begins_with_the_first_word_but_not_with_what_has_passed() -> None:
    def told(sight: LocalObservations, wall: float) -> LocalObservations:
        return tracing.note(CALM, sight, WorkerExited(worker="c", incarnation=1, node="c", pid=1, code=-9), "", wall)

    sight = told(
        told(LocalObservations(), 1000.2), 1000.0
    )  # the second speaker's clock, or way to the log, was another
    assert sight.since == 1000.0
    assert told(sight, 1000.5).since == 1000.0
    assert told(sight, 1000.0 + tracing.PASSED + 1.0).since == 1011.0
    stranger = WorkerExited(worker="x", incarnation=1, node="x", pid=1, code=-9)
    assert tracing.note(CALM, LocalObservations(), stranger, "", 1000.0).since == 0.0

"""Whatever happens, a replay of the log gives the reducer the same view, and asks for nothing."""

from __future__ import annotations

import dataclasses
from typing import Any

import hypothesis.strategies as st
from hypothesis import given, settings

from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRequested,
    CheckpointRestored,
    Event,
    JobStopAsked,
)
from reknit.service_runner.service import ReducerInput
from reknit.services.checkpoint.decide import decide
from reknit.services.checkpoint.state import View
from support.services.checkpoint_service import service, steps, written
from support.services.history import member, world


def without_clock(view: View) -> View:
    flight = view.flight and dataclasses.replace(view.flight, began_at=0.0, moved_at=0.0)
    return dataclasses.replace(view, marked_at=0.0, live=False, flight=flight)


MOVES = st.lists(
    st.one_of(
        st.tuples(st.just("steps"), st.integers(1, 12)),
        st.tuples(st.just("write"), st.integers(-1, 3)),
        st.tuples(st.just("world"), st.sampled_from(["abc", "ab", "ac", "bc", "a", "", "abcd"])),
        st.tuples(st.just("tick"), st.integers(1, 100)),
        st.tuples(st.just("commit"), st.just(0)),
        st.tuples(st.just("fail"), st.just(0)),
        st.tuples(st.just("restart"), st.just(0)),
        st.tuples(st.just("restore"), st.integers(0, 30)),
        st.tuples(st.just("stop"), st.just(0)),
    ),
    max_size=40,
)


@settings(max_examples=150, deadline=None)
@given(MOVES)
def test_whatever_happens_replay_gives_the_same_and_checkpoints_do_not_overlap(moves: list[tuple[str, Any]]) -> None:
    it = service()
    generation = 1
    for move, value in moves:
        flight = it.state.flight
        if move == "steps":
            it.publish(steps(it.state.step, it.state.step + value - 1))
        elif move == "write" and flight is not None:
            owner = flight.owners.get(value, "a")
            it.publish(written(flight.checkpoint, value, owner, flight.step if flight.step >= 0 else it.state.step))
        elif move == "world":
            generation += 1
            it.publish(world(generation, *(member(w) for w in value), status="running" if value else "paused"))
        elif move == "tick":
            it.tick(value, every=5)
        elif move == "commit" and flight is not None and any(m.checkpoint == flight.checkpoint for m in it.commits()):
            it.publish(
                CheckpointCommitted(checkpoint=flight.checkpoint, step=flight.step, path="", bytes=0, seconds=0.0)
            )
        elif move == "fail" and flight is not None:
            it.publish(CheckpointFailed(checkpoint=flight.checkpoint, reason="x", worker="a"))
        elif move == "restart":
            it.restart(View("j"))
        elif move == "restore":
            it.publish(CheckpointRestored(run="r1", checkpoint="c", step=value, worker="a", generation=generation))
        elif move == "stop":
            it.publish(JobStopAsked())
    fresh = it.replayed(View("j"))
    assert without_clock(fresh) == without_clock(it.state)
    check_log(it.log)


def check_log(log: list[tuple[Event, str]]) -> None:
    open_now = ""
    ended: set[str] = set()
    for event, _ in log:
        match event:
            case CheckpointRequested() if not event.reassigned:
                assert open_now == "", "two at a time"
                assert event.checkpoint not in ended
                open_now = event.checkpoint
            case CheckpointRequested():
                assert event.checkpoint == open_now
            case CheckpointCommitted() | CheckpointFailed():
                assert event.checkpoint == open_now
                ended.add(open_now)
                open_now = ""


def test_a_replay_asks_for_nothing_and_the_first_live_input_asks_for_all() -> None:
    it = service()
    it.lose = True
    it.publish(steps(0, 19))
    state = View("j")
    for seq, (event, id_) in enumerate(it.log, 1):
        assert isinstance(event, Event)
        decision = decide(state, ReducerInput("j", event, it.now, seq, live=False, id=id_))
        assert not decision.out
        assert not decision.do
        state = decision.state
    it.state, it.lose = state, False
    it.tick(0.25)
    assert [r.checkpoint for r in it.requests()] == ["r1-1"]

"""Tests that replaying the event log reproduces the checkpoint reducer's state without side effects."""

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
    JobStopRequested,
)
from reknit.service_runner.service import ReducerInput
from reknit.services.checkpoint.decide import decide
from reknit.services.checkpoint.state import CheckpointState
from support.services.checkpoint_service import service, steps, written
from support.services.history import member, world


def without_clock(view: CheckpointState) -> CheckpointState:
    pending = view.pending and dataclasses.replace(view.pending, requested_at=0.0, progressed_at=0.0)
    return dataclasses.replace(view, marked_at=0.0, live=False, pending=pending)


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
def test_replay_reproduces_state_and_checkpoints_never_overlap(moves: list[tuple[str, Any]]) -> None:
    harness = service()
    generation = 1
    for move, value in moves:
        pending = harness.state.pending
        if move == "steps":
            harness.publish(steps(harness.state.step, harness.state.step + value - 1))
        elif move == "write" and pending is not None:
            owner = pending.owners.get(value, "a")
            harness.publish(
                written(pending.checkpoint, value, owner, pending.step if pending.step >= 0 else harness.state.step)
            )
        elif move == "world":
            generation += 1
            harness.publish(world(generation, *(member(w) for w in value), status="running" if value else "paused"))
        elif move == "tick":
            harness.tick(value, every=5)
        elif (
            move == "commit"
            and pending is not None
            and any(m.checkpoint == pending.checkpoint for m in harness.commits())
        ):
            harness.publish(
                CheckpointCommitted(checkpoint=pending.checkpoint, step=pending.step, path="", bytes=0, seconds=0.0)
            )
        elif move == "fail" and pending is not None:
            harness.publish(CheckpointFailed(checkpoint=pending.checkpoint, reason="x", worker="a"))
        elif move == "restart":
            harness.restart(CheckpointState("j"))
        elif move == "restore":
            harness.publish(CheckpointRestored(run="r1", checkpoint="c", step=value, worker="a", generation=generation))
        elif move == "stop":
            harness.publish(JobStopRequested())
    fresh = harness.replayed(CheckpointState("j"))
    assert without_clock(fresh) == without_clock(harness.state)
    check_log(harness.log)


def check_log(log: list[tuple[Event, str]]) -> None:
    open_now = ""
    ended: set[str] = set()
    for event, _ in log:
        match event:
            case CheckpointRequested():
                assert open_now == "", "two checkpoints are pending at once"
                assert event.checkpoint not in ended
                open_now = event.checkpoint
            case CheckpointCommitted() | CheckpointFailed():
                assert event.checkpoint == open_now
                ended.add(open_now)
                open_now = ""


def test_actions_are_deferred_until_first_live_input() -> None:
    harness = service()
    harness.lose = True
    harness.publish(steps(0, 19))
    state = CheckpointState("j")
    for seq, (event, id_) in enumerate(harness.log, 1):
        assert isinstance(event, Event)
        decision = decide(state, ReducerInput("j", event, harness.now, seq, live=False, id=id_))
        assert not decision.out
        assert not decision.do
        state = decision.state
    harness.state, harness.lose = state, False
    harness.tick(0.25)
    assert [r.checkpoint for r in harness.requests()] == ["r1-1"]

"""When the reducer asks for a checkpoint: by steps, by time, at a stop, before all leave."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest

from reknit.bus.lost_log import first_after
from reknit.checkpoint.manifest import last_checkpoint_id, run_of
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    EvaluationFinished,
    JobStopAsked,
    WorkerHeartbeat,
    WorkerLeaving,
)
from reknit.services.checkpoint.decide import decide
from reknit.services.checkpoint.state import View
from support.services.checkpoint_service import service, steps, written
from support.services.history import member, world

# ----------------------------------------------------------------------------------------------------- when to ask


def test_asked_half_an_interval_ahead_for_exactly_the_multiple() -> None:
    it = service()
    it.publish(steps(0, 8))
    assert it.requests() == []
    it.publish(steps(9, 9))
    assert [(r.checkpoint, r.at_step, r.reason) for r in it.requests()] == [("r1-1", 20, "every 20 steps")]
    it.publish(steps(10, 40))
    it.tick(1)
    assert len(it.requests()) == 1, "one in flight at a time"
    it.commit("r1-1", 41)
    it.publish(steps(41, 48))
    assert len(it.requests()) == 1
    it.publish(steps(49, 49))
    assert [r.at_step for r in it.requests()] == [20, 60], "back on the grid"


def test_an_id_of_before_the_log_was_lost_never_comes_again() -> None:
    """Workers go on over it, and take no checkpoint that they have taken."""
    before, after = service(), service()
    first = first_after(9)
    after.decide = lambda view, told: decide(view, dataclasses.replace(told, seq=told.seq and first + told.seq))
    for it in (before, after):
        it.publish(steps(0, 9))
        it.commit(it.requests()[0].checkpoint)
        it.publish(steps(20, 30))
    ids = [request.checkpoint for it in (before, after) for request in it.requests()]
    assert len(set(ids)) == 4
    assert {run_of(one) for one in ids} == {"r1"}
    after.restart(View("j"))
    after.tick(1)
    assert [request.checkpoint for request in after.requests()] == ids[2:], "asked for once"


def test_late_it_is_asked_for_at_once() -> None:
    it = service()
    it.publish(steps(0, 32))
    assert [r.at_step for r in it.requests()] == [33]
    it.commit("r1-1", 34)
    it.publish(steps(34, 48))
    assert len(it.requests()) == 1, "40 would be too soon after 34"
    it.publish(steps(49, 49))
    assert [r.at_step for r in it.requests()] == [33, 60]


def test_heartbeats_tell_sooner_than_the_log() -> None:
    it = service()
    pulse = WorkerHeartbeat(worker="a", incarnation=1, generation=1, step=10, committed=10)
    it.pulse(msgspec.structs.replace(pulse, generation=7))
    it.tick(0.25)
    assert it.requests() == []
    it.pulse(pulse)
    it.tick(0.25)
    assert [r.at_step for r in it.requests()] == [20]


def test_every_single_step() -> None:
    it = service(checkpoint_every_steps=1)
    it.publish(steps(0, 0))
    assert [r.at_step for r in it.requests()] == [1]
    it.commit("r1-1", 1)
    assert [r.at_step for r in it.requests()] == [1, 2]


def test_by_time_only_when_something_was_committed_since() -> None:
    it = service(checkpoint_every_steps=0, checkpoint_every_seconds=5.0)
    it.tick(6)
    assert it.requests() == []
    it.publish(steps(0, 3))
    assert [(r.at_step, r.reason) for r in it.requests()] == [(4, "every 5 s")]
    it.commit("r1-1", 5)
    it.tick(6)
    assert len(it.requests()) == 1
    it.publish(steps(5, 7))
    it.tick(0.25)
    assert len(it.requests()) == 2


def test_as_far_apart_as_makes_its_cost_the_share_that_is_allowed() -> None:
    it = service(checkpoint_every_steps=0, checkpoint_overhead=0.01)
    it.publish(steps(0, 3))
    it.tick(9)
    assert it.requests() == []
    it.tick(1.5)
    assert len(it.requests()) == 1, "the first one finds out what it costs"
    for chunk, worker, cost in ((-1, "a", 0.05), (0, "a", 0.15), (1, "a", 0.1), (2, "b", 0.2), (3, "c", 0.1)):
        it.publish(msgspec.structs.replace(written("r1-1", chunk, worker, 4), cost=cost))
    it.publish(CheckpointCommitted(checkpoint="r1-1", step=4, path="", bytes=1, seconds=0.0), steps(4, 20))
    it.tick(28)
    assert len(it.requests()) == 1
    it.tick(3)
    assert len(it.requests()) == 2, "0.3 s of the slowest are 1 % of 30 s"


def measured(step: int, loss: float) -> EvaluationFinished:
    return EvaluationFinished(run="r1", evaluation="e", step=step, worker="a", name="val", means={"loss": loss})


def test_a_state_that_was_measured_is_saved_though_nobody_asked() -> None:
    it = service(keep_best="min:val_loss")
    it.publish(steps(0, 10))
    assert [r.at_step for r in it.requests()] == [20]
    it.publish(measured(12, 0.5))
    it.write_all("r1-measured12g1", 12)
    [manifest] = it.commits()
    assert (manifest.step, manifest.measured) == (12, {"val_loss": 0.5})
    it.publish(CheckpointCommitted(checkpoint="r1-measured12g1", step=12, path="", bytes=1, seconds=0.0))
    it.write_all("r1-1", 20)  # the one that was asked for before comes in its time
    assert [(m.checkpoint, m.measured) for m in it.commits()[1:]] == [("r1-1", {})]
    assert it.failures() == []


def test_it_waits_for_one_that_is_being_written_and_is_given_up_where_the_run_ends() -> None:
    it = service(keep_best="min:val_loss")
    it.publish(steps(0, 19), written("r1-1", 0, "b"), measured(22, 0.5))
    it.write_all("r1-measured22g1", 22)
    assert it.commits() == []
    it.commit("r1-1")
    assert [m.checkpoint for m in it.commits()] == ["r1-1", "r1-measured22g1"]

    it = service(keep_best="min:val_loss")
    it.publish(steps(0, 19), written("r1-1", 0, "b"), written("r1-measured22g1", 0, "b", 22))
    end = last_checkpoint_id("r1", 24, 1)
    it.write_all(end, 24)
    it.commit("r1-1")
    assert [m.checkpoint for m in it.commits()] == ["r1-1", end]
    assert "r1-measured22g1" in it.state.given_up


@pytest.mark.parametrize(
    "spec", [{"checkpoint_dir": ""}, {"checkpoint_every_steps": 0, "checkpoint_every_seconds": 0.0}]
)
def test_nothing_is_asked_for_without_a_place_or_an_interval(spec: dict[str, Any]) -> None:
    it = service(**spec)
    it.publish(steps(0, 90))
    it.tick(10)
    assert it.requests() == []


def test_nothing_is_asked_for_after_the_last_step_or_while_paused() -> None:
    it = service()
    it.publish(steps(0, 80))
    it.commit("r1-1", 82)
    it.publish(steps(82, 95))
    it.tick(5)
    assert len(it.requests()) == 1, "step 100 is the end"
    it = service()
    it.publish(world(2, status="paused"))
    it.publish(steps(0, 30))
    assert it.requests() == []
    it.publish(world(3, member("a")))
    assert len(it.requests()) == 1


def test_a_failing_disk_is_tried_once_an_interval() -> None:
    it = service()
    it.publish(steps(0, 19))
    for step in range(20, 61):
        it.publish(steps(step, step))
        if it.state.flight is not None and it.state.flight.at_step <= step:
            it.publish(CheckpointFailed(checkpoint=it.state.flight.checkpoint, reason="full", worker="b"))
    assert [r.at_step for r in it.requests()] == [20, 40, 60]
    assert it.state.given_up == ("r1-1", "r1-2", "r1-3")


def test_a_lost_publication_is_asked_for_again() -> None:
    it = service()
    it.lose = True
    it.publish(steps(0, 12))
    it.tick(1)
    assert it.requests() == []
    it.lose = False
    it.tick(0.25)
    assert [r.checkpoint for r in it.requests()] == ["r1-1"]


# ------------------------------------------------------------------------------------------------------- the stop


def test_a_polite_stop_takes_one_last_checkpoint() -> None:
    it = service(checkpoint_every_steps=0)
    it.publish(steps(0, 8), JobStopAsked())
    assert [(r.at_step, r.final) for r in it.requests()] == [(9, True)]
    it.commit("r1-1", 10)
    it.publish(steps(10, 12))
    it.tick(3)
    assert len(it.requests()) == 1


def test_a_stop_at_once_and_a_stop_without_new_steps_take_none() -> None:
    it = service()
    it.publish(steps(0, 8), JobStopAsked(at_once=True))
    assert it.requests() == []
    it = service()
    it.publish(JobStopAsked())
    assert it.requests() == []
    it = service()
    it.publish(steps(0, 19))
    it.commit("r1-1", 20)
    it.publish(JobStopAsked())
    assert len([r for r in it.requests() if r.final]) == 0


def test_a_request_for_a_later_step_makes_way_for_the_last_one() -> None:
    it = service()
    it.publish(steps(0, 10), JobStopAsked())
    assert [r.at_step for r in it.requests()] == [20, 11]
    assert it.failures()[0].superseded


def test_the_last_one_comes_after_the_one_that_is_being_written() -> None:
    it = service()
    it.publish(steps(0, 19), written("r1-1", 0, "a"), steps(20, 22), JobStopAsked())
    assert len(it.requests()) == 1
    it.commit("r1-1", 20)
    assert [(r.checkpoint, r.final) for r in it.requests()][1:] == [("r1-2", True)]


def leaving(worker: str, incarnation: int = 1) -> WorkerLeaving:
    return WorkerLeaving(worker=worker, incarnation=incarnation, reason="drained")


def test_what_nobody_would_have_any_more_is_saved_before_the_last_one_leaves() -> None:
    it = service(checkpoint_every_steps=0)
    it.publish(steps(0, 8), leaving("a"), leaving("b"))
    assert it.requests() == []
    it.publish(leaving("c", 7))
    assert it.requests() == [], "another life of that name"
    it.publish(leaving("c"))
    assert [(r.at_step, r.final) for r in it.requests()] == [(9, True)]
    it.commit("r1-1", 10)
    it.publish(steps(10, 11), world(2, status="paused", removed=("a", "b", "c")))
    it.tick(3)
    assert len(it.requests()) == 1
    it.publish(JobStopAsked())
    it.tick(3)
    assert len(it.requests()) == 1, "nobody is there who could write one"


def test_others_that_come_after_and_leave_too_are_saved_again() -> None:
    it = service("a", checkpoint_every_steps=0)
    it.publish(steps(0, 8), leaving("a"))
    it.commit("r1-1", 9)
    it.publish(world(2, status="paused", removed=("a",)), world(3, member("a", incarnation=2)))
    it.publish(CheckpointRestored(run="r1", checkpoint="r1-1", step=9, worker="a", generation=3), steps(9, 12))
    assert len(it.requests()) == 1
    it.publish(leaving("a", 2))
    assert [(r.checkpoint, r.at_step, r.final) for r in it.requests()][1:] == [("r1-2", 13, True)]


def test_a_request_for_a_later_step_makes_way_when_all_leave() -> None:
    it = service()
    it.publish(steps(0, 10), *(leaving(worker) for worker in "abc"))
    assert [(r.at_step, r.final) for r in it.requests()] == [(20, False), (11, True)]
    assert it.failures()[0].superseded

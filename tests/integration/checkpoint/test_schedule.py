"""Tests for when checkpoints are requested: by steps, by time, on stop and before the last worker leaves."""

from __future__ import annotations

import dataclasses
from typing import Any

import msgspec
import pytest
from reknit.bus.lost_log import next_sequence_start

from reknit.checkpoint.manifest import last_checkpoint_id, run_of
from reknit.events import (
    CheckpointCommitted,
    CheckpointFailed,
    CheckpointRestored,
    EvaluationFinished,
    JobStopRequested,
    WorkerHeartbeat,
    WorkerLeaving,
)
from reknit.services.checkpoint.decide import decide
from reknit.services.checkpoint.state import CheckpointState
from support.services.checkpoint_service import service, steps, written
from support.services.history import member, world

# ------------------------------------------------------------------------------------------------------- intervals


def test_checkpoint_is_requested_half_an_interval_ahead() -> None:
    harness = service()
    harness.publish(steps(0, 8))
    assert harness.requests() == []
    harness.publish(steps(9, 9))
    assert [(r.checkpoint, r.at_step, r.reason) for r in harness.requests()] == [("r1-1", 20, "every 20 steps")]
    harness.publish(steps(10, 40))
    harness.tick(1)
    assert len(harness.requests()) == 1, "only one checkpoint may be pending"
    harness.commit("r1-1", 41)
    harness.publish(steps(41, 48))
    assert len(harness.requests()) == 1
    harness.publish(steps(49, 49))
    assert [r.at_step for r in harness.requests()] == [20, 60], "requests must return to multiples of the interval"


def test_checkpoint_ids_are_not_reused_after_event_log_loss() -> None:
    """Workers keep running when the event log is lost, and they ignore a checkpoint ID that they have already seen."""
    before, after = service(), service()
    first = next_sequence_start(9)
    after.decide = lambda view, item: decide(view, dataclasses.replace(item, seq=item.seq and first + item.seq))
    for harness in (before, after):
        harness.publish(steps(0, 9))
        harness.commit(harness.requests()[0].checkpoint)
        harness.publish(steps(20, 30))
    ids = [request.checkpoint for harness in (before, after) for request in harness.requests()]
    assert len(set(ids)) == 4
    assert {run_of(one) for one in ids} == {"r1"}
    after.restart(CheckpointState("j"))
    after.tick(1)
    assert [request.checkpoint for request in after.requests()] == ids[2:], "each checkpoint must be requested once"


def test_overdue_checkpoint_is_requested_immediately() -> None:
    harness = service()
    harness.publish(steps(0, 32))
    assert [r.at_step for r in harness.requests()] == [33]
    harness.commit("r1-1", 34)
    harness.publish(steps(34, 48))
    assert len(harness.requests()) == 1, "40 would be too soon after 34"
    harness.publish(steps(49, 49))
    assert [r.at_step for r in harness.requests()] == [33, 60]


def test_heartbeats_can_trigger_request() -> None:
    harness = service()
    heartbeat = WorkerHeartbeat(worker="a", incarnation=1, generation=1, step=10, committed=10)
    harness.heartbeat(msgspec.structs.replace(heartbeat, generation=7))
    harness.tick(0.25)
    assert harness.requests() == []
    harness.heartbeat(heartbeat)
    harness.tick(0.25)
    assert [r.at_step for r in harness.requests()] == [20]


def test_interval_of_one_step() -> None:
    harness = service(checkpoint_every_steps=1)
    harness.publish(steps(0, 0))
    assert [r.at_step for r in harness.requests()] == [1]
    harness.commit("r1-1", 1)
    assert [r.at_step for r in harness.requests()] == [1, 2]


def test_time_interval_requires_new_steps() -> None:
    harness = service(checkpoint_every_steps=0, checkpoint_every_seconds=5.0)
    harness.tick(6)
    assert harness.requests() == []
    harness.publish(steps(0, 3))
    assert [(r.at_step, r.reason) for r in harness.requests()] == [(4, "every 5 s")]
    harness.commit("r1-1", 5)
    harness.tick(6)
    assert len(harness.requests()) == 1
    harness.publish(steps(5, 7))
    harness.tick(0.25)
    assert len(harness.requests()) == 2


def test_interval_adapts_to_overhead_budget() -> None:
    harness = service(checkpoint_every_steps=0, checkpoint_overhead=0.01)
    harness.publish(steps(0, 3))
    harness.tick(9)
    assert harness.requests() == []
    harness.tick(1.5)
    assert len(harness.requests()) == 1, "the first checkpoint measures the cost"
    for chunk, worker, cost in ((-1, "a", 0.05), (0, "a", 0.15), (1, "a", 0.1), (2, "b", 0.2), (3, "c", 0.1)):
        harness.publish(msgspec.structs.replace(written("r1-1", chunk, worker, 4), cost=cost))
    harness.publish(CheckpointCommitted(checkpoint="r1-1", step=4, path="", bytes=1, seconds=0.0), steps(4, 20))
    harness.tick(28)
    assert len(harness.requests()) == 1
    harness.tick(3)
    assert len(harness.requests()) == 2, "the slowest writer's 0.3 s is 1% of 30 s"


def measured(step: int, loss: float) -> EvaluationFinished:
    return EvaluationFinished(run="r1", evaluation="e", step=step, worker="a", name="val", means={"loss": loss})


def test_evaluated_state_is_committed_without_request() -> None:
    harness = service(keep_best="min:val_loss")
    harness.publish(steps(0, 10))
    assert [r.at_step for r in harness.requests()] == [20]
    harness.publish(measured(12, 0.5))
    harness.write_all("r1-measured12g1", 12)
    [manifest] = harness.commits()
    assert (manifest.step, manifest.measured) == (12, {"val_loss": 0.5})
    harness.publish(CheckpointCommitted(checkpoint="r1-measured12g1", step=12, path="", bytes=1, seconds=0.0))
    harness.write_all("r1-1", 20)  # The checkpoint that was requested earlier still completes.
    assert [(m.checkpoint, m.measured) for m in harness.commits()[1:]] == [("r1-1", {})]
    assert harness.failures() == []


def test_evaluation_checkpoint_is_queued_and_superseded_by_final_checkpoint() -> None:
    harness = service(keep_best="min:val_loss")
    harness.publish(steps(0, 19), written("r1-1", 0, "b"), measured(22, 0.5))
    harness.write_all("r1-measured22g1", 22)
    assert harness.commits() == []
    harness.commit("r1-1")
    assert [m.checkpoint for m in harness.commits()] == ["r1-1", "r1-measured22g1"]

    harness = service(keep_best="min:val_loss")
    harness.publish(steps(0, 19), written("r1-1", 0, "b"), written("r1-measured22g1", 0, "b", 22))
    end = last_checkpoint_id("r1", 24, 1)
    harness.write_all(end, 24)
    harness.commit("r1-1")
    assert [m.checkpoint for m in harness.commits()] == ["r1-1", end]
    assert "r1-measured22g1" in harness.state.aborted


@pytest.mark.parametrize(
    "spec", [{"checkpoint_dir": ""}, {"checkpoint_every_steps": 0, "checkpoint_every_seconds": 0.0}]
)
def test_no_request_without_directory_or_interval(spec: dict[str, Any]) -> None:
    harness = service(**spec)
    harness.publish(steps(0, 90))
    harness.tick(10)
    assert harness.requests() == []


def test_no_request_after_last_step_or_while_paused() -> None:
    harness = service()
    harness.publish(steps(0, 80))
    harness.commit("r1-1", 82)
    harness.publish(steps(82, 95))
    harness.tick(5)
    assert len(harness.requests()) == 1, "step 100 is the end"
    harness = service()
    harness.publish(world(2, status="paused"))
    harness.publish(steps(0, 30))
    assert harness.requests() == []
    harness.publish(world(3, member("a")))
    assert len(harness.requests()) == 1


def test_failed_checkpoint_is_retried_once_per_interval() -> None:
    harness = service()
    harness.publish(steps(0, 19))
    for step in range(20, 61):
        harness.publish(steps(step, step))
        if harness.state.pending is not None and harness.state.pending.at_step <= step:
            harness.publish(CheckpointFailed(checkpoint=harness.state.pending.checkpoint, reason="full", worker="b"))
    assert [r.at_step for r in harness.requests()] == [20, 40, 60]
    assert harness.state.aborted == ("r1-1", "r1-2", "r1-3")


def test_lost_request_is_republished() -> None:
    harness = service()
    harness.lose = True
    harness.publish(steps(0, 12))
    harness.tick(1)
    assert harness.requests() == []
    harness.lose = False
    harness.tick(0.25)
    assert [r.checkpoint for r in harness.requests()] == ["r1-1"]


# -------------------------------------------------------------------------------------------------------- stopping


def test_graceful_stop_requests_final_checkpoint() -> None:
    harness = service(checkpoint_every_steps=0)
    harness.publish(steps(0, 8), JobStopRequested())
    assert [(r.at_step, r.final) for r in harness.requests()] == [(9, True)]
    harness.commit("r1-1", 10)
    harness.publish(steps(10, 12))
    harness.tick(3)
    assert len(harness.requests()) == 1


def test_no_final_checkpoint_on_immediate_stop_or_without_new_steps() -> None:
    harness = service()
    harness.publish(steps(0, 8), JobStopRequested(at_once=True))
    assert harness.requests() == []
    harness = service()
    harness.publish(JobStopRequested())
    assert harness.requests() == []
    harness = service()
    harness.publish(steps(0, 19))
    harness.commit("r1-1", 20)
    harness.publish(JobStopRequested())
    assert len([r for r in harness.requests() if r.final]) == 0


def test_final_checkpoint_supersedes_request_for_later_step() -> None:
    harness = service()
    harness.publish(steps(0, 10), JobStopRequested())
    assert [r.at_step for r in harness.requests()] == [20, 11]
    assert harness.failures()[0].superseded


def test_final_checkpoint_waits_for_write_in_progress() -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "a"), steps(20, 22), JobStopRequested())
    assert len(harness.requests()) == 1
    harness.commit("r1-1", 20)
    assert [(r.checkpoint, r.final) for r in harness.requests()][1:] == [("r1-2", True)]


def leaving(worker: str, incarnation: int = 1) -> WorkerLeaving:
    return WorkerLeaving(worker=worker, incarnation=incarnation, reason="drained")


def test_checkpoint_is_requested_before_last_worker_leaves() -> None:
    harness = service(checkpoint_every_steps=0)
    harness.publish(steps(0, 8), leaving("a"), leaving("b"))
    assert harness.requests() == []
    harness.publish(leaving("c", 7))
    assert harness.requests() == [], "an event from another incarnation must be ignored"
    harness.publish(leaving("c"))
    assert [(r.at_step, r.final) for r in harness.requests()] == [(9, True)]
    harness.commit("r1-1", 10)
    harness.publish(steps(10, 11), world(2, status="paused", removed=("a", "b", "c")))
    harness.tick(3)
    assert len(harness.requests()) == 1
    harness.publish(JobStopRequested())
    harness.tick(3)
    assert len(harness.requests()) == 1, "no worker is left to write a checkpoint"


def test_checkpoint_is_requested_again_when_replacements_leave() -> None:
    harness = service("a", checkpoint_every_steps=0)
    harness.publish(steps(0, 8), leaving("a"))
    harness.commit("r1-1", 9)
    harness.publish(world(2, status="paused", removed=("a",)), world(3, member("a", incarnation=2)))
    harness.publish(CheckpointRestored(run="r1", checkpoint="r1-1", step=9, worker="a", generation=3), steps(9, 12))
    assert len(harness.requests()) == 1
    harness.publish(leaving("a", 2))
    assert [(r.checkpoint, r.at_step, r.final) for r in harness.requests()][1:] == [("r1-2", 13, True)]


def test_request_for_later_step_is_superseded_when_all_workers_leave() -> None:
    harness = service()
    harness.publish(steps(0, 10), *(leaving(worker) for worker in "abc"))
    assert [(r.at_step, r.final) for r in harness.requests()] == [(20, False), (11, True)]
    assert harness.failures()[0].superseded


@pytest.mark.parametrize(("seconds", "is_canceled"), [(3, False), (20, True), (40, False)])
def test_periodic_checkpoint_is_canceled_when_exactly_one_fits_into_grace(seconds: int, is_canceled: bool) -> None:
    harness = service()
    harness.publish(steps(0, 19), written("r1-1", 0, "b"))
    harness.tick(seconds)
    harness.commit("r1-1")
    harness.publish(steps(20, 39), written("r1-2", 0, "b", 40), steps(40, 45))
    harness.publish(*(WorkerLeaving(worker=worker, incarnation=1, grace=30.0) for worker in "abc"))
    harness.tick(1)
    assert [failure.superseded for failure in harness.failures()] == [True] * is_canceled
    assert harness.requests()[-1].final == is_canceled


def test_failed_attempt_does_not_delay_next_final_checkpoint() -> None:
    harness = service(checkpoint_every_steps=0)
    first, second = (last_checkpoint_id("r1", 20, 1, attempt) for attempt in range(2))
    harness.publish(CheckpointFailed(checkpoint=first, reason="EIO", worker="a"), written(first, 0, "b"))
    harness.publish(written(second, 0, "b"))
    harness.tick(200, every=10)  # A periodic checkpoint would time out.
    harness.write_all(second)
    assert [manifest.checkpoint for manifest in harness.commits()] == [second]

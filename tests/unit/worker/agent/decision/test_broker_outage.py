"""Tests for the events that an agent caches and republishes after the event log is lost."""

from __future__ import annotations

from reknit.events import (
    CheckpointCommitted,
    Event,
    JobFinished,
    JobScaled,
    JobSubmitted,
    WorkerCaughtUp,
    WorkerExited,
    WorldChanged,
    kind_of,
)
from reknit.worker.agent.decision.broker_outage import EventCache, cache_event, missing_events
from support.services.history import member, registered, world
from support.services.watched import TERMS

SPEC = JobSubmitted(run="r1", script="t.py")
LOG: list[Event] = [
    SPEC,
    registered("a-0", TERMS),
    registered("b-0", TERMS),
    world(1, member("a-0"), member("b-0")),
    JobScaled(workers=3),
    registered("c-0", TERMS),
    world(2, member("a-0"), member("b-0"), member("c-0")),
    JobScaled(workers=4),
]


def cache_of(*events: Event) -> EventCache:
    found = EventCache("r1")
    for event in events:
        found = cache_event(found, event)
    return found


def test_empty_log_receives_submission_latest_membership_and_members() -> None:
    missing = missing_events(cache_of(*LOG), [])
    assert missing[:3] == (SPEC, JobScaled(workers=4), LOG[6])
    assert [kind_of(e) for e in missing[3:]] == ["worker.registered", "worker.caught_up"] * 3
    assert missing_events(cache_of(*LOG), missing) == (), "events must be republished only once"


def test_worker_exit_during_outage_is_republished() -> None:
    exited = WorkerExited(worker="b-0", incarnation=1, node="b", pid=1001, code=-9)
    missing = missing_events(cache_of(*LOG, exited), [exited])
    at = missing.index(exited)
    assert isinstance(missing[at - 1], WorkerCaughtUp)
    assert missing[at - 1].worker == "b-0"


def test_other_run_started_on_empty_log_is_stopped() -> None:
    other = JobSubmitted(run="r2", script="t.py")
    missing = missing_events(cache_of(*LOG), [other])
    assert isinstance(missing[0], JobFinished)
    assert (missing[0].run, missing[0].outcome, missing[1]) == ("r2", "stopped", SPEC)
    assert not any(isinstance(e, JobFinished) for e in missing_events(cache_of(*LOG), [other, missing[0]]))


def test_stale_log_receives_newer_generation() -> None:
    missing = missing_events(cache_of(*LOG), LOG[:4])
    assert isinstance(missing[0], WorldChanged)
    assert missing[0].generation == 2


def test_finished_run_is_not_republished() -> None:
    assert missing_events(cache_of(*LOG, JobFinished(run="r1", outcome="completed")), []) == ()


def test_run_that_still_waits_for_nodes_is_republished() -> None:
    assert missing_events(cache_of(SPEC), []) == (SPEC,)
    assert missing_events(cache_of(SPEC), [SPEC]) == ()


def test_leaving_node_gives_way_to_a_resubmission() -> None:
    other = JobSubmitted(run="r2", script="t.py")
    assert missing_events(cache_of(*LOG), [other])[0].successor == "r1"
    assert missing_events(cache_of(*LOG), [other], leaving=True) == ()
    assert missing_events(cache_of(*LOG), [], leaving=True)[0] == SPEC


def test_run_is_stopped_if_the_run_that_replaced_it_has_a_checkpoint() -> None:
    stored = [
        JobSubmitted(run="r2", script="train.py"),
        CheckpointCommitted(checkpoint="r2-1", step=5, path="", bytes=0, seconds=0),
    ]
    (end,) = missing_events(cache_of(*LOG), stored)
    assert (end.run, end.outcome, end.successor) == ("r1", "stopped", "")
    assert missing_events(cache_of(*LOG), [*stored, end]) == ()


def test_run_is_not_restored_after_the_run_that_resumed_it_has_completed() -> None:
    stored = [
        JobSubmitted(run="r2", script="train.py", resume=True, resume_run="r1"),
        CheckpointCommitted(checkpoint="r2-1", step=5, path="", bytes=0, seconds=0),
        JobFinished(run="r2", outcome="completed", reason=""),
    ]
    (end,) = missing_events(cache_of(*LOG), stored)
    assert (end.run, end.outcome) == ("r1", "stopped")


def test_restored_run_is_republished_after_another_run_that_appears_later() -> None:
    restored, other = missing_events(cache_of(*LOG), []), JobSubmitted(run="r2", script="train.py")
    end, *again = missing_events(cache_of(*LOG), [*restored, other])
    assert (end.run, end.successor, tuple(again)) == ("r2", "r1", restored)
    assert missing_events(cache_of(*LOG), [*restored, other, end, *again]) == ()

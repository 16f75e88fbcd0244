"""Tests that a new event log continues the stored leases as the old log would."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from reknit.events import (
    Continuation,
    FailedShard,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    LeaseLoopChanged,
    LeasesRestored,
    ResultsPublished,
    ShardResult,
    ShardsReported,
    ShardsRestored,
    Taken,
)
from reknit.job.leases.results import NO_WORKER, results_of
from reknit.job.leases.stored import Batch, Recorder, first_lease_term
from reknit.job.run.terms import RunRecord
from reknit.services.shards.decide import ShardsState
from support.services.reducer_harness import ReducerHarness

SECRET = "https://bucket/data?signature=hunter2"


class Log(ReducerHarness[ShardsState]):
    """An event log with one worker, which processes one shard at a time."""

    def __init__(self) -> None:
        super().__init__(ShardsState.decide, ShardsState("j"))
        self.spec = JobSubmitted("", "t.py", fails_over=True, term=0)

    def submit(self, after: Log, *, completed: bool = False, **options: Any) -> None:
        last = replace(RunRecord.of(after.spec), completed=completed)
        if self.spec.run:
            self.publish(JobFinished(self.spec.run, "completed" if completed else "stopped"))
        term = last.term + 1
        spec = JobSubmitted(f"r{term}", "t.py", fails_over=True, term=term, **options)
        self.spec = replace(spec, first_lease_term=first_lease_term(spec, last))
        self.publish(self.spec)

    def take_over(self, old: Log) -> None:
        self.spec = replace(old.spec, term=old.spec.term + 1, continuation=Continuation(1000))
        self.publish(self.spec)

    def open(self, code: str = "1", shards: int = 4) -> None:
        worker, run = f"w{self.spec.term}", self.spec.run
        self.sender = run, "l", worker, 1
        self.publish(
            LeaseLoopChanged(worker, 1, "n", run, "l", shards, tries=1, code={"t.py": code}),
            ShardsReported(*self.sender, want=1),
        )

    def restore(self, batches: list[Batch]) -> None:
        for batch in batches:
            results, failed = tuple(batch.results), tuple(batch.failed)
            self.publish(
                ResultsPublished(self.spec.run, "l", *NO_WORKER, results),
                ShardsRestored(
                    batch.run, batch.opened, batch.done, failed, len(results), batch.is_reset
                ),
            )
        self.publish(LeasesRestored(self.spec.term))

    def process(self, error: str = "") -> None:
        granted = self.events(LeaseGranted)[-1]
        shards = granted.grants[0].shards
        number = shards[0][0]
        if error:
            failed = FailedShard(number, error, granted.token)
            self.publish(ShardsReported(*self.sender, failed=(failed,), want=1))
            return
        result = ShardResult(number, granted.token, self.spec.run.encode())
        self.publish(
            ResultsPublished(*self.sender, (result,)),
            ShardsReported(*self.sender, done=(Taken(granted.token, shards),), results=1, want=1),
        )

    def stored(self) -> list[Batch]:
        recorder = Recorder()
        for event, _ in self.log:
            recorder.apply(event)
        return recorder.batches

    def results(self) -> tuple[dict[int, bytes], int]:
        return results_of([SimpleNamespace(event=event) for event, _ in self.log], "l")

    def outcome(self) -> object:
        lease = self.state.leases.leases["l"]
        return self.events(LeaseGranted)[-1].grants, self.results(), lease.has_succeeded


def interrupted() -> Log:
    """Return a log in which shard 0 has completed, and shard 1 has failed."""
    log = Log()
    log.submit(log)
    log.open()
    log.process()
    log.process(f"KeyError: {SECRET}")
    return log


@pytest.mark.parametrize("worker", [{}, {"code": "2"}, {"shards": 5}])
@pytest.mark.parametrize("completed", [False, True])
@pytest.mark.parametrize(
    "options", [{}, {"fresh": True}, {"explicit_resume": True}, {"args": ("--other",)}]
)
def test_new_machine_continues_like_the_old_log(
    options: dict[str, Any], completed: bool, worker: dict[str, Any]
) -> None:
    old, new = interrupted(), Log()
    stored = old.stored()
    for log in (new, old):
        log.submit(old, completed=completed, **options)
        log.open(**worker)
    new.restore(stored)
    assert new.outcome() == old.outcome()
    starts_over = "fresh" in options or (completed and "explicit_resume" not in options)
    assert bool(new.results()[0]) != (starts_over or "shards" in worker)


@pytest.mark.parametrize(
    ("shards", "results"), [(4, {0: b"r1", 1: b"r2"}), (5, {0: b"r2"})], ids=["same", "other"]
)
def test_takeover_keeps_the_results_of_a_resumed_run(shards: int, results: object) -> None:
    old, new = interrupted(), Log()
    old.submit(old, explicit_resume=True)
    old.open("2", shards)
    old.process()
    new.take_over(old)
    new.open("2", shards)
    assert not new.events(LeaseGranted)
    new.restore(old.stored())
    assert new.results()[0] == results
    assert new.events(LeaseGranted)[-1].grants[0].shards


def test_takeover_keeps_failed_shards_without_their_messages() -> None:
    old, new = interrupted(), Log()
    old.process()
    old.process()
    assert "hunter2" not in repr(old.stored())
    new.take_over(old)
    new.restore(old.stored())
    assert new.results() == old.results() == ({0: b"r1", 2: b"r1", 3: b"r1"}, 4)
    new.open()
    (failed,) = new.events(LeaseGranted)[-1].grants[0].failed
    assert (failed.number, failed.reason.split()[0]) == (1, "KeyError")


def test_returning_machine_discards_what_its_log_has_of_an_abandoned_run() -> None:
    returning, other = interrupted(), Log()
    other.submit(returning, fresh=True)
    other.open()
    other.process("ValueError")
    other.process()
    returning.submit(other)
    returning.restore(other.stored())
    assert returning.results() == ({1: b"r2"}, 1)

"""Tests for how leased shards are granted and that each is completed exactly once despite
failures.
"""

from __future__ import annotations

import dataclasses
import os
import random

import pytest

from reknit.events import (
    AgentJoined,
    AgentLeft,
    FailedShard,
    Grant,
    JobFinished,
    JobSubmitted,
    LeaseGranted,
    LeaseLoopChanged,
    ProcessStateChanged,
    ResultsPublished,
    RunEndRequested,
    ShardResult,
    ShardsReported,
    ShardsRequeued,
    Taken,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerStarted,
)
from reknit.job.leases import ranges
from reknit.job.leases.results import results_of
from reknit.job.leases.state import LeaseState
from reknit.services.shards.decide import ShardsState
from support.services.reducer_harness import ReducerHarness


def make_harness(run: str = "r1") -> ReducerHarness[ShardsState]:
    log: ReducerHarness[ShardsState] = ReducerHarness(ShardsState.decide, ShardsState("j"))
    log.publish(JobSubmitted(run=run, script="t.py"))
    return log


def opens(
    worker: str, incarnation: int = 1, *, shards: int = 10, run: str = "r1", **more: object
) -> LeaseLoopChanged:
    terms = {"lease": "l", "shards": shards, "items": shards, **more}
    return LeaseLoopChanged(
        worker=worker, incarnation=incarnation, node=f"n{worker}", run=run, **terms
    )


def report(worker: str, incarnation: int = 1, run: str = "r1", **what: object) -> ShardsReported:
    return ShardsReported(run=run, lease="l", worker=worker, incarnation=incarnation, **what)


def done(token: int, *numbers: int) -> tuple[Taken, ...]:
    return (Taken(token=token, shards=ranges.from_numbers(numbers)),)


def lease(log: ReducerHarness[ShardsState]) -> LeaseState:
    return log.state.leases.leases["l"]


def grants(log: ReducerHarness[ShardsState], worker: str) -> list[Grant]:
    return [g for event in log.events(LeaseGranted) for g in event.grants if g.worker == worker]


def died(worker: str, incarnation: int = 1) -> WorkerDying:
    return WorkerDying(worker=worker, incarnation=incarnation, node=f"n{worker}", pid=1)


def exited(worker: str, incarnation: int = 1, **how: object) -> WorkerExited:
    return WorkerExited(worker=worker, incarnation=incarnation, node=f"n{worker}", pid=1, **how)


def two_busy_workers(**more: object) -> ReducerHarness[ShardsState]:
    """Set up a lease in which `a` holds shards 0-4 (token 1), `b` holds 5-6 (token 2), and 7-9 are
    free.
    """
    log = make_harness()
    log.publish(opens("a", **more), opens("b", **more), report("a", want=9), report("b", want=9))
    assert [grants(log, w)[-1].shards for w in "ab"] == [((0, 5),), ((5, 7),)]
    # Returning shards opts the workers out of unsolicited grants.
    log.publish(*(report(w, returned=(Taken(token=0, shards=()),)) for w in "ab"))
    return log


def test_request_is_granted_part_of_remaining_shards() -> None:
    log = make_harness()
    log.publish(opens("a", shards=100))
    (out,) = log.publish(report("a", want=4))
    assert out.expect_last == 0
    assert grants(log, "a")[-1].shards == ((0, 4),)
    log.publish(opens("b", shards=100), report("b", want=1000))
    assert grants(log, "b")[-1].shards == ((4, 28),)


def test_report_between_request_and_grant_does_not_cancel_request() -> None:
    log = make_harness()
    log.lose = True
    log.publish(opens("a"), report("a", want=1), report("a"))
    log.lose = False
    log.tick(3.0)
    assert lease(log).assignments[0].shards == grants(log, "a")[-1].shards == ((0, 1),)


def test_shards_of_dead_worker_go_to_waiting_worker_immediately() -> None:
    log = two_busy_workers()
    log.publish(report("b", done=done(2, 5, 6), want=9))
    while lease(log).new_shards:
        log.publish(
            report(
                "b",
                done=tuple(
                    Taken(token=h.token, shards=h.shards) for h in lease(log).assignments[1:]
                ),
                want=9,
            )
        )
    log.publish(
        report(
            "b",
            done=tuple(Taken(token=h.token, shards=h.shards) for h in lease(log).assignments[1:]),
            want=9,
        )
    )
    assert grants(log, "b")[-1].shards == ((9, 10),)
    assert lease(log).requests  # No shard is free, so the request stays pending.
    log.publish(died("a"))
    assert [grant.shards for grant in grants(log, "b")[-2:]] == [((0, 3),), ((3, 5),)]


def test_shards_of_dead_worker_are_granted_without_request() -> None:
    log = two_busy_workers()
    log.publish(opens("c"), report("c", want=1), report("b", want=9), died("a"))
    assert grants(log, "b")[-1].shards == ((0, 5),)
    assert lease(log).assignments[-1].shards == ((0, 5),)
    (assignment,) = (one for one in lease(log).assignments if one.shards == ((0, 5),))
    log.publish(report("b", returned=(Taken(token=assignment.token, shards=assignment.shards),)))
    # A worker that returns shards is busy with a slow one and is not offered them again.
    assert lease(log).returned_shards == ((0, 5),)


def test_shards_are_granted_after_completed_run_but_not_after_failed_run() -> None:
    for outcome, given in (("completed", 1), ("failed", 0)):
        log = make_harness()
        log.publish(JobFinished(run="r1", outcome=outcome), opens("a"), report("a", want=1))
        assert len(grants(log, "a")) == given


def test_late_acknowledgment_is_rejected_and_duplicate_counts_once() -> None:
    """Accepting late acknowledgments duplicates work (nats-io/nats.go#1929,
    nats-io/nats-server#4786).
    """
    log = two_busy_workers()
    log.publish(report("a", done=done(1, 0)), report("a", done=done(1, 0)))
    assert (lease(log).completed_shards, lease(log).ignored_completions) == (((0, 1),), 1)
    log.publish(died("a"), report("a", done=done(1, 1)))
    assert lease(log).completed_shards == ((0, 1),)
    # These use another worker's token and another worker's shard.
    log.publish(report("b", done=done(1, 2)), report("b", done=done(2, 0)))
    assert (lease(log).completed_shards, lease(log).ignored_completions) == (((0, 1),), 3)


def test_frozen_worker_keeps_shards_until_others_request_them() -> None:
    log = two_busy_workers()
    log.publish(ProcessStateChanged(worker="a", incarnation=1, node="na", state="T stopped"))
    log.publish(report("a", done=done(1, 0)))
    assert lease(log).completed_shards == ((0, 1),)
    log.publish(ProcessStateChanged(worker="a", incarnation=1, node="na", state="T stopped"))
    while lease(log).new_shards:
        log.publish(report("b", want=9))
    log.publish(report("b", want=9))
    # The shards that the frozen worker would process next are reassigned first.
    assert lease(log).assignments[0].shards == ((3, 5),)
    # After `a` resumes, shard 1 belongs to `b` and shard 4 still belongs to `a`.
    log.publish(report("a", done=done(1, 1, 4)))
    assert lease(log).completed_shards == ((0, 1), (4, 5))
    assert lease(log).ignored_completions == 1


@pytest.mark.parametrize(
    "event", [AgentLeft(node="na"), AgentJoined(node="na", run="r1", host="h", pid=2, nproc=1)]
)
def test_shards_lapse_when_agent_leaves_or_restarts(event: AgentLeft | AgentJoined) -> None:
    log = two_busy_workers()
    log.publish(event)
    assert [assignment.is_reassignable for assignment in lease(log).assignments] == [True, False]


def test_restarted_worker_loses_shards_of_previous_incarnation() -> None:
    log = two_busy_workers()
    log.publish(WorkerStarted(worker="a", incarnation=2, node="na", pid=2))
    assert [assignment.holder for assignment in lease(log).assignments] == [("b", 1)]


def test_failing_shard_is_retried_last_and_marked_failed_after_retries() -> None:
    log = two_busy_workers(tries=2)
    log.publish(
        report("a", done=done(1, 0)),
        WorkerFailed(worker="a", incarnation=1, error="ValueError: bad", traceback=""),
    )
    assert lease(log).shards_to_retry == ((1, 2),)
    assert lease(log).returned_shards == ((2, 5),)
    log.publish(exited("a", code=1))
    # The failure was reported twice but counts once.
    assert lease(log).failures == {1: ("ValueError: bad",)}
    turn = 2
    while not lease(log).failed_shards:
        log.publish(opens("a", turn, tries=2), report("a", turn, want=1))
        (assignment,) = (
            assignment for assignment in lease(log).assignments if assignment.holder == ("a", turn)
        )
        if assignment.shards == ((1, 2),):
            log.publish(died("a", turn), exited("a", turn, code=-11, signal="SIGSEGV"))
            turn += 1
        else:
            log.publish(
                report("a", turn, done=(Taken(token=assignment.token, shards=assignment.shards),))
            )
    assert lease(log).failed_shards == ((1, 2),)
    log.publish(report("b", done=done(2, 5, 6), want=1))
    last = grants(log, "b")[-1]
    assert (last.shards, last.failed_count, last.failed) == (
        (),
        1,
        (FailedShard(number=1, reason="SIGSEGV"),),
    )


@pytest.mark.parametrize(
    "end",
    [
        {"code": -9, "signal": "SIGKILL"},
        {"code": -15},
        {"code": 75},
        {"code": 143},
        {"code": 0, "expected": True},
        {"code": 1, "expected": True},
    ],
)
def test_external_or_expected_exit_does_not_count_against_shard(end: dict[str, object]) -> None:
    log = two_busy_workers(tries=1)
    log.publish(died("a"), exited("a", **end))
    assert not lease(log).failures
    assert lease(log).returned_shards == ((0, 5),)


def test_requeued_shards_are_granted_first() -> None:
    log = two_busy_workers(tries=1)
    log.publish(report("a", failed=(FailedShard(number=3, reason="no", token=1),)))
    assert lease(log).failed_shards == ((3, 4),)
    log.publish(ShardsRequeued(lease="l", shards=(3, 4)), report("b", want=1))
    assert grants(log, "b")[-1].shards == ((3, 4),)
    assert not lease(log).failures


def test_different_source_for_same_lease_is_rejected() -> None:
    log = two_busy_workers(source="x")
    log.publish(
        opens("c", source="y"), report("c", want=1), opens("d", shards=11), report("d", want=1)
    )
    assert (
        grants(log, "c")[-1].refused == "this worker has different items or a different item order"
    )
    assert grants(log, "d")[-1].refused == "the lease has 10 items, but this worker has 11"


def test_run_fails_when_script_fails_on_every_shard() -> None:
    log = make_harness()
    for incarnation in range(1, 5):
        assert not log.events(RunEndRequested)
        log.publish(opens("a", incarnation), report("a", incarnation, want=1))
        log.publish(
            WorkerFailed(worker="a", incarnation=incarnation, error="NameError: x", traceback=""),
            exited("a", incarnation),
        )
    (end,) = log.events(RunEndRequested)
    assert (end.outcome, end.reason) == (
        "failed",
        "lease 'l' had 4 failures and no completed shard; last error: NameError: x",
    )


@pytest.mark.parametrize(
    ("outcome", "how", "left"),
    [
        ("failed", {}, 9),
        ("stopped", {}, 9),
        ("failed", {"fresh": True}, 10),
        ("completed", {}, 10),
        ("completed", {"resume": True}, 9),
    ],
)
def test_new_run_continues_unfinished_lease(outcome: str, how: dict[str, bool], left: int) -> None:
    log = two_busy_workers(tries=1)
    log.publish(report("a", done=done(1, 0), failed=(FailedShard(number=3, reason="no", token=1),)))
    log.publish(
        JobFinished(run="r1", outcome=outcome), JobSubmitted(run="r2", script="t.py", **how)
    )
    log.publish(opens("a", 2, run="r2", tries=1))
    assert sum(map(ranges.size, lease(log).grantable_shards)) == left
    log.publish(opens("b", 2, run="r2", shards=11, tries=1), report("b", 2, run="r2", want=1))
    assert grants(log, "b")[-1].refused


OLD, NEW = {"t.py": "old"}, {"t.py": "new"}


@pytest.mark.parametrize(
    ("completed", "code", "how", "is_refused"),
    [
        ((0,), NEW, {}, True),
        ((0,), NEW, {"resume": True}, True),
        ((0,), OLD, {"args": ("--model=other",)}, True),
        ((0,), OLD, {}, False),
        ((0,), OLD | {"another.py": "new"}, {}, False),
        ((0,), NEW, {"explicit_resume": True, "args": ("--model=other",)}, False),
        ((0,), NEW, {"fresh": True}, False),
        ((), NEW, {}, False),
    ],
)
def test_results_of_other_code_are_kept_only_on_request(
    completed: tuple[int, ...], code: dict[str, str], how: dict, is_refused: bool
) -> None:
    log = make_harness()
    log.publish(opens("a", code=OLD), report("a", want=1))
    log.publish(report("a", done=done(1, *completed)), JobFinished(run="r1", outcome="stopped"))
    log.publish(JobSubmitted(run="r2", script="/elsewhere/t.py", **how))
    log.publish(opens("b", run="r2", code=code), report("b", run="r2", want=1))
    (grant,) = grants(log, "b")
    assert (grant.has_other_code, bool(grant.shards)) == (is_refused, not is_refused)


def test_worker_with_other_code_is_refused_before_the_first_result() -> None:
    log = make_harness()
    log.publish(opens("a", code=OLD), opens("b", code=NEW))
    log.publish(report("a", want=1), report("b", want=1))
    assert grants(log, "a")[-1].shards
    assert grants(log, "b")[-1].has_other_code


def test_new_run_with_different_source_restarts_lease() -> None:
    log = two_busy_workers()
    log.publish(report("a", done=done(1, 0)), JobFinished(run="r1", outcome="failed"))
    log.publish(JobSubmitted(run="r2", script="t.py"), opens("a", 2, run="r2", shards=11))
    assert (lease(log).total_shards, lease(log).completed_shards) == (11, ())


# Randomized simulation


@dataclasses.dataclass
class Worker:
    """A simulated worker with the (token, shard) pairs that it believes it holds."""

    name: str
    incarnation: int = 1
    events_read: int = 0
    holding: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    alive: bool = True


def assert_partitioned(one: LeaseState) -> None:
    """Assert that each shard of the lease is in exactly one state."""
    parts = [
        one.returned_shards,
        one.new_shards,
        one.shards_to_retry,
        one.completed_shards,
        one.failed_shards,
        *(assignment.shards for assignment in one.assignments),
    ]
    assert sum(map(ranges.size, parts)) == one.total_shards
    assert ranges.union(*parts) == ((0, one.total_shards),)


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_HISTORIES", "10"))))
def test_each_shard_completes_once_under_random_faults(seed: int) -> None:
    """Workers acknowledge late or twice, fail, freeze and die, while services restart and events
    are lost.

    Granting a shard and removing it from the queue must be atomic
    (intelligent-machine-learning/dlrover PR#86). Progress must survive the death of any process
    (horovod/horovod#3143). There may be fewer shards than workers (pytorch/pytorch#49172).
    """
    rng = random.Random(seed)
    log, workers = make_harness(), [Worker(name) for name in "abcd"]
    total = rng.choice((1, 7, 60))
    for worker in workers:
        log.publish(opens(worker.name, shards=total, tries=1000))
    rounds = 0
    while not lease(log).is_finished:
        rounds += 1
        assert rounds < 20_000, "the lease did not finish"
        worker = rng.choice(workers)
        _receive_grants(log, worker)
        _random_action(log, worker, rng, total, fault_free=rounds > 2000)
        assert_partitioned(lease(log))
        log.lose = rng.random() < 0.1
        if rng.random() < 0.05:
            before = log.state.leases
            log.restart(ShardsState("j"))
            assert log.state.leases == before
        log.tick(rng.choice((0.25, 3.0)))
    seqs = [
        dataclasses.make_dataclass("Logged", ["event", "seq"])(event, n)
        for n, (event, _) in enumerate(log.log, 1)
    ]
    results, settled = results_of(seqs, "l")
    assert (settled, results) == (total, {number: b"%d" % number for number in range(total)})


def _receive_grants(log: ReducerHarness[ShardsState], worker: Worker) -> None:
    events = log.events(LeaseGranted)
    for event in events[worker.events_read :]:
        for grant in event.grants:
            if (grant.worker, grant.incarnation) == (worker.name, worker.incarnation):
                worker.holding += [(event.token, number) for number in ranges.numbers(grant.shards)]
    worker.events_read = len(events)


def _random_action(
    log: ReducerHarness[ShardsState],
    worker: Worker,
    rng: random.Random,
    total: int,
    *,
    fault_free: bool,
) -> None:
    name, incarnation = worker.name, worker.incarnation
    what = (
        "report"
        if fault_free
        else rng.choice(("report", "report", "report", "fail", "stop", "kill", "lost", "leave"))
    )
    # Failures before any progress would fail the whole run.
    has_succeeded = lease(log).has_succeeded
    match what:
        case "report":
            now = worker.holding[: rng.randint(0, 5)]
            if rng.random() < 0.8:  # Otherwise, the worker reports these shards again later.
                worker.holding = worker.holding[len(now) :]
            results = tuple(ShardResult(number=n, token=t, value=b"%d" % n) for t, n in now)
            log.publish(
                ResultsPublished(
                    run="r1", lease="l", worker=name, incarnation=incarnation, results=results
                )
            )
            acknowledged = tuple(Taken(token=t, shards=((n, n + 1),)) for t, n in now)
            log.publish(
                report(
                    name,
                    incarnation,
                    done=acknowledged,
                    want=rng.randint(0, 9),
                    results=len(results),
                )
            )
        case "fail" if worker.holding and has_succeeded:
            token, number = worker.holding.pop(0)
            log.publish(
                report(
                    name,
                    incarnation,
                    failed=(FailedShard(number=number, reason="no", token=token),),
                )
            )
        case "stop":
            log.publish(
                ProcessStateChanged(
                    worker=name, incarnation=incarnation, node=f"n{name}", state=rng.choice("TR")
                )
            )
        case "lost":
            log.publish(AgentLeft(node=f"n{name}"))
        case "leave":
            log.publish(report(name, incarnation, left=True))
        case "kill":
            log.publish(died(name, incarnation))
            # The worker's last report arrives after the report of its death.
            if rng.random() < 0.5:
                log.publish(
                    report(
                        name,
                        incarnation,
                        done=tuple(Taken(token=t, shards=((n, n + 1),)) for t, n in worker.holding),
                    )
                )
            log.publish(
                exited(name, incarnation, code=1 if has_succeeded and rng.random() < 0.5 else -9)
            )
            worker.incarnation, worker.holding = incarnation + 1, []
            log.publish(
                WorkerStarted(worker=name, incarnation=incarnation + 1, node=f"n{name}", pid=1)
            )
            log.publish(opens(name, incarnation + 1, shards=total, tries=1000))

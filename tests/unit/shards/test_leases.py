"""Leased shards: each is done once whatever happens to workers and services; who is given what, when and why."""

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
    ResultsGiven,
    ShardResult,
    ShardsReported,
    ShardsRequeued,
    Taken,
    WorkerDying,
    WorkerExited,
    WorkerFailed,
    WorkerLeasing,
    WorkerStarted,
    WorkerStuck,
)
from reknit.leases import ranges
from reknit.leases.state import Lease, results_of
from reknit.services.shards.decide import decide
from reknit.services.shards.state import View
from support.services.reducer_harness import Desk


def desk(run: str = "r1") -> Desk[View]:
    log: Desk[View] = Desk(decide, View("j"))
    log.publish(JobSubmitted(run=run, script="t.py"))
    return log


def opens(worker: str, incarnation: int = 1, *, shards: int = 10, run: str = "r1", **more: object) -> WorkerLeasing:
    terms = {"lease": "l", "shards": shards, "items": shards, **more}
    return WorkerLeasing(worker=worker, incarnation=incarnation, node=f"n{worker}", run=run, **terms)


def says(worker: str, incarnation: int = 1, run: str = "r1", **what: object) -> ShardsReported:
    return ShardsReported(run=run, lease="l", worker=worker, incarnation=incarnation, **what)


def done(token: int, *numbers: int) -> tuple[Taken, ...]:
    return (Taken(token=token, shards=ranges.of(numbers)),)


def lease(log: Desk[View]) -> Lease:
    return log.state.leases.leases["l"]


def grants(log: Desk[View], worker: str) -> list[Grant]:
    return [g for event in log.events(LeaseGranted) for g in event.grants if g.worker == worker]


def died(worker: str, incarnation: int = 1) -> WorkerDying:
    return WorkerDying(worker=worker, incarnation=incarnation, node=f"n{worker}", pid=1)


def exited(worker: str, incarnation: int = 1, **how: object) -> WorkerExited:
    return WorkerExited(worker=worker, incarnation=incarnation, node=f"n{worker}", pid=1, **how)


def two_at_work(**more: object) -> Desk[View]:
    """`a` has shards 0 to 4 by token 1, `b` has 5 and 6 by token 2, 7 to 9 are free."""
    log = desk()
    log.publish(opens("a", **more), opens("b", **more), says("a", want=9), says("b", want=9))
    assert [grants(log, w)[-1].shards for w in "ab"] == [((0, 5),), ((5, 7),)]
    log.publish(*(says(w, returned=(Taken(token=0, shards=()),)) for w in "ab"))  # they are given nothing unasked
    return log


def test_who_asks_is_answered_at_once_with_a_part_of_what_is_left() -> None:
    log = desk()
    log.publish(opens("a", shards=100))
    (out,) = log.publish(says("a", want=4))
    assert out.expect_last == 0
    assert grants(log, "a")[-1].shards == ((0, 4),)
    log.publish(opens("b", shards=100), says("b", want=1000))
    assert grants(log, "b")[-1].shards == ((4, 28),)


def test_a_report_between_question_and_answer_takes_nothing_back() -> None:
    log = desk()
    log.lose = True
    log.publish(opens("a"), says("a", want=1), says("a"))
    log.lose = False
    log.tick(3.0)
    assert lease(log).held[0].shards == grants(log, "a")[-1].shards == ((0, 1),)


def test_shards_of_a_dead_worker_are_given_to_who_waits_at_once() -> None:
    log = two_at_work()
    log.publish(says("b", done=done(2, 5, 6), want=9))
    while lease(log).todo:
        log.publish(says("b", done=tuple(Taken(token=h.token, shards=h.shards) for h in lease(log).held[1:]), want=9))
    log.publish(says("b", done=tuple(Taken(token=h.token, shards=h.shards) for h in lease(log).held[1:]), want=9))
    assert grants(log, "b")[-1].shards == ((9, 10),)
    assert lease(log).asked  # nothing is free: it waits
    log.publish(died("a"))
    assert [grant.shards for grant in grants(log, "b")[-2:]] == [((0, 3),), ((3, 5),)]


def test_what_a_dead_worker_had_goes_unasked_to_those_that_have_a_store() -> None:
    log = two_at_work()
    log.publish(opens("c"), says("c", want=1), says("b", want=9), died("a"))
    assert grants(log, "b")[-1].shards == ((0, 5),)
    assert lease(log).held[-1].shards == ((0, 5),)
    (held,) = (one for one in lease(log).held if one.shards == ((0, 5),))
    log.publish(says("b", returned=(Taken(token=held.token, shards=held.shards),)))
    assert lease(log).again == ((0, 5),)  # not to it again: it sits on one that takes long


def test_after_the_last_step_of_a_training_shards_are_still_given_after_a_failure_none() -> None:
    for outcome, given in (("completed", 1), ("failed", 0)):
        log = desk()
        log.publish(JobFinished(run="r1", outcome=outcome), opens("a"), says("a", want=1))
        assert len(grants(log, "a")) == given


def test_a_late_acknowledgement_is_refused_and_one_that_comes_twice_counts_once() -> None:
    """nats-io/nats.go#1929, nats-io/nats-server#4786: late ones were believed, and work was done twice."""
    log = two_at_work()
    log.publish(says("a", done=done(1, 0)), says("a", done=done(1, 0)))
    assert (lease(log).done, lease(log).late) == (((0, 1),), 1)
    log.publish(died("a"), says("a", done=done(1, 1)))
    assert lease(log).done == ((0, 1),)
    log.publish(says("b", done=done(1, 2)), says("b", done=done(2, 0)))  # by a token, or of a shard, of another one
    assert (lease(log).done, lease(log).late) == (((0, 1),), 3)


def test_who_stands_still_keeps_its_shards_until_others_want_them() -> None:
    log = two_at_work()
    log.publish(WorkerStuck(worker="a", incarnation=1, node="na", state="T stopped"))
    log.publish(says("a", done=done(1, 0)))
    assert lease(log).done == ((0, 1),)
    log.publish(WorkerStuck(worker="a", incarnation=1, node="na", state="T stopped"))
    while lease(log).todo:
        log.publish(says("b", want=9))
    log.publish(says("b", want=9))
    assert lease(log).held[0].shards == ((3, 5),)  # what it began comes first
    log.publish(says("a", done=done(1, 1, 4)))  # awake again: the one is another's now, the other still its own
    assert lease(log).done == ((0, 1), (4, 5))
    assert lease(log).late == 1


@pytest.mark.parametrize("news", [AgentLeft(node="na"), AgentJoined(node="na", run="r1", host="h", pid=2, nproc=1)])
def test_who_is_out_of_sight_loses_its_shards_to_whoever_is_free(news: AgentLeft | AgentJoined) -> None:
    log = two_at_work()
    log.publish(news)
    assert [held.lapsed for held in lease(log).held] == [True, False]


def test_a_worker_that_was_started_anew_has_nothing_of_its_earlier_life() -> None:
    log = two_at_work()
    log.publish(WorkerStarted(worker="a", incarnation=2, node="na", pid=2))
    assert [held.holder for held in lease(log).held] == [("b", 1)]


def test_a_shard_that_fails_comes_last_and_is_set_aside_after_its_tries() -> None:
    log = two_at_work(tries=2)
    log.publish(
        says("a", done=done(1, 0)), WorkerFailed(worker="a", incarnation=1, error="ValueError: bad", traceback="")
    )
    assert lease(log).later == ((1, 2),)
    assert lease(log).again == ((2, 5),)
    log.publish(exited("a", code=1))
    assert lease(log).failures == {1: ("ValueError: bad",)}  # told twice, counted once
    turn = 2
    while not lease(log).set_aside:
        log.publish(opens("a", turn, tries=2), says("a", turn, want=1))
        (held,) = (held for held in lease(log).held if held.holder == ("a", turn))
        if held.shards == ((1, 2),):
            log.publish(died("a", turn), exited("a", turn, code=-11, signal="SIGSEGV"))
            turn += 1
        else:
            log.publish(says("a", turn, done=(Taken(token=held.token, shards=held.shards),)))
    assert lease(log).set_aside == ((1, 2),)
    log.publish(says("b", done=done(2, 5, 6), want=1))
    last = grants(log, "b")[-1]
    assert (last.shards, last.set_aside, last.failed) == ((), 1, (FailedShard(number=1, reason="SIGSEGV"),))


@pytest.mark.parametrize(
    "end",
    [{"code": -9, "signal": "SIGKILL"}, {"code": -15}, {"code": 0, "expected": True}, {"code": 1, "expected": True}],
)
def test_a_shard_is_not_to_blame_for_what_others_did_to_its_worker(end: dict[str, object]) -> None:
    log = two_at_work(tries=1)
    log.publish(died("a"), exited("a", **end))
    assert not lease(log).failures
    assert lease(log).again == ((0, 5),)


def test_shards_are_requeued_and_come_first() -> None:
    log = two_at_work(tries=1)
    log.publish(says("a", failed=(FailedShard(number=3, reason="no", token=1),)))
    assert lease(log).set_aside == ((3, 4),)
    log.publish(ShardsRequeued(lease="l", shards=(3, 4)), says("b", want=1))
    assert grants(log, "b")[-1].shards == ((3, 4),)
    assert not lease(log).failures


def test_another_source_under_the_same_name_is_refused_with_the_difference() -> None:
    log = two_at_work(source="x")
    log.publish(opens("c", source="y"), says("c", want=1), opens("d", shards=11), says("d", want=1))
    assert grants(log, "c")[-1].refused == "other items there than here, or in another order"
    assert grants(log, "d")[-1].refused == "10 items there, 11 here"


def test_a_run_fails_whose_script_fails_on_every_shard() -> None:
    log = desk()
    for life in range(1, 5):
        assert not log.events(JobFinished)
        log.publish(opens("a", life), says("a", life, want=1))
        log.publish(WorkerFailed(worker="a", incarnation=life, error="NameError: x", traceback=""), exited("a", life))
    (end,) = log.events(JobFinished)
    assert (end.outcome, end.reason) == (
        "failed",
        "no shard of lease 'l' was done, and 4 times one failed: NameError: x",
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
def test_a_new_run_goes_on_with_what_the_one_before_did_not_finish(
    outcome: str, how: dict[str, bool], left: int
) -> None:
    log = two_at_work(tries=1)
    log.publish(says("a", done=done(1, 0), failed=(FailedShard(number=3, reason="no", token=1),)))
    log.publish(JobFinished(run="r1", outcome=outcome), JobSubmitted(run="r2", script="t.py", **how))
    log.publish(opens("a", 2, run="r2", tries=1))
    assert sum(map(ranges.size, lease(log).free)) == left
    log.publish(opens("b", 2, run="r2", shards=11, tries=1), says("b", 2, run="r2", want=1))
    assert grants(log, "b")[-1].refused


def test_a_new_run_with_another_source_begins_anew() -> None:
    log = two_at_work()
    log.publish(says("a", done=done(1, 0)), JobFinished(run="r1", outcome="failed"))
    log.publish(JobSubmitted(run="r2", script="t.py"), opens("a", 2, run="r2", shards=11))
    assert (lease(log).total, lease(log).done) == (11, ())


# ------------------------------------------------------------------------------------------------------- simulated


@dataclasses.dataclass
class Worker:
    """A worker as the log sees it: what it holds as far as it knows, and what it has done of that."""

    name: str
    life: int = 1
    heard: int = 0
    hand: list[tuple[int, int]] = dataclasses.field(default_factory=list)
    alive: bool = True


def whole(one: Lease) -> None:
    """Each shard is in exactly one place."""
    parts = [one.again, one.todo, one.later, one.done, one.set_aside, *(held.shards for held in one.held)]
    assert sum(map(ranges.size, parts)) == one.total
    assert ranges.union(*parts) == ((0, one.total),)


@pytest.mark.parametrize("seed", range(int(os.environ.get("REKNIT_HISTORIES", "10"))))
def test_each_shard_is_done_once_whatever_happens(seed: int) -> None:
    """Workers ask, acknowledge late and twice, fail, freeze and die; services are killed; publications get lost.

    Taking a shard and removing it from what is left are one thing (intelligent-machine-learning/dlrover PR#86),
    progress belongs to nobody who may die (horovod/horovod#3143), and there may be fewer shards than workers
    (pytorch/pytorch#49172).
    """
    chance = random.Random(seed)
    log, workers = desk(), [Worker(name) for name in "abcd"]
    total = chance.choice((1, 7, 60))
    for worker in workers:
        log.publish(opens(worker.name, shards=total, tries=1000))
    rounds = 0
    while not lease(log).over:
        rounds += 1
        assert rounds < 20_000, "it does not come to its end"
        worker = chance.choice(workers)
        _hear(log, worker)
        _live(log, worker, chance, total, calm=rounds > 2000)
        whole(lease(log))
        log.lose = chance.random() < 0.1
        if chance.random() < 0.05:
            before = log.state.leases
            log.restart(View("j"))
            assert log.state.leases == before
        log.tick(chance.choice((0.25, 3.0)))
    seqs = [dataclasses.make_dataclass("Logged", ["event", "seq"])(event, n) for n, (event, _) in enumerate(log.log, 1)]
    results, settled = results_of(seqs, "l")
    assert (settled, results) == (total, {number: b"%d" % number for number in range(total)})


def _hear(log: Desk[View], worker: Worker) -> None:
    events = log.events(LeaseGranted)
    for event in events[worker.heard :]:
        for grant in event.grants:
            if (grant.worker, grant.incarnation) == (worker.name, worker.life):
                worker.hand += [(event.token, number) for number in ranges.numbers(grant.shards)]
    worker.heard = len(events)


def _live(log: Desk[View], worker: Worker, chance: random.Random, total: int, *, calm: bool) -> None:
    name, life = worker.name, worker.life
    what = "report" if calm else chance.choice(("report", "report", "report", "fail", "stop", "kill", "lost", "leave"))
    moved = lease(log).moved  # else it is the script that fails, and the run with it
    match what:
        case "report":
            now = worker.hand[: chance.randint(0, 5)]
            if chance.random() < 0.8:  # else it will say so once more
                worker.hand = worker.hand[len(now) :]
            results = tuple(ShardResult(number=n, token=t, value=b"%d" % n) for t, n in now)
            log.publish(ResultsGiven(run="r1", lease="l", worker=name, incarnation=life, results=results))
            told = tuple(Taken(token=t, shards=((n, n + 1),)) for t, n in now)
            log.publish(says(name, life, done=told, want=chance.randint(0, 9), results=len(results)))
        case "fail" if worker.hand and moved:
            token, number = worker.hand.pop(0)
            log.publish(says(name, life, failed=(FailedShard(number=number, reason="no", token=token),)))
        case "stop":
            log.publish(WorkerStuck(worker=name, incarnation=life, node=f"n{name}", state=chance.choice("TR")))
        case "lost":
            log.publish(AgentLeft(node=f"n{name}"))
        case "leave":
            log.publish(says(name, life, left=True))
        case "kill":
            log.publish(died(name, life))
            if chance.random() < 0.5:  # its last words come later than the news of its death
                log.publish(says(name, life, done=tuple(Taken(token=t, shards=((n, n + 1),)) for t, n in worker.hand)))
            log.publish(exited(name, life, code=1 if moved and chance.random() < 0.5 else -9))
            worker.life, worker.hand = life + 1, []
            log.publish(WorkerStarted(worker=name, incarnation=life + 1, node=f"n{name}", pid=1))
            log.publish(opens(name, life + 1, shards=total, tries=1000))

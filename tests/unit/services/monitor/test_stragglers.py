"""Tests for the straggler rule of restart mode, with samples from simulated ranks."""

from __future__ import annotations

import random
from collections.abc import Callable

import pytest

from reknit._compat.flight_recorder import Counters, running_collectives
from reknit.events import (
    Alert,
    JobSubmitted,
    Member,
    NodeHeartbeat,
    NodeJudged,
    Waits,
    WaitWindow,
    WorkerHeartbeat,
    WorkerStarted,
    WorldChanged,
)
from reknit.services.monitor.decide import decide
from reknit.services.monitor.rules.stragglers import (
    LOST_TIME,
    SLOW_NODE_LOST_TIME,
    SLOW_RANK_RELEASE,
    find_delays,
)
from reknit.services.monitor.state import View
from reknit.worker.restart.wait_sampler import SAMPLE_INTERVAL, WaitSampler
from support.services.reducer_harness import ReducerHarness
from support.services.watched import fresh

Work = Callable[[int, int], float]
"""Takes a rank and a step, and returns the seconds that the rank needs before it reaches the step's
all-reduce.
"""


def simulate(
    work: Work,
    seconds: int,
    *,
    ranks: int = 4,
    all_reduce: float = 0.01,
    limit: float = LOST_TIME.raise_at,
) -> dict[int, list[int]]:
    """Return the seconds at which each rank is named as a straggler.

    The ranks' clocks are unrelated.
    """
    steps = [(0.0, work_of_step(work, ranks, 0))]
    while steps[-1][0] <= seconds + 1:
        steps.append(
            (steps[-1][0] + max(steps[-1][1]) + all_reduce, work_of_step(work, ranks, len(steps)))
        )
    reports: list[dict[int, Waits]] = [{} for _ in range(seconds)]
    for rank in range(ranks):
        sampler, generator, step = WaitSampler(), random.Random(rank), 0
        now, offset = generator.uniform(0, 3), generator.uniform(0, 1e6)
        while now < seconds:
            while steps[step + 1][0] <= now:
                step += 1
            waiting = now >= steps[step][0] + steps[step][1][rank]
            sampler.add(now + offset, (step, waiting), [step] if waiting else [])
            if sampler.waits is not None:
                reports[int(now)][rank] = sampler.waits
            now += SAMPLE_INTERVAL * generator.uniform(0.5, 1.5)
    named: dict[int, list[int]] = {}
    for second, waits in enumerate(reports):
        for rank, delay in find_delays(waits).items():
            if delay.exceeds(limit):
                named.setdefault(rank, []).append(second)
    return named


def work_of_step(work: Work, ranks: int, step: int) -> list[float]:
    return [work(rank, step) for rank in range(ranks)]


@pytest.mark.parametrize("step_seconds", [0.03, 0.25, 1.0, 5.0])
@pytest.mark.parametrize(("ranks", "slow"), [(2, 1), (4, 0), (4, 2)])
def test_rank_that_is_30_percent_slower_is_named_within_a_minute(
    step_seconds: float, ranks: int, slow: int
) -> None:
    def work(rank: int, _step: int) -> float:
        return step_seconds * (1.3 if rank == slow else 1.0)

    named = simulate(work, 60, ranks=ranks, all_reduce=min(0.01, step_seconds / 20))
    assert list(named) == [slow]


@pytest.mark.slow
def test_all_ranks_of_a_slow_node_are_named_among_512() -> None:
    named = simulate(
        lambda rank, _: 0.65 if rank // 8 == 40 else 0.5, 50, ranks=512, all_reduce=0.05
    )
    assert sorted(named) == list(range(320, 328))


def test_no_rank_is_named_when_all_ranks_spend_half_of_their_time_in_collectives() -> None:
    """The sampling error is largest in this case, and the step time equals the mean sampling
    interval.
    """
    assert simulate(lambda *_: 0.05, 300, ranks=32, all_reduce=0.05) == {}


@pytest.mark.parametrize(
    ("every", "seconds"), [(5, 0.4), (20, 2.0), (10, 8.0), (10, 18.0), (100, 25.0), (100, 300.0)]
)
def test_rank_0_is_not_named_when_it_evaluates(every: int, seconds: float) -> None:
    assert (
        simulate(
            lambda rank, step: 0.2 + (seconds if rank == 0 and step % every == every - 1 else 0),
            600,
        )
        == {}
    )


@pytest.mark.parametrize(
    ("every", "seconds", "named"), [(20, 2.0, [3]), (150, 15.0, []), (150, 300.0, [])]
)
def test_another_rank_is_named_only_when_it_pauses_frequently(
    every: int, seconds: float, named: list[int]
) -> None:
    found = simulate(
        lambda rank, step: 0.2 + (seconds if rank == 3 and step % every == every - 1 else 0), 600
    )
    assert list(found) == named


def test_straggler_is_named_while_rank_0_also_evaluates() -> None:
    def work(rank: int, step: int) -> float:
        return 0.26 if rank == 2 else 0.2 + (1.0 if rank == 0 and step % 50 == 49 else 0)

    assert list(simulate(work, 60)) == [2]


def test_sampler_ignores_a_collective_that_never_appears_to_complete() -> None:
    sampler = WaitSampler()
    for tick in range(16 * 61):
        running = ["stale", tick] if tick % 4 else ["stale"]
        sampler.add(tick / 16, tick, running)
        sampler.add_stack(
            tick / 16, "all_reduce" if tick % 4 else "forward" if tick % 12 else "step", running
        )
    assert sampler.waits == Waits((WaitWindow(0.75),) * 4, "forward")


@pytest.mark.parametrize(
    ("enqueued", "started", "completed", "running"),
    [(7, -1, 7, False), (7, -1, 6, True), (1, -1, -1, True), (9, 6, 6, False), (9, 7, 6, True)],
)
def test_queued_collective_counts_only_if_starts_are_not_recorded(
    enqueued: int, started: int, completed: int, *, running: bool
) -> None:
    counters = Counters(enqueued, started, completed, is_nccl=True)
    assert bool(running_collectives([counters])) == running


def test_slow_ranks_of_a_node_share_one_alert_until_they_recover() -> None:
    job = ReducerHarness[View](decide, fresh())
    members = tuple(
        Member(worker=f"{n}-{i}", incarnation=1, node=n, pid=1, address="")
        for n in "abc"
        for i in (0, 1)
    )
    job.publish(JobSubmitted(run="r", script="train.py", mode="restart"))
    job.publish(*(WorkerStarted(m.worker, 1, m.node, 1) for m in members))
    job.publish(
        WorldChanged(
            generation=1, run="r", mode="restart", reason="", status="running", members=members
        )
    )

    def run(seconds: float, waiting: dict[str, float]) -> list[Alert]:
        for _ in range(int(seconds)):
            for m in members:
                waits = Waits((WaitWindow(waiting.get(m.worker, 0.4)),) * 4, f"stack of {m.worker}")
                job.heartbeat(
                    NodeHeartbeat(
                        node=m.node, ranks=(WorkerHeartbeat(m.worker, 1, 0, 0, 0, waits=waits),)
                    )
                )
            job.tick(1.0)
        return [alert for alert in job.events(Alert) if alert.alert == "straggler"]

    assert run(5, {"b-1": 0.3}) == []
    (alert,) = run(5, {"b-0": 0.2, "b-1": 0.1})
    assert (alert.subject, alert.details) == ("b", "stack of b-1")
    assert alert.reason == (
        "rank 3 on b is slow: the other ranks spent 30% of the last 40 s waiting for it, "
        "which is 75% of their time in collectives; also slow on this node: rank 2"
    )
    assert run(2 * SLOW_RANK_RELEASE, {"b-1": 0.3}) == [alert]
    assert [alert.state for alert in run(2 * SLOW_RANK_RELEASE, {})] == ["raised", "cleared"]


@pytest.mark.parametrize("step_seconds", [0.1, 1.0, 3.0])
@pytest.mark.parametrize(("factor", "qualifies"), [(2.0, True), (1.4, False)])
def test_node_that_is_twice_as_slow_qualifies_without_interruption(
    step_seconds: float, factor: float, qualifies: bool
) -> None:
    def work(rank: int, _step: int) -> float:
        return step_seconds * (factor if rank else 1.0)

    named = simulate(work, 200, ranks=2, all_reduce=step_seconds / 10, limit=SLOW_NODE_LOST_TIME)
    assert set(named[1]) >= set(range(60, 200)) if qualifies else not named


@pytest.mark.parametrize("interruption", ["restart", "expiry"])
def test_slow_node_is_proposed_after_two_minutes_and_again_when_the_proposal_ends(
    interruption: str,
) -> None:
    job = ReducerHarness[View](decide, fresh())
    job.publish(JobSubmitted(run="r", script="train.py", mode="restart", predict_failures="act"))

    def start(attempt: int) -> None:
        members = tuple(
            Member(worker=f"{n}-0", incarnation=attempt, node=n, pid=1, address="") for n in "ab"
        )
        job.publish(*(WorkerStarted(m.worker, attempt, m.node, 1) for m in members))
        job.publish(WorldChanged(attempt, "r", "running", mode="restart", members=members))

    def proposals_after(seconds: int, lost: float) -> list[str]:
        for _ in range(seconds):
            for m, waiting in zip(job.state.status.members, (lost, 0.0), strict=True):
                rank = WorkerHeartbeat(
                    m.worker, m.incarnation, 0, 0, 0, waits=Waits((WaitWindow(waiting),) * 4)
                )
                job.heartbeat(NodeHeartbeat(node=m.node, ranks=(rank,)))
            job.tick(1.0)
        return [a.target for a in job.events(Alert) if (a.state, a.remedy) == ("raised", "replace")]

    start(1)
    assert proposals_after(130, 0.3) == []
    assert proposals_after(115, 0.5) == []
    assert proposals_after(10, 0.5) == ["b"]
    if interruption == "restart":
        start(2)
        proposals_after(2, 0.0)
    else:
        job.publish(NodeJudged("b", "r", "expired", until=job.state.broker_time))
    assert proposals_after(150, 0.5) == ["b", "b"]

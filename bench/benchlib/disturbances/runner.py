"""Applies the cases to jobs of both launchers, and observes the outcomes.

Starting a job takes far more CPU time than training does. Several pairs of jobs therefore run
concurrently, and a job that a case has left unharmed also serves the next case with the same setup.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence

from benchlib.disturbances.cases import Case
from benchlib.disturbances.faults import NoEffect
from benchlib.disturbances.job import (
    SAVE_EVERY_STEPS,
    Cluster,
    DisturbedJob,
    ReknitJob,
    Setup,
    TorchrunJob,
)
from benchlib.disturbances.results import Outcome, Row, describe, misses, steps_rolled_back
from benchlib.soak.commands import Timeline, holds_within, wait_for
from harness.waiting import WaitFailed
from support.faulty_file_system import FuseUnavailable

_OBSERVATION_AFTER_START = 75.0
"""This outlasts a timeout of 60 s, such as reknit's for a node or torchrun's for its store, that is
never canceled.
"""
_OBSERVATION_AFTER_END = 20.0
_RECOVERY_TIMEOUT = 150.0
"""Seconds after the end of a disturbance at which a job that does not train counts as hanging."""
_STEPS_TO_SURVIVE = 15
_RECENT_SECONDS = 5.0
_CONCURRENT_STARTS = 2
_TIMED_AT_ONCE = 2
_MAX_SERIES = 4
"""Longer series of cases with the same setup are split, so that no single series determines the
total duration.
"""

_Jobs = dict[type[DisturbedJob], DisturbedJob]


async def observe(job: DisturbedJob, case: Case) -> Outcome:
    """Disturb a job, and watch it until its outcome is certain."""
    attempts = job.attempts()
    last_undisturbed = max(0, len(job.steps()) - 1)
    started = time.monotonic()
    await case.disturb(job)
    ended = time.monotonic()
    trained_meanwhile = job.has_trained_within(_RECENT_SECONDS)

    await holds_within(
        max(started + _OBSERVATION_AFTER_START - ended, _OBSERVATION_AFTER_END), job.has_ended
    )
    goal = len(job.steps()) + _STEPS_TO_SURVIVE
    await holds_within(
        ended + _RECOVERY_TIMEOUT - time.monotonic(),
        lambda: len(job.steps()) >= goal or job.has_ended(),
    )
    survived = len(job.steps()) >= goal and not job.has_ended()

    records = job.steps()[last_undisturbed:]
    steps = [record.step for record in records]
    pause = None
    if survived:
        pause = round(
            max(after.time - before.time for before, after in itertools.pairwise(records)), 1
        )
    else:
        steps.append(job.saved_steps())  # A new submission would start with this step.
    return Outcome(
        survived=survived,
        restarts=job.attempts() - attempts,
        steps_lost=steps_rolled_back(steps),
        pause_seconds=pause,
        trained_meanwhile=trained_meanwhile,
        exited=job.has_ended(),
        exit_codes=job.exit_codes(),
    )


class Runner:
    """Runs cases on a cluster, and prints each result on stderr as soon as it is known."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._timeline = Timeline(cluster.directory / "timeline.log")
        self._starts = asyncio.Semaphore(_CONCURRENT_STARTS)
        self._rows: dict[str, Row] = {}

    async def run(self, cases: Sequence[Case], parallel: int) -> list[Row]:
        """Return the row of each case. At most `parallel` cases run concurrently."""
        slots = asyncio.Semaphore(parallel)

        async def run_in_slot(series: list[Case]) -> None:
            async with slots:
                await self._run_series(series)

        async with asyncio.TaskGroup() as tasks:
            for series in _into_series([case for case in cases if not case.is_timed]):
                tasks.create_task(run_in_slot(series))
        slots = asyncio.Semaphore(min(parallel, _TIMED_AT_ONCE))
        async with asyncio.TaskGroup() as tasks:
            for case in cases:
                if case.is_timed:
                    tasks.create_task(run_in_slot([case]))
        return [self._rows[case.name] for case in cases]

    async def _run_series(self, cases: Sequence[Case]) -> None:
        """Run cases that have the same setup, one after the other."""
        jobs: _Jobs = {}
        try:
            for case in cases:
                async with asyncio.TaskGroup() as tasks:
                    ours = tasks.create_task(self._measure(ReknitJob, case, jobs))
                    theirs = tasks.create_task(self._measure(TorchrunJob, case, jobs))
                row = Row(case.name, ours.result(), theirs.result())
                self._rows[case.name] = row
                verdict = "FAILED" if misses(row, case.target) else "ok"
                self._timeline.log(
                    f"{case.name}: {verdict} (reknit: {describe(row.reknit)}; torchrun: "
                    f"{describe(row.torchrun)})"
                )
        finally:
            for job in jobs.values():
                job.close()

    async def _measure(self, kind: type[DisturbedJob], case: Case, jobs: _Jobs) -> Outcome | None:
        """Apply a case to a job in `jobs` or to a new job, and keep the job if it is unharmed."""
        outcome = None
        try:
            if kind not in jobs:
                jobs[kind] = kind(self._cluster, case.setup, case.name)
                await self._start(jobs[kind])
            if not case.setup.absent_nodes:
                await _wait_for_middle_of_interval(jobs[kind])
            self._timeline.log(
                f"{case.name}: disturbing the job in {jobs[kind].directory}", show=False
            )
            outcome = await observe(jobs[kind], case)
        except (NoEffect, WaitFailed, FuseUnavailable, OSError) as error:
            self._timeline.log(f"{case.name}: failed to measure {kind.launcher}: {error}")
        is_reusable = outcome is not None and outcome.is_unharmed
        if not is_reusable and kind in jobs:
            jobs.pop(kind).close()
        return outcome

    async def _start(self, job: DisturbedJob) -> None:
        async with self._starts:
            job.start()
            if job.setup.absent_nodes:
                return
            await job.wait_until_training()
        await job.warm_up()


async def _wait_for_middle_of_interval(job: DisturbedJob) -> None:
    """Wait until a failure would cost torchrun's script the average number of steps."""
    # A return to step 0 must cost more than that.
    earliest = max(job.steps()[-1].step, SAVE_EVERY_STEPS)
    middle = earliest + (SAVE_EVERY_STEPS // 2 - 1 - earliest) % SAVE_EVERY_STEPS
    await wait_for(f"step {middle}", lambda: job.steps()[-1].step >= middle)


def _into_series(cases: Sequence[Case]) -> list[list[Case]]:
    """Group the cases by their setup, and return the longest series first."""
    by_setup: dict[Setup, list[Case]] = {}
    for case in cases:
        by_setup.setdefault(case.setup, []).append(case)
    series = [
        group[i : i + _MAX_SERIES]
        for group in by_setup.values()
        for i in range(0, len(group), _MAX_SERIES)
    ]
    return sorted(series, key=len, reverse=True)

"""Tests the durations and step counts of a script whose host runs ahead of the device."""

from __future__ import annotations

import itertools
import re
import signal

import pytest

from support.gpu_jobs import GpuJobs, Reference, reports
from support.launchers import Command, until_or_exit

pytestmark = pytest.mark.gpu


def test_sigterm_saves_within_a_few_steps(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.start("gpu=2 batches=100 item=forward trace", flags="--shutdown-timeout 20")
    job.until('STEP {"step": 3,')
    job.signal(signal.SIGTERM)
    launched = len(reports("STEP", job)[0])
    gpu_jobs.finish(job, code=128 + signal.SIGTERM)
    saved = re.search(r"saved step (\d+) before stopping", job.shown)
    assert saved, job.shown
    assert int(saved[1]) <= launched + 2, job.shown


def test_snapshot_cost_excludes_queued_kernels(gpu_jobs: GpuJobs) -> None:
    """The automatic interval is proportional to this cost. The first snapshots follow steps that have synchronized."""
    job = gpu_jobs.start("gpu=1.5 item=forward every=3", REKNIT_LOG_LEVEL="debug")

    def costs() -> list[str]:
        return re.findall(r"snapshot taken.*step=9 .*seconds=([\d.]+)", job.shown)

    until_or_exit([job], costs, "the snapshot of step 9")
    assert float(costs()[0]) < 0.75, job.shown


def costs_per_step(job: Command | Reference) -> list[tuple[int, int]]:
    return [
        (after["syncs"] - before["syncs"], after["launches"] - before["launches"])
        for before, after in itertools.pairwise(reports("STEP", job)[0])
    ]


@pytest.mark.emulated
def test_ordinary_step_adds_no_synchronization(gpu_jobs: GpuJobs) -> None:
    """With such long steps, this includes coordination points. Recorded steps and the start of an epoch wait."""
    options = "item=forward trace"
    actual = costs_per_step(gpu_jobs.run(f"{options} gpu=0.3 every=100"))
    expected = costs_per_step(gpu_jobs.reference(f"{options} gpu=0.01"))
    unchanged = sum(ours == theirs for ours, theirs in zip(actual, expected, strict=True))
    assert unchanged > len(expected) / 2, (actual, expected)

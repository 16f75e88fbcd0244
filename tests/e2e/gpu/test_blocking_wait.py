"""Hang detection works with ``TORCH_NCCL_BLOCKING_WAIT=1``, although torch updates no counters."""

from __future__ import annotations

import re

import pytest

from support.gpu_jobs import GpuJobs, results

pytestmark = pytest.mark.gpu


def test_healthy_job_is_not_stuck(gpu_jobs: GpuJobs) -> None:
    """The ranks are nearly always in a collective, and then compute without one."""
    job = gpu_jobs.run(
        script="gpu_slow_collectives",
        flags="--stuck-after 6 --max-restarts 0",
        TORCH_NCCL_BLOCKING_WAIT="1",
    )
    assert results(job) == {0: 2.0, 1: 2.0}, job.shown


def test_hang_names_the_absent_rank(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run(
        "no_state hang=6",
        flags="--stuck-after 4 --max-restarts 0",
        code=1,
        TORCH_NCCL_BLOCKING_WAIT="1",
    )
    found = re.search(r"root cause: .*rank 1 did not reach all_reduce #(\d+)", job.shown)
    assert found, job.shown
    assert int(found[1]) > 6  # Each earlier step has completed a collective.

"""A ring resumes exactly from snapshots that its GPU has downloaded during the next step."""

from __future__ import annotations

import sys

import pytest

from support.gpu_jobs import GpuJobs, reports, results
from support.launcher_comparison import start

SCRIPT = "gpu_ring_snapshots"


@pytest.mark.gpu
@pytest.mark.emulated
@pytest.mark.parametrize("average", ["after", "before", "stream"])
def test_ring_resumes_when_all_workers_die_during_a_copy(gpu_jobs: GpuJobs, average: str) -> None:
    """An early update spoils the first copy, and the second one blocks. The third one is normal."""
    option = f"average={average}"
    plain = start(gpu_jobs.sandbox, [sys.executable], SCRIPT, "plain", option)
    assert plain.wait() == 0, plain.shown

    job = gpu_jobs.run(
        f"{option} kill=4", script=SCRIPT, flags="--ring", CUDA_EMULATOR_DOWNLOAD_MBPS="40"
    )
    assert set(results(job).values()) == set(results(plain).values()), job.shown
    (snapshots,) = reports("SNAPSHOT", job).values()
    starts = {step for steps in reports("START", job).values() for step in steps}
    assert len(snapshots) == 4, job.shown
    assert min(starts - {0}) == snapshots[2], job.shown

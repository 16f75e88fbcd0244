"""A snapshot is downloaded during the next step, and is right whenever the script writes."""

from __future__ import annotations

import re

import pytest

from support.gpu_jobs import GpuJobs, reports, results

pytestmark = pytest.mark.gpu

SCRIPT = "gpu_writes"
SLOW_LINK = {"CUDA_EMULATOR_DOWNLOAD_MBPS": "4", "REKNIT_LOG_LEVEL": "debug"}
CHANGED = r"tensors changed during their copy.*step=(\d+)"


def resumed_steps(shown: str) -> list[int]:
    return [int(step) for step in re.findall(r"resuming after step (\d+) from memory", shown)]


@pytest.mark.parametrize(
    ("writes", "ranks"),
    [("average", 2), ("batch_norm data", 2), ("stream", 1), ("stream", 2), ("stream_step", 1)],
)
def test_resume_is_exact_with_a_slow_copy(gpu_jobs: GpuJobs, writes: str, ranks: int) -> None:
    job = gpu_jobs.run(
        f"{writes} every=1 kill=2,8 victim=0",
        script=SCRIPT,
        ranks=ranks,
        flags="--max-restarts 2",
        **SLOW_LINK,
    )
    assert results(job) == results(gpu_jobs.reference(writes, script=SCRIPT, ranks=ranks))
    assert resumed_steps(job.shown)[-1] >= 6, job.shown
    assert "differ" not in job.shown
    if "data" not in writes:
        assert not re.findall(CHANGED, job.shown), job.shown


@pytest.mark.emulated
def test_training_continues_while_a_download_is_held(gpu_jobs: GpuJobs) -> None:
    """A rank that waited for a download before the optimizer step would never release it."""
    job = gpu_jobs.run("average hold", script=SCRIPT, ranks=1, REKNIT_LOG_LEVEL="debug")
    assert results(job) == results(gpu_jobs.reference("average", script=SCRIPT, ranks=1))
    taken = [int(step) for step in re.findall(r"snapshot taken.*step=(\d+)", job.shown)]
    assert reports("OVERLAP", job)[0] == [step for step in taken if step < 12], job.shown
    assert not re.findall(CHANGED, job.shown), job.shown


@pytest.mark.emulated
def test_kill_during_a_download_leaves_the_previous_snapshot(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run("average hold every=3 kill=9", script=SCRIPT, flags="--max-restarts 1")
    assert resumed_steps(job.shown) == [6], job.shown
    assert results(job) == results(gpu_jobs.reference("average", script=SCRIPT))


@pytest.mark.emulated
def test_tensor_that_changes_early_loses_only_one_snapshot(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run(
        "batch_norm data every=1",
        script=SCRIPT,
        ranks=1,
        **SLOW_LINK | {"CUDA_EMULATOR_DOWNLOAD_MBPS": "1"},
    )
    failed = [int(step) for step in re.findall(CHANGED, job.shown)]
    paths = re.findall(r"'([\w.]+)'", "".join(re.findall(r"paths=.*", job.shown)))
    assert failed[0] == 1, job.shown
    assert "model.module.0.weight" in paths
    assert len(paths) == len(set(paths)), job.shown
    assert not any(step + 1 in failed for step in failed), job.shown

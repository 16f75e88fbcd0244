"""Tests that no state is saved after a collective has failed, although the kernels behind it have
run.
"""

from __future__ import annotations

import re

import pytest

from harness.sandbox import Command
from support.gpu_jobs import GpuJobs, results

pytestmark = [pytest.mark.gpu, pytest.mark.emulated]
SLOW_ABORT = "3000"  # The ranks have enough time for a snapshot before the watchdog ends them.


def without_quotes(job: Command) -> str:
    """Omit the indented lines, in which a root cause repeats the last output of a rank."""
    return "\n".join(line for line in job.shown.splitlines() if not line.startswith(" "))


def resumed_steps(job: Command) -> list[int]:
    return [int(step) for step in re.findall(r"resuming after step (\d+)", without_quotes(job))]


@pytest.mark.parametrize(
    ("model", "error_handling"), [("", "1,3,2"), ("fsdp2", "3,1,2")], ids=["ddp", "fsdp2"]
)
def test_no_snapshot_follows_an_nccl_timeout(
    gpu_jobs: GpuJobs, model: str, error_handling: str
) -> None:
    """The link fails before a snapshot, before a checkpoint, and before the final state."""
    job = gpu_jobs.run(
        f"{model} every=4 link=7,15,29 fault_timeout=2 error_handling={error_handling}",
        flags="--max-restarts 3 --checkpoint-every-steps 16",
        CUDA_EMULATOR_ABORT_MS=SLOW_ABORT,
    )
    assert results(job) == results(gpu_jobs.reference(model)), job.shown
    assert resumed_steps(job) == [4, 12, 28], job.shown
    shown = without_quotes(job)
    repeated = [int(count) for count in re.findall(r"repeating (\d+) completed", shown)]
    assert all(count <= limit for count, limit in zip(repeated, [3, 3, 1], strict=True)), job.shown
    assert shown.count("resume verified") == 3, job.shown


def test_agent_saves_the_snapshot_before_the_timeout_with_nccl2(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run(
        "every=4 link=7 fault_timeout=2",
        flags="--max-restarts 0",
        code=1,
        TORCH_DIST_USE_NCCL2="1",
        CUDA_EMULATOR_ABORT_MS=SLOW_ABORT,
    )
    assert "saved the snapshot of step 4 as a checkpoint" in job.shown, job.shown


@pytest.mark.parametrize("model", ["", "fsdp2"], ids=["ddp", "fsdp2"])
def test_late_rank_is_no_failure_without_error_handling(gpu_jobs: GpuJobs, model: str) -> None:
    """The first timeout is harmless.

    After the second one, the collective waits until reknit ends the hang.
    """
    job = gpu_jobs.run(
        f"{model} every=4 hang=7 seconds=3 link=15 fault_timeout=1",
        # On a busy machine, a slow step can cause another restart.
        flags="--max-restarts 3 --stuck-after 12",
        TORCH_NCCL_ASYNC_ERROR_HANDLING="0",
        TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC="10",
    )
    assert results(job) == results(gpu_jobs.reference(model)), job.shown
    assert 12 in resumed_steps(job), job.shown
    assert not re.search(r"has failed \((TIMEOUT|REMOTE_ERROR)\)", job.shown), job.shown


@pytest.mark.parametrize(
    "blocking_wait", ["0", "1"], ids=["on_one_rank", "caught_in_blocking_wait"]
)
def test_no_snapshot_follows_a_failure_in_a_subgroup(gpu_jobs: GpuJobs, blocking_wait: str) -> None:
    job = gpu_jobs.run(
        "link=5 catch" if blocking_wait == "1" else "link=5",
        script="gpu_subgroup",
        flags="--max-restarts 1",
        TORCH_NCCL_BLOCKING_WAIT=blocking_wait,
        TORCH_NCCL_ASYNC_ERROR_HANDLING="2",
    )
    total = [2.0 * sum(range(1, 9))] * 4
    assert results(job) == {0: total, 1: total}, job.shown
    assert resumed_steps(job) == [4], job.shown


def test_snapshot_ignores_a_pending_irecv_but_not_a_failure_in_state_dict(
    gpu_jobs: GpuJobs,
) -> None:
    job = gpu_jobs.run(
        "link=6 fault_timeout=2",
        script="gpu_prefetch",
        flags="--max-restarts 1",
        TORCH_NCCL_ASYNC_ERROR_HANDLING="2",
    )
    total = [sum(range(1, 9))] * 4
    assert results(job) == {0: total, 1: total}, job.shown
    assert resumed_steps(job) == [4], job.shown

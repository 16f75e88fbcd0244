"""``State`` returns each tensor to its device, and needs neither more device memory nor more
contexts than torchrun.
"""

from __future__ import annotations

import re

import pytest

from support.gpu_jobs import GpuJobs, reports, results

MIB = 1 << 20
SCRATCH = 6 * MIB  # Checksums and copies use some temporary memory if it is free.
SCRIPT = "gpu_memory"


@pytest.mark.gpu
def test_fsdp2_with_cpu_offload_resumes_without_a_higher_peak(gpu_jobs: GpuJobs) -> None:
    options = "fsdp2 offload width=256 layers=8 batches=3"
    job = gpu_jobs.run(f"{options} kill=5 every=2")
    expected = gpu_jobs.reference(options)
    assert "from memory" in job.shown
    assert results(job) == results(expected), job.shown
    assert results(job, kind="COST")[0]["peak"] <= results(expected, kind="COST")[0]["peak"]


@pytest.mark.gpu
def test_fsdp1_is_rejected_before_the_first_step(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run("fsdp1 orig trace batches=2", code=1)
    assert "State does not support FSDP1" in job.shown
    assert "fully_shard" in job.shown
    assert not reports("STEP", job)
    assert len(reports("START", job)[0]) == 1


@pytest.mark.gpu
@pytest.mark.parametrize("options", ["ddp fill", "fsdp2", "large ddp fill", "large fsdp2"])
def test_job_resumes_within_the_memory_that_it_needs_under_torchrun(
    gpu_jobs: GpuJobs, options: str
) -> None:
    """With DDP, the script also leaves no memory at all for the snapshots and the digests between
    its steps.
    """
    expected = gpu_jobs.reference(options.removesuffix(" fill"), script=SCRIPT)
    reserved = max(memory["reserved"] for memory in results(expected, kind="MEMORY").values())
    # This covers rounding, and is less than the smallest segment of the allocator.
    limit = reserved + MIB
    job = gpu_jobs.run(f"{options} limit={limit} kill=7", script=SCRIPT, flags="--max-restarts 1")
    assert "resume verified" in job.shown
    assert results(job) == results(expected), job.shown
    assert (
        results(job, kind="MEMORY")[0]["peak"]
        <= results(expected, kind="MEMORY")[0]["peak"] + SCRATCH
    )


@pytest.mark.gpu(3, shared=False)
def test_tensors_return_to_their_devices_from_the_checkpoint_of_a_saver(gpu_jobs: GpuJobs) -> None:
    """The rank uses the CPU and GPUs 1 and 2.

    A CUDA error ends the first job, so the agent saves its snapshot.
    """
    arguments = {"script": SCRIPT, "ranks": 1}
    log = gpu_jobs.sandbox.script("cuda.log", "")
    options = "spread victim=0 cuda_error=6"
    failed = gpu_jobs.run(
        options, flags="--max-restarts 0", code=1, CUDA_EMULATOR_LOG=str(log), **arguments
    )
    assert "saved the snapshot of step" in failed.shown
    assert "Exception ignored" not in failed.shown
    job = gpu_jobs.run(options, **arguments)
    expected = gpu_jobs.reference("spread", **arguments)
    assert "from checkpoint" in job.shown
    assert results(job) == results(expected), job.shown
    assert (
        results(job, kind="MEMORY")[0]["peak"]
        <= results(expected, kind="MEMORY")[0]["peak"] + SCRATCH
    )
    assert results(job, kind="CONTEXTS") == results(expected, kind="CONTEXTS") == {0: [1, 2]}
    if events := log.read_text():  # Only the emulator records which processes use CUDA.
        assert len(set(re.findall(r"pid=(\d+)", events))) == 1, events


@pytest.mark.gpu
def test_ring_mode_names_a_cuda_error_and_continues(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run("fail", script="gpu_ring_error", flags="--ring --transport nccl")
    assert re.search(
        r"died: script raised \S+ CUDA error: device-side assert triggered;", job.shown
    ), job.shown
    assert "deprecated" not in job.shown
    assert results(job)

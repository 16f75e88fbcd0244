"""Compares what an ordinary step of a Trainer's ring needs from its device with DDP's step."""

from __future__ import annotations

import pytest

from support.gpu_jobs import GpuJobs, results

SCRIPT = "gpu_traffic"
MAX_FURTHER_WAITS = 5
TRANSFER_BYTES = 3 * 2**20  # A worker that starts late receives the state through pinned memory.


def costs_in_ring(gpu_jobs: GpuJobs, workers: int, flags: str, options: str = "") -> list[dict]:
    flags += f" --ring --attach --slots {4 * workers} --no-checkpoints --snapshot-memory 1"
    job = gpu_jobs.run(options, ranks=workers, flags=flags, script=SCRIPT, WORKERS=str(workers))
    costs = list(results(job, kind="COST").values())
    assert len(costs) == workers, job.shown
    return costs


def costs_of_ddp(gpu_jobs: GpuJobs, options: str = "") -> dict:
    reference = gpu_jobs.reference(options, script=SCRIPT, WORKERS="2")
    return next(iter(results(reference, kind="COST").values()))


@pytest.mark.emulated
@pytest.mark.gpu(3)
@pytest.mark.parametrize(
    ("workers", "flags", "uses_host"),
    [
        (1, "", False),
        (2, "", True),
        (3, "", True),
        (2, "--no-shared-memory", True),
        (3, "--no-shared-memory", True),
        (2, "--transport nccl", False),
        (3, "--transport auto", False),
    ],
)
def test_step_stays_within_the_costs_of_ddp(
    gpu_jobs: GpuJobs, workers: int, flags: str, uses_host: bool
) -> None:
    ddp = costs_of_ddp(gpu_jobs)
    gradient = ddp["gradient"]
    for cost in costs_in_ring(gpu_jobs, workers, flags):
        for direction in ("to_host", "to_device"):
            assert cost[direction] / gradient == pytest.approx(int(uses_host), abs=0.01)
        assert cost["pinned"] <= (2.1 if uses_host else 0.01) * gradient + TRANSFER_BYTES
        assert cost["peak"] <= ddp["peak"] + gradient
        assert cost["syncs"] <= ddp["syncs"] + MAX_FURTHER_WAITS
        assert cost["early_syncs"] <= 2 * ddp["syncs"]


@pytest.mark.emulated
@pytest.mark.gpu
def test_waits_for_batch_normalization_do_not_grow_with_its_layers(gpu_jobs: GpuJobs) -> None:
    ddp = costs_of_ddp(gpu_jobs, "norm")
    for cost in costs_in_ring(gpu_jobs, 2, "--transport nccl", "norm"):
        assert cost["syncs"] <= ddp["syncs"] + MAX_FURTHER_WAITS

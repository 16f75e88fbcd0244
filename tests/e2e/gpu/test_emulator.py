"""The emulator behaves as CUDA and NCCL are documented to.

On real GPUs, these tests check those assumptions.
"""

from __future__ import annotations

import pytest

from support.gpu_jobs import GpuJobs, results

pytestmark = [pytest.mark.gpu, pytest.mark.xdist_group("emulator")]


@pytest.mark.parametrize(
    "check",
    [
        "context_is_created_on_first_use",
        "training_matches_cpu",
        "dropout_uses_cuda_generator",
        "host_runs_ahead",
        "devices_cannot_be_mixed",
        "memory_is_limited",
        "forked_child_cannot_use_cuda",
        "collectives_match_gloo",
        "kernel_error_is_permanent",
    ],
)
def test_device_follows_cuda_semantics(gpu_jobs: GpuJobs, check: str) -> None:
    outcomes = results(gpu_jobs.reference(script="gpu_semantics"), kind=check)
    assert outcomes == {0: "passed", 1: "passed"}, "\n".join(outcomes.values())

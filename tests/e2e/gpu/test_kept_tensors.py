"""A resume keeps a captured CUDA graph valid, and returns each tensor to its kind of memory."""

from __future__ import annotations

import pytest

from support.gpu_jobs import GpuJobs, reports, results

CAPTURES = ["part=step", "when=late", "when=epoch", "part=update", "part=backward"]
ON_GPU = pytest.param("gpu", marks=pytest.mark.gpu(1))


@pytest.mark.parametrize("options", CAPTURES)
@pytest.mark.parametrize("device", ["cpu", ON_GPU])
def test_captured_graph_gives_the_weights_of_torchrun_after_a_kill(
    gpu_jobs: GpuJobs, device: str, options: str
) -> None:
    """The kill follows the snapshot of step 15, so the job repeats only the steps after it."""
    arguments = {"script": "captured_graph", "ranks": 1}
    if device == "cpu":
        arguments["CUDA_VISIBLE_DEVICES"] = ""
    job = gpu_jobs.run(f"{options} victim=0 kill=18", **arguments)
    assert results(job) == results(gpu_jobs.reference(options, **arguments)), job.shown
    assert reports("STEP", job)[0] == [*range(18), *range(15, 24)], job.shown
    assert "resume verified" in job.shown


@pytest.mark.gpu(1)
def test_tensors_return_to_their_devices_and_to_pinned_memory(gpu_jobs: GpuJobs) -> None:
    arguments = {"script": "tensor_placement", "ranks": 1}
    job = gpu_jobs.run("victim=0 kill=6", **arguments)
    expected = results(gpu_jobs.reference(**arguments))
    assert "from memory" in job.shown
    assert expected[0]["value.pinned"][:2] == ["cpu", True]
    assert results(job) == expected, job.shown

"""Parallelism and frameworks on GPUs.

After a kill, the result is that of the script without reknit under torchrun.
"""

from __future__ import annotations

import sys

import pytest
import torch

from harness.job import reknit_run, torchrun
from harness.sandbox import Command
from support.framework_jobs import preloading, require, run_source, without_reknit
from support.gpu_jobs import GpuJobs, reports, results
from support.launcher_comparison import SCRIPTS, start
from support.restart_jobs import READY

STOP_ON_MISMATCH = "--on-resume-mismatch=stop"


def assert_resumed_once(job: Command) -> None:
    assert job.shown.count("from memory, repeating") == 1, job.shown
    assert "after the restore" not in job.shown, job.shown
    assert "may not resume exactly" not in job.shown, job.shown


def assert_exact_resume(
    gpu_jobs: GpuJobs, script: str, *, ranks: int, kill: int, preload: str
) -> None:
    expected = gpu_jobs.reference(script=script, ranks=ranks)
    assert len(results(expected)) == ranks

    job = gpu_jobs.run(
        f"kill={kill}", script=script, ranks=ranks, flags=STOP_ON_MISMATCH, **preloading(preload)
    )

    assert_resumed_once(job)
    assert reports("RESULT", job) == reports("RESULT", expected), job.shown


@pytest.mark.gpu(4)
def test_hsdp_and_tensor_parallelism_resume_exactly(gpu_jobs: GpuJobs) -> None:
    assert_exact_resume(gpu_jobs, "gpu_meshes", ranks=4, kill=8, preload="torch.distributed.fsdp")


@pytest.mark.gpu(3)
def test_accelerate_with_a_compiled_model_resumes_exactly(gpu_jobs: GpuJobs) -> None:
    """From three ranks on, the layout of DDP's buckets affects the result."""
    assert_exact_resume(gpu_jobs, "gpu_accelerate", ranks=3, kill=15, preload="accelerate")


@pytest.mark.gpu
def test_accelerate_config_gives_the_result_of_accelerate_launch(gpu_jobs: GpuJobs) -> None:
    sandbox = gpu_jobs.sandbox
    fsdp = (
        "{fsdp_version: 2, fsdp_reshard_after_forward: true, fsdp_cpu_ram_efficient_loading: false}"
    )
    sandbox.script(
        "fsdp.yaml",
        f"distributed_type: FSDP\nmixed_precision: bf16\nnum_processes: 2\nfsdp_config: {fsdp}",
    )
    launcher = [
        sys.executable,
        "-m",
        "accelerate.commands.launch",
        "--config_file=fsdp.yaml",
        "--main_process_port=0",
    ]
    expected = start(sandbox, launcher, "gpu_accelerate_config", "expected", "plain")
    assert expected.wait() == 0, expected.shown

    job = gpu_jobs.start(
        "kill=5", script="gpu_accelerate_config", flags="--accelerate-config=fsdp.yaml"
    )
    job.until(READY)
    sandbox.open("continue")
    gpu_jobs.finish(job)

    assert_resumed_once(job)
    assert results(job) == results(expected)
    assert results(job, kind="SETTINGS")[0] == ["bf16", True]
    assert all(results(job, kind="STANDBY").values())


@pytest.mark.gpu
def test_transformers_resumes_exactly(gpu_jobs: GpuJobs) -> None:
    assert_exact_resume(
        gpu_jobs, "gpu_transformers", ranks=2, kill=7, preload="transformers.trainer"
    )


@pytest.mark.gpu
def test_lightning_resumes_exactly(gpu_jobs: GpuJobs) -> None:
    assert_exact_resume(gpu_jobs, "gpu_lightning", ranks=2, kill=10, preload="lightning")


@pytest.mark.gpu(shared=False)
def test_deepspeed_resumes_exactly(gpu_jobs: GpuJobs) -> None:
    require("deepspeed")
    sandbox = gpu_jobs.sandbox
    source = (SCRIPTS / "deepspeed_engines.py").read_text()
    engines = "stage1_bf16", "stage2_fp16", "stage3_offload"
    run_source(
        sandbox, torchrun(2), without_reknit(source), "expected", *engines, DS_ACCELERATOR="cuda"
    )

    variables = {"DS_ACCELERATOR": "cuda", "KILL_AT": "13", **preloading("deepspeed")}
    job = run_source(
        sandbox, reknit_run(2, STOP_ON_MISMATCH), source, "actual", *engines, **variables
    )

    assert_resumed_once(job)
    for name in ("result-0", "result-1"):
        assert (sandbox.directory / "actual" / name).read_text() == (
            sandbox.directory / "expected" / name
        ).read_text()
    sandbox.assert_no_processes()


@pytest.mark.gpu(3)
def test_job_that_grows_and_shrinks_differs_only_by_rounding(gpu_jobs: GpuJobs) -> None:
    def run(ranks: int, *, code: int) -> Command:
        return gpu_jobs.run(
            "kill=3,9", script="gpu_resize", ranks=ranks, flags="--max-restarts=0", code=code
        )

    expected = results(gpu_jobs.reference(script="gpu_resize", ranks=1))[0]

    run(2, code=1)
    grown = run(3, code=1)
    shrunk = run(2, code=0)

    assert "the world size changed from 2 to 3" in grown.shown
    assert "the world size changed from 3 to 2" in shrunk.shown
    torch.testing.assert_close(results(shrunk), {0: expected, 1: expected}, rtol=0, atol=1e-9)


@pytest.mark.gpu
@pytest.mark.parametrize("options", ["layer=LSTM", "layer=GRU reseed"])
def test_dropout_in_recurrent_layers_resumes_exactly(gpu_jobs: GpuJobs, options: str) -> None:
    arguments = {"script": "gpu_recurrent", "ranks": 1}
    job = gpu_jobs.run(f"{options} victim=0 kill=5,11,14", flags="--max-restarts 3", **arguments)
    assert job.shown.count("resume verified: bitwise") == 3, job.shown
    assert results(job) == results(gpu_jobs.reference(options, **arguments)), job.shown

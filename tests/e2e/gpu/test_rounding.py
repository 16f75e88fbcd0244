"""With default kernels, the checks find lost state and wrong gradients, and stop no healthy job.

The emulator rounds differently in each call here. RESUME_COUNT sets the kills of a healthy job.
"""

from __future__ import annotations

import os
import re

import pytest

from harness.events import job_events
from support.framework_jobs import preloading
from support.gpu_jobs import JOB, GpuJobs, results

pytestmark = pytest.mark.gpu

SCRIPT = "gpu_rounding"
NOISE = {"CUDA_EMULATOR_NOISE": "1"}
KILLS = int(os.environ.get("RESUME_COUNT", "2"))
REPLAY = "restarting the ranks"


def verdicts(jobs: GpuJobs) -> list[str]:
    return [event["verdict"] for event in job_events(jobs.sandbox, JOB).of("job.resume_checked")]


@pytest.mark.parametrize(
    ("options", "noise"),
    [
        ("lost=loss", "0"),
        ("lost=decay", "1"),
        ("lost=loss loose", "1"),
        ("lost=noise", "1"),
        ("lost=decay bf16", "0"),
        ("lost=average accumulate=2", "1"),
    ],
)
def test_lost_state_stops_the_job(gpu_jobs: GpuJobs, options: str, noise: str) -> None:
    job = gpu_jobs.run(
        f"{options} kill=11 victim=0",
        script=SCRIPT,
        ranks=1,
        flags="--snapshot-every 4",
        code=1,
        CUDA_EMULATOR_NOISE=noise,
    )
    found = re.search(r"resume differs: the result of step \d+ differs by ([\d.]+)%", job.shown)
    assert found, job.shown
    assert 6 < float(found[1]) < 20


@pytest.mark.parametrize(
    ("options", "ranks"),
    [("adam fp16 accumulate=2", 1), ("conv bf16", 2), ("adam fsdp2", 2), ("half", 1)],
)
def test_healthy_resumes_continue(gpu_jobs: GpuJobs, options: str, ranks: int) -> None:
    kills = ",".join(str(8 * number + 11) for number in range(KILLS))
    job = gpu_jobs.run(
        f"{options} kill={kills} victim=0 steps={8 * KILLS + 8}",
        script=SCRIPT,
        ranks=ranks,
        flags=f"--snapshot-every 4 --max-restarts {KILLS}",
        **NOISE,
    )
    found = verdicts(gpu_jobs)
    print(*re.findall(".*resume (?:verified|is).*", job.shown), sep="\n")
    assert len(found) == KILLS, job.shown
    assert set(found) <= {"verified", "nondeterministic"}, job.shown


@pytest.mark.parametrize(
    ("script", "module", "steps"),
    [
        ("gpu_transformers", "transformers.trainer", [3, 5, 7]),
        ("gpu_lightning", "lightning", [3, 5, 9, 11]),
        ("gpu_accelerate", "accelerate", [7, 11, 15, 19]),
    ],
    ids=["transformers", "lightning", "accelerate"],
)
def test_healthy_frameworks_continue(
    gpu_jobs: GpuJobs, script: str, module: str, steps: list[int]
) -> None:
    kills = ",".join(map(str, steps[-KILLS:]))
    variables = NOISE | preloading(module)
    job = gpu_jobs.run(f"kill={kills}", script=script, flags="--max-restarts 4", **variables)
    print(*re.findall(".*resume (?:verified|is).*", job.shown), sep="\n")
    assert "verified" in verdicts(gpu_jobs), job.shown
    assert "a weight or a gradient" not in job.shown  # This means that a projection is missing.


def test_rounding_within_the_margin_needs_no_replay(gpu_jobs: GpuJobs) -> None:
    job = gpu_jobs.run("kill=11", script=SCRIPT, flags="--snapshot-every 4", **NOISE)
    assert verdicts(gpu_jobs) == ["verified"], job.shown
    assert REPLAY not in job.shown


@pytest.mark.emulated
def test_other_algorithms_do_not_stop_a_sensitive_model(gpu_jobs: GpuJobs) -> None:
    """All replays without a perturbation would be equal, and far from the record."""
    options = "sensitive algorithms kill=11 victim=0"
    job = gpu_jobs.run(options, script=SCRIPT, ranks=1, flags="--snapshot-every 4")
    assert verdicts(gpu_jobs) == ["nondeterministic"], job.shown
    assert job.shown.count(REPLAY) == 2, job.shown


@pytest.mark.parametrize(("options", "code"), [("conv", 0), ("lost=loss", 1)])
def test_resume_test_fails_only_for_lost_state(gpu_jobs: GpuJobs, options: str, code: int) -> None:
    flags = "--test-resume-at 8"
    job = gpu_jobs.run(options, script=SCRIPT, ranks=1, flags=flags, code=code, **NOISE)
    assert ("differs" in verdicts(gpu_jobs)) == bool(code), job.shown


@pytest.mark.parametrize("options", ["adam fp16", "conv bf16", "half", "sensitive algorithms"])
def test_healthy_workers_join_a_ring(gpu_jobs: GpuJobs, options: str) -> None:
    noise = {} if "algorithms" in options else NOISE
    job = gpu_jobs.run(f"{options} ring=2 kills={KILLS}", script=SCRIPT, flags="--ring", **noise)
    assert results(job)
    events = job_events(gpu_jobs.sandbox, JOB)
    assert not events.of("worker.diverged"), job.shown
    assert not events.of("worker.rolled_back"), job.shown


@pytest.mark.parametrize(("options", "workers"), [("lost=loss kills=1", 2), ("wrong", 3)])
def test_audit_finds_a_wrong_gradient(gpu_jobs: GpuJobs, options: str, workers: int) -> None:
    job = gpu_jobs.start(
        f"{options} ring={workers}", script=SCRIPT, ranks=workers, flags="--ring", **NOISE
    )
    job.until("computes a different gradient than")

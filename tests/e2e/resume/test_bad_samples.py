"""A job that skips a step ends like a script under torchrun that omits this step by hand."""

from __future__ import annotations

import re
from typing import Any

import pytest

from harness.checkpoints import saved_checkpoints
from harness.events import job_events
from harness.sandbox import Command, Sandbox
from support import framework_jobs
from support.gpu_jobs import JOB, GpuJobs, results

SCRIPT = "bad_samples"
MODULES = {
    "loop": "torch._dynamo",
    "transformers": "transformers.trainer",
    "lightning": "lightning",
}


@pytest.fixture
def jobs(sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory) -> GpuJobs:
    return GpuJobs(sandbox, tmp_path_factory.mktemp("references"))


def run(jobs: GpuJobs, options: str, flags: str, *, code: int = 0) -> Command:
    variables: dict[str, Any] = framework_jobs.preloading(MODULES[options.split(maxsplit=1)[0]])
    flags += " --on-resume-mismatch=stop"
    return jobs.run(options, script=SCRIPT, flags=flags, code=code, **variables)


def skips(jobs: GpuJobs) -> list[tuple[str, list[int], list[int]]]:
    """Return the kind, the steps and the samples of each fault that has caused a skip."""
    reports = job_events(jobs.sandbox, JOB).of("job.numerical_fault")
    faults = [report["fault"] for report in reports if report["outcome"] == "skippable"]
    return [(fault["kind"], fault["skip_steps"], fault.get("samples")) for fault in faults]


def saved_steps(jobs: GpuJobs) -> dict[int, bool]:
    listed = saved_checkpoints(jobs.sandbox.directory / "checkpoints", JOB)
    return {entry.step: entry.finite for entry in listed}


@pytest.mark.parametrize(
    ("trainer", "expected"),
    [
        ("loop", [("non-finite", [5, 6], [17, 19]), ("out-of-memory", [9, 10], [32, 34])]),
        (
            "transformers",
            [("non-finite", [3, 3], [18, 19, 22, 23]), ("out-of-memory", [5, 5], [32, 33, 36, 37])],
        ),
        (
            "lightning",
            [("non-finite", [3, 3], [17, 19, 21, 23]), ("out-of-memory", [5, 5], [32, 34])],
        ),
    ],
    ids=MODULES,
)
def test_bad_samples_are_skipped_also_after_a_kill(
    jobs: GpuJobs, trainer: str, expected: list[Any]
) -> None:
    """Only the kill uses a restart."""
    options = f"{trainer} nan_sample=19 large_sample=32 kill=6"
    job = run(jobs, options, "--max-skipped-steps=2 --max-restarts=1")

    assert results(job) == results(jobs.reference(f"{trainer} omit=3,5", script=SCRIPT)), job.shown
    assert results(job)[0][1:] == [10, 10 if trainer == "loop" else 12]
    assert skips(jobs) == expected
    assert "1 restart" in job.shown
    assert len(re.findall(r"sample indices .* so the step is skipped", job.shown)) == 2
    assert "non-finite-values" not in job.shown


@pytest.mark.parametrize("trainer", ["transformers", "lightning", "lightning fp16"])
def test_trainer_skips_requested_steps_at_the_ends_of_its_epochs(
    jobs: GpuJobs, trainer: str
) -> None:
    job = run(jobs, f"{trainer} kill=8", "--skip-steps=1,6-7,12 --max-restarts=1")

    expected = jobs.reference(f"{trainer} omit=1,6,7,12", script=SCRIPT)
    assert results(job) == results(expected), job.shown


def test_later_run_repeats_a_skip_and_counts_it(jobs: GpuJobs) -> None:
    options = "loop nan_sample=19 large_sample=32"
    flags = "--max-restarts=0 --checkpoint-every-steps=4 --keep=9 --max-skipped-steps"
    for rollback in ("", "--rollback-to=4"):
        job = run(jobs, options, f"{rollback} {flags}=1", code=1)
        assert "--max-skipped-steps is used up" in job.shown
        assert "steps that this run skips: 5-6" in job.shown
    assert "NaN" not in job.shown

    job = run(jobs, options, f"{flags}=2")

    assert results(job) == results(jobs.reference("loop omit=3,5", script=SCRIPT)), job.shown


@pytest.mark.parametrize("trainer", ["loop", "lightning"])
@pytest.mark.parametrize(
    ("fault", "error"), [("diverge", "a rollback did not help"), ("too_large", "80 GiB")]
)
def test_run_fails_if_every_step_has_the_fault(
    jobs: GpuJobs, trainer: str, fault: str, error: str
) -> None:
    flags = "--max-skipped-steps=100 --max-restarts=0 --checkpoint-every-steps=2"
    job = run(jobs, f"{trainer} {fault}=5", flags, code=1)

    assert error in job.shown[job.shown.rindex("failed") - 500 :], job.shown
    assert "it adjoins a skipped step" in job.shown
    assert len({tuple(steps) for _, steps, _ in skips(jobs)}) == 1
    # The states before and after the skipped step have the same weights.
    assert max(saved_steps(jobs)) in ((8, 10) if trainer == "loop" else (4, 5))
    assert all(saved_steps(jobs).values())


@pytest.mark.parametrize(
    ("fault", "outcomes"), [("nan_sample", ["detected", "recurred"]), ("large_sample", [])]
)
def test_nothing_is_skipped_by_default(jobs: GpuJobs, fault: str, outcomes: list[str]) -> None:
    job = run(jobs, f"loop {fault}=19", "--max-restarts=0", code=1)

    events = job_events(jobs.sandbox, JOB)
    assert [report["outcome"] for report in events.of("job.numerical_fault")] == outcomes, job.shown
    assert not events.of("job.history_changed")


@pytest.mark.parametrize(
    ("options", "flag", "setting"),
    [
        ("transformers fp16", "--max-skipped-steps=1", "fp16"),
        ("lightning manual", "--skip-steps=2", "manual optimization"),
    ],
)
def test_trainer_refuses_skips_with_an_unsupported_setting(
    jobs: GpuJobs, options: str, flag: str, setting: str
) -> None:
    job = run(jobs, options, flag, code=1)

    assert f"a Trainer with {setting} cannot skip steps" in job.shown

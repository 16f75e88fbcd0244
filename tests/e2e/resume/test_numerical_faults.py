"""After a transient numerical fault, a job ends with the result that torchrun gives without the
fault.
"""

from __future__ import annotations

from typing import Any

import pytest

from harness.checkpoints import saved_checkpoints
from harness.events import job_events
from harness.sandbox import Command, Sandbox
from support import framework_jobs
from support.gpu_jobs import JOB, GpuJobs, Reference, results
from support.launcher_comparison import forking_torchrun, start

LOOP = "numerical_loop"


@pytest.fixture
def jobs(sandbox: Sandbox, tmp_path_factory: pytest.TempPathFactory) -> GpuJobs:
    return GpuJobs(sandbox, tmp_path_factory.mktemp("references"))


def run(
    jobs: GpuJobs,
    options: str,
    *,
    restarts: int = 0,
    flags: str = "",
    script: str = LOOP,
    **arguments: Any,
) -> Command:
    flags += f" --max-restarts={restarts} --on-resume-mismatch=stop"
    return jobs.run(options, script=script, flags=flags, **arguments)


def reference(jobs: GpuJobs, options: str = "", *, ranks: int = 2) -> Command:
    job = start(jobs.sandbox, forking_torchrun(ranks), LOOP, "", *options.split(), "plain")
    assert job.wait() == 0, job.shown
    return job


def faults(jobs: GpuJobs, *fields: str) -> dict[str, list[tuple[Any, ...]]]:
    """Return some fields of the reported faults, by outcome."""
    found: dict[str, list[tuple[Any, ...]]] = {}
    for event in job_events(jobs.sandbox, JOB).of("job.numerical_fault"):
        found.setdefault(event["outcome"], []).append(
            tuple(event["fault"].get(field) for field in fields)
        )
    return found


def saved_steps(jobs: GpuJobs) -> dict[int, bool]:
    listed = saved_checkpoints(jobs.sandbox.directory / "checkpoints", JOB)
    return {entry.step: entry.finite for entry in listed}


def test_transient_faults_are_rolled_back_without_using_restarts(jobs: GpuJobs) -> None:
    """The faults precede the first snapshot, flip a bit, make the script raise an error, and follow
    the last step.
    """
    job = run(
        jobs, "nan=1,25 flip=12 guard=30 late_nan=40", ranks=3, flags="--checkpoint-every-steps=8"
    )

    expected = [(1, 0, None), (16, 8, 1), (30, 24, None), (40, 32, None)]
    assert faults(jobs, "step", "good_step", "rank") == {
        "detected": expected,
        "transient": expected,
    }, job.shown
    assert "model.module.3.weight differed" in job.shown
    assert results(job) == results(reference(jobs, ranks=3))
    assert all(saved_steps(jobs).values())


@pytest.mark.parametrize(
    "device", ["", pytest.param("cuda", marks=pytest.mark.gpu)], ids=["cpu", "cuda"]
)
def test_fsdp2_recovers_when_nan_precedes_a_kill_or_a_break(jobs: GpuJobs, device: str) -> None:
    options = f"fsdp2 leave=38 {device}"
    job = run(jobs, f"{options} nan=9,18,36 kill=11", restarts=1)

    assert "step 9 produced NaN only before the restart" in job.shown, job.shown
    # The surviving rank may also report step 11.
    assert faults(jobs, "step")["transient"][-2:] == [(24,), (38,)]
    expected = jobs.reference(options, script=LOOP) if device else reference(jobs, options)
    assert results(job) == results(expected)


@pytest.mark.parametrize(
    "device", ["", pytest.param("cuda", marks=pytest.mark.gpu)], ids=["cpu", "cuda"]
)
def test_bad_sample_fails_the_job_and_names_its_micro_batch(jobs: GpuJobs, device: str) -> None:
    job = run(jobs, f"bad_sample=75 accumulate=4 {device}", code=1)

    found = faults(jobs, "step", "rank", "samples", "skip_steps")
    assert found["recurred"] == [(10, 1, [73, 75, 77, 79], [9, 12])], job.shown
    assert saved_steps(jobs) == {8: True}


def test_overflows_subgroups_and_local_sgd_keep_their_results(jobs: GpuJobs) -> None:
    options = "fp16 subgroups local_sgd=27"
    job = run(jobs, f"{options} kill=37", ranks=3, restarts=1)

    assert not faults(jobs, "kind"), job.shown
    assert results(job) == results(reference(jobs, options, ranks=3))


def test_interrupted_replay_from_a_checkpoint_continues(jobs: GpuJobs) -> None:
    """The checkpoint's step record contained the step with the flipped bit."""
    job = run(
        jobs,
        "flip=11 replay_kill=14",
        restarts=1,
        flags="--snapshot-memory=1 --checkpoint-every-steps=10",
    )

    assert job.shown.count("resuming after step 10 from checkpoint") == 2, job.shown
    assert faults(jobs, "step") == {"detected": [(21,)], "transient": [(21,)]}
    assert len(results(job)) == 2


def test_stop_saves_the_latest_good_state(jobs: GpuJobs) -> None:
    job = jobs.start("nan=10 stop=12", script=LOOP, flags="--grace=300")
    job.until("waiting for the stop")
    job.process.terminate()
    jobs.sandbox.open("continue")
    job.wait()

    assert all(saved_steps(jobs).values()), job.shown
    assert min(saved_steps(jobs)) >= 8


def test_stop_inside_an_accumulation_does_not_save_nan_gradients(jobs: GpuJobs) -> None:
    """The first snapshot has waited in vain for an optimizer step, so the stop does not wait."""
    job = jobs.start(
        "accumulate=99 nan=36 term=37",
        script=LOOP,
        flags="--max-restarts=0 --checkpoint-every-steps=37",
    )
    job.wait()

    assert max(saved_steps(jobs)) < 36, job.shown


def test_alert_option_continues_and_marks_the_checkpoints(jobs: GpuJobs) -> None:
    run(
        jobs,
        "nan=22 kill=35",
        restarts=1,
        flags="--on-numerical-fault=alert --checkpoint-every-steps=16",
    )

    assert faults(jobs).keys() == {"ignored"}
    assert saved_steps(jobs).items() >= {(16, True), (40, False)}


def test_both_trainers_recover_from_transient_nan(
    jobs: GpuJobs, tmp_path_factory: pytest.TempPathFactory
) -> None:
    script = "numerical_trainers"
    modules = "transformers.trainer,lightning"
    job = run(jobs, "nan=5,14", script=script, **framework_jobs.preloading(modules))

    assert faults(jobs, "step") == {"detected": [(6,), (15,)], "transient": [(6,), (15,)]}, (
        job.shown
    )
    directory = tmp_path_factory.mktemp("torchrun")
    plain = framework_jobs.Reference(framework_jobs.script_source(script), ranks=2, args=["plain"])
    framework_jobs.run_references(directory, modules, {"plain": plain})
    expected = Reference((directory / "plain.stdout").read_text(), directory)
    assert results(job) == results(expected)

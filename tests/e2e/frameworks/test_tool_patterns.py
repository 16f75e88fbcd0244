"""With `--attach`, a tool gets the weights, the counters and the best model of an undisturbed run,
or its user is told otherwise.
"""

from __future__ import annotations

import re
import signal

import pytest

from harness.job import reknit_run
from harness.sandbox import Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.framework_jobs import Reference, preloading, run_references, script_source
from support.launcher_comparison import result_line, start

SCRIPT = "tool_patterns"
MODULES = {"transformers": "transformers.trainer", "lightning": "lightning"}
MISSING = r"the best checkpoint \S+ is missing"


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    jobs = {name: Reference(script_source(SCRIPT), ranks=1, args=[name]) for name in MODULES}
    out = run_references(tmp_path_factory.mktemp("torchrun"), ",".join(MODULES.values()), jobs)
    return {name: result_line((out / f"{name}.stdout").read_text().splitlines()) for name in jobs}


def launch(
    sandbox: Sandbox, framework: str, pattern: str, faults: str, *flags: str, ranks: int = 1
) -> Command:
    if pattern != "late":
        flags += ("--attach",)
    launcher = reknit_run(ranks, "--job=tool", "--snapshot-every=6", f"--grace={TIMEOUT}", *flags)
    preload = preloading(MODULES[framework])
    return start(sandbox, launcher, SCRIPT, "out", framework, pattern, FAULTS=faults, **preload)


def resumed_steps(job: Command) -> list[int]:
    return [int(step) for step in re.findall(r"resuming after step (\d+)", job.shown)]


def summary(job: Command) -> str:
    assert job.wait(TIMEOUT) == 0, job.shown
    return job.shown[job.shown.index("completed: tool") :]


@pytest.mark.parametrize("framework", MODULES)
def test_best_model_is_kept_when_the_directory_contains_the_time(
    sandbox: Sandbox, expected: dict[str, str], framework: str
) -> None:
    """At the first resume, step 8 has deleted the best checkpoint of step 6, which is no loss."""
    stopped = launch(sandbox, framework, "timestamp", "kill-8 kill-14 stop-17")
    waiting = sandbox.directory / "out" / "stop-17"
    until(lambda: waiting.exists() or stopped.process.poll() is not None, "step 17", TIMEOUT)
    stopped.signal(signal.SIGTERM)
    assert stopped.wait(TIMEOUT) != 0, stopped.shown
    assert resumed_steps(stopped) == [6, 12], stopped.shown

    job = launch(sandbox, framework, "timestamp", "")
    assert "differs" not in summary(job)
    assert resumed_steps(job) == [18], job.shown
    assert "reknit: warning" not in stopped.shown + job.shown
    assert result_line(job.out) == expected[framework]


@pytest.mark.parametrize("framework", MODULES)
@pytest.mark.parametrize(("pattern", "faults"), [("reset", "kill-14"), ("inexact", "kill-8")])
def test_lost_best_checkpoint_fails_the_job_after_its_final_save(
    sandbox: Sandbox, framework: str, pattern: str, faults: str
) -> None:
    """With `inexact`, a lost step has replaced the best checkpoint, and no repeated step does."""
    job = launch(sandbox, framework, pattern, faults, "--on-resume-mismatch=stop")
    assert job.wait(TIMEOUT) != 0, job.shown
    assert re.search(MISSING + ", so the best model is lost", job.shown), job.shown
    assert "RESULT" not in job.out

    accepted = launch(sandbox, framework, pattern, "", "--on-resume-mismatch=alert")
    assert re.search(MISSING, summary(accepted)), accepted.shown
    assert resumed_steps(accepted) == [24], accepted.shown


@pytest.mark.parametrize("framework", MODULES)
def test_deleted_best_checkpoint_is_harmless_when_a_better_one_follows(
    sandbox: Sandbox, expected: dict[str, str], framework: str
) -> None:
    job = launch(sandbox, framework, "reset", "kill-7", "--on-resume-mismatch=stop")
    assert "differs" not in summary(job)
    assert resumed_steps(job) == [6], job.shown
    assert result_line(job.out) == expected[framework]


@pytest.mark.parametrize(("pattern", "warnings"), [("object", 2), ("late", 0)])
def test_lightning_resumes_exactly(
    sandbox: Sandbox, expected: dict[str, str], pattern: str, warnings: int
) -> None:
    """Each attempt warns once about an object. With `late`, `fit` is looked up before `attach`."""
    job = launch(sandbox, "lightning", pattern, "kill-14")
    assert "differs" not in summary(job)
    assert resumed_steps(job) == [12], job.shown
    assert job.shown.count("reknit: warning") == job.shown.count("['loss']") == warnings, job.shown
    assert result_line(job.out) == expected["lightning"]


def test_lightning_ignores_its_copy_of_an_unseeded_argument(sandbox: Sandbox) -> None:
    job = launch(sandbox, "lightning", "unseeded", "kill-14", ranks=2)
    assert "differs" not in summary(job)
    assert resumed_steps(job) == [12], job.shown
    assert "resume verified" in job.shown, job.shown

"""Real jobs that accumulate gradients or skip steps.

The reference is the same script without the launcher.
"""

from __future__ import annotations

import re
import sys

from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT
from support.framework_jobs import preloading
from support.launcher_comparison import result_line, run, start

SCRIPT = "state_accumulation"
RUN = [*REKNIT, "run", "--job", "steps"]


def reference(sandbox: Sandbox, **variables: str) -> str:
    return result_line(run(sandbox, [sys.executable], SCRIPT, "", **variables).out)


def resumed_steps(job: Command) -> list[int]:
    return [int(step) for step in re.findall(r"resuming after step (\d+)", job.shown)]


def test_accumulation_over_whole_epoch_is_saved_before_next_epoch(sandbox: Sandbox) -> None:
    options = {
        "LOADERS": "list,shuffled,workers,persistent,stateful,wrapper,generator,accelerate",
        "ACCUMULATE": "6",
    }
    job = run(
        sandbox,
        RUN,
        SCRIPT,
        "",
        STOP_AT="8",
        KILL_AT="28,46,64,82,100,118,136",
        **options,
        **preloading("accelerate,torchdata.stateful_dataloader"),
    )
    assert result_line(job.out) == reference(sandbox, **options), job.shown
    assert resumed_steps(job) == [12, 24, 42, 60, 78, 96, 114, 132], job.shown
    assert "differs" not in job.shown


def test_stop_without_optimizer_step_is_saved_and_resize_is_refused(sandbox: Sandbox) -> None:
    options = {"LOADERS": "list", "ACCUMULATE": "1000", "EPOCHS": "8", **WITH_TORCH}
    stopped = start(sandbox, [*RUN, "--max-restarts=0"], SCRIPT, "", STOP_AT="38", **options)
    assert stopped.wait(TIMEOUT) != 0
    assert "saved step 38 before stopping" in stopped.shown
    resized = run(sandbox, [*RUN, "--nproc-per-node=2"], SCRIPT, "", code=1, **options)
    assert "was saved inside a gradient accumulation" in resized.shown


def test_skipped_steps_give_result_of_continue(sandbox: Sandbox) -> None:
    """The ranges cover the first step of a resume, of an epoch and of a training, and a whole
    epoch.
    """
    options = {"LOADERS": "list,shuffled", "ACCUMULATE": "2"}
    stopped = start(
        sandbox, [*RUN, "--max-restarts=0"], SCRIPT, "", STOP_AT="1", **options, **WITH_TORCH
    )
    assert stopped.wait(TIMEOUT) != 0
    assert "saved step 2 before stopping" in stopped.shown
    job = run(
        sandbox,
        [*RUN, "--skip-steps=3,7,12-13,19,24-31"],
        SCRIPT,
        "",
        KILL_AT="6,20",
        **options,
        **WITH_TORCH,
    )
    omitted = ",".join(map(str, [3, 7, 12, 13, 19, *range(24, 32)]))
    assert result_line(job.out) == reference(sandbox, OMIT=omitted, **options), job.shown
    assert len(resumed_steps(job)) == 3, job.shown
    assert "differs" not in job.shown
    assert "not skipped" not in job.shown

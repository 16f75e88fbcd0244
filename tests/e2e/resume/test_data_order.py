"""Whole jobs whose data order or dataset differs after a restart."""

from __future__ import annotations

import re

import pytest

from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Sandbox
from support.framework_jobs import preloading, run_source
from support.launcher_comparison import run

_RESEEDING = """
import os, random, signal
import reknit
from torch.utils.data import DataLoader

class Reseeding:
    seed = 0

    def __iter__(self):
        for _ in range(4):
            self.seed += 1000
            yield random.Random(self.seed).randrange(100)

def train(loop, seen):
    loader = DataLoader(range(100), sampler=Reseeding())
    for epoch in loop(range(3)):
        for batch in loop(loader):
            seen.append(batch.item())
        for step in loop(range(4)):
            if step == 2 and not os.path.exists("killed"):
                open("killed", "w").close()
                os.kill(os.getpid(), signal.SIGKILL)
    return seen

state = reknit.State(seen=[], snapshot_every=1)
assert train(state.loop, state.seen) == train(iter, [])
"""


def test_sampler_continues_after_a_failure_in_the_first_validation(sandbox: Sandbox) -> None:
    job = run_source(sandbox, reknit_run(1, "--max-restarts=1"), _RESEEDING, "train", **WITH_TORCH)
    assert re.search("resuming after step [56] ", job.shown)  # Both are validation steps.


def test_different_order_is_reported_after_a_planned_stop(sandbox: Sandbox) -> None:
    launcher = reknit_run(2, "--on-resume-mismatch=stop")
    job = run(
        sandbox,
        launcher,
        "data_order",
        "out",
        code=1,
        KIND="hidden",
        KILL="15",
        SIGNAL="SIGTERM",
        **WITH_TORCH,
    )
    assert "resume differs" in job.shown
    assert "the data order of the DataLoader" in job.shown


@pytest.mark.parametrize(
    ("kind", "module", "last_step"),
    [
        ("transformers", "transformers.trainer", 30),
        ("lightning", "lightning", 21),
    ],
)
def test_changed_dataset_stops_the_job_until_it_is_allowed(
    sandbox: Sandbox, kind: str, module: str, last_step: int
) -> None:
    """The new epochs of the Trainers end before the saved position."""
    launcher = reknit_run(1, "--job=changed")
    sandbox.env |= preloading(module) | {"KIND": kind, "KILL": "17", "NEW_LENGTH": "20"}
    rejected = run(sandbox, launcher, "data_order", "out", code=1)
    assert "the dataset has 20 samples, but it had 40" in rejected.shown
    assert "--allow-dataset-change" in rejected.shown
    assert rejected.shown.count("resuming after step") == 1

    flags = ["--allow-dataset-change", "--on-resume-mismatch=stop"]
    job = run(sandbox, [*launcher, *flags], "data_order", "out")
    assert [int(step) for step in re.findall(r"STEP (\d+)", job.shown)] == list(
        range(17, last_step + 1)
    ), job.shown

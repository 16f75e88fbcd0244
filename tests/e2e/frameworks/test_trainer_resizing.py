"""After a requeue at another size, both Trainers take the steps that they take at a fixed size
under torchrun.
"""

from __future__ import annotations

import collections
import json
from pathlib import Path

import pytest

from harness.job import reknit_run
from harness.sandbox import Sandbox
from support.framework_jobs import (
    Reference,
    preloading,
    run_references,
    run_source,
    script_source,
)


def records(out: Path) -> dict[str, set[int]]:
    found = collections.defaultdict(set)
    for path in out.glob("records-*"):
        for key, values in map(json.loads, path.read_text().splitlines()):
            found[key].update(values)
    return found


def test_trainers_keep_their_samples_validations_and_weights(sandbox: Sandbox) -> None:
    """The later trainings begin at another size than the run did.

    With one rank, Accelerate does not use DDP.
    """
    source = script_source("trainers_resized")
    modules = "lightning.pytorch,transformers.trainer"
    variables = preloading(modules)
    for ranks, kill in ((2, "limited:2"), (4, "dropped:3"), (1, "")):
        launcher = reknit_run(ranks, "--job=resized", "--max-restarts=0")
        job = run_source(
            sandbox, launcher, source, "actual", code=int(bool(kill)), KILL_AT=kill, **variables
        )
        assert not kill or f"killed at {kill}" in job.shown, job.shown
        assert ("changed the Trainer's gradient accumulation" in job.shown) == (ranks != 2), (
            job.shown
        )
    run_references(sandbox.directory, modules, {"expected": Reference(source, ranks=2)})

    actual = sandbox.directory / "actual"
    expected = sandbox.directory / "expected"
    assert records(actual) == records(expected)
    for path in expected.glob("weights-*"):
        weights = json.loads((actual / path.name).read_text())
        assert weights == pytest.approx(json.loads(path.read_text()), abs=1e-9), path.name

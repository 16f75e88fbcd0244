"""TensorFlow's MultiWorkerMirroredStrategy under `reknit run --tf-config`.

`make test-tensorflow` installs TensorFlow into a separate environment and sets TENSORFLOW_PYTHON to
its interpreter.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

import pytest

from harness.sandbox import Sandbox

SCRIPT = Path(__file__).parents[2] / "support" / "torchrun_scripts" / "tensorflow_mirrored.py"
PYTHON = os.environ.get("TENSORFLOW_PYTHON", "")

pytestmark = [
    pytest.mark.skipif(
        not PYTHON, reason="needs TensorFlow: run `make test-tensorflow`, or set TENSORFLOW_PYTHON"
    ),
]


def train(sandbox: Sandbox, job: str, **variables: str) -> list[dict[str, Any]]:
    """Train with two ranks and return the result of each rank."""
    env = sandbox.env | {"PYTHON_EXEC": PYTHON, "CHECKPOINT": f"{job}.json"} | variables
    flags = "--nproc-per-node=2", "--max-restarts=1", "--tf-config"
    run = sandbox.call("run", "--job", job, *flags, str(SCRIPT), env=env)
    return [
        json.loads(line.removeprefix("RESULT ")) for line in run.out if line.startswith("RESULT ")
    ]


def test_mirrored_strategy_has_same_result_when_rank_is_killed(sandbox: Sandbox) -> None:
    baseline = train(sandbox, "baseline")
    expected = {"first_step": 0, "replicas": 2, "weights": baseline[0]["weights"]}
    assert baseline == [expected] * 2
    assert all(expected["weights"])

    assert train(sandbox, "killed", KILL_AT="25") == [expected | {"first_step": 20}] * 2
    sandbox.assert_no_processes()

"""Examples that run without a launcher."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

from harness.sandbox import Sandbox

ROOT = Path(__file__).parents[3]


def run_python(sandbox: Sandbox, script: Path, *args: str) -> str:
    env = sandbox.env | {"OMP_NUM_THREADS": "1"}
    return subprocess.check_output(
        [sys.executable, str(script), *args], env=env, cwd=sandbox.directory, text=True
    )


@pytest.mark.slow
def test_charlm_trains_and_generates_text(sandbox: Sandbox) -> None:
    output = run_python(
        sandbox, ROOT / "examples" / "charlm.py", "--epochs", "1", "--characters", "6000"
    )
    assert re.search(r"epoch 0: loss \d\.\d+", output)
    assert len(output) > 300

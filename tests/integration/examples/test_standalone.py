"""Examples that run without a launcher."""

from __future__ import annotations

import re
import runpy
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


def test_readme_script_runs(sandbox: Sandbox, capsys: pytest.CaptureFixture[str]) -> None:
    blocks = re.findall(r"```python[^\n]*\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    script = sandbox.script("train.py", next(block for block in blocks if "reknit.join(" in block))
    runpy.run_path(str(script), run_name="__main__")
    assert "loss" in capsys.readouterr().out

"""The replacement of the libraries' Trainers that `--ring` installs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "support" / "frameworks" / "indirect_trainers.py"


@pytest.mark.slow  # The process imports four frameworks.
def test_substitution_applies_to_trainers_created_indirectly(tmp_path: Path) -> None:
    install = "from reknit.worker.integrations.substitution import install; install()"
    command = [sys.executable, "-c", f"{install}; import runpy; runpy.run_path({str(SCRIPT)!r}, run_name='__main__')"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert "torchrun" in done.stderr, "the differences from torchrun were not printed"
    for name in ("older name", "fabric", "accelerate", "own loop"):
        assert f"{name}: UnsupportedInRingMode" in done.stdout
    assert "lightning: 4 steps in a ring of 1" in done.stdout
    assert "transformers: 1 call, 2 steps in a ring of 1" in done.stdout

"""Examples that run without a launcher."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

from support.launchers import Place

ROOT = Path(__file__).parents[3]


def run_python(place: Place, script: Path, *args: str) -> str:
    env = place.env | {"OMP_NUM_THREADS": "1"}
    return subprocess.check_output([sys.executable, str(script), *args], env=env, cwd=place.folder, text=True)


def test_charlm_trains_and_generates_text(place: Place) -> None:
    output = run_python(place, ROOT / "examples" / "charlm.py", "--epochs", "1", "--characters", "6000")
    assert re.search(r"epoch 0: loss \d\.\d+", output)
    assert len(output) > 300


def test_readme_script_runs(place: Place) -> None:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    script = place.script("train.py", next(block for block in blocks if "reknit.join()" in block))
    assert "loss" in run_python(place, script)

"""Tests that a complete checkpoint is always found after a writer process is killed at a random
time.
"""

from __future__ import annotations

import json
import random
import subprocess
import sys
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from support import checkpoints

PROGRAM = Path(checkpoints.__file__).with_name("crash_writer.py")


# https://github.com/Lightning-AI/pytorch-lightning/issues/688: a partial file was left under the
# final name.
@pytest.mark.parametrize("kills", [100])
@pytest.mark.slow
def test_latest_complete_checkpoint_is_found_after_each_kill(tmp_path: Path, kills: int) -> None:
    seed = random.randrange(1 << 30)
    print(f"seed {seed}")
    done = subprocess.run(
        [sys.executable, str(PROGRAM), str(tmp_path), str(kills), str(seed)],
        check=False,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
    )
    assert done.returncode == 0, f"seed {seed}: {done.stderr[-3000:]}"
    summary = json.loads(done.stdout.splitlines()[-1])
    print(summary)
    assert summary["rounds"] == kills
    assert summary["checkpoints"] > kills // 5
    assert summary["hit_files"] > kills // 5, "too few kills interrupted a write"

"""Tests for the torchrun command that computes reference results."""

from pathlib import Path

import pytest

from harness.sandbox import Sandbox
from harness.waiting import TIMEOUT
from support.launcher_comparison import forking_torchrun

SCRIPT = """
import os, sys

if os.environ["RANK"] == "0":
    os._exit(0)
if os.environ["RANK"] == "1":
    sys.exit(0)
"""


@pytest.mark.slow
def test_torchrun_succeeds_when_ranks_exit_without_returning(tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    with Sandbox(tmp_path) as sandbox:
        command = sandbox.spawn([*forking_torchrun(3), script])
        assert command.wait(TIMEOUT) == 0, command.shown

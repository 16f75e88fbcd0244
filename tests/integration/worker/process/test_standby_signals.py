"""A standby does not blame a package for a signal that arrives during its import."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from reknit.worker.process import agent_channel
from reknit.worker.process.preloading import channel

PROGRAM = """
import socket, sys
from reknit.worker.process.preloading.record import Import
from reknit.worker.process.preloading.standby import StandbyPlan, stand_by
agent = socket.socket(fileno=int(sys.argv[1]))
stand_by(StandbyPlan((Import("package"),), {}), agent, argv=[], script_directory=".", until=agent)
"""


@pytest.mark.parametrize(
    ("error", "is_reported"), [("KeyboardInterrupt", False), ("OSError", True)]
)
def test_interrupted_import_is_not_a_failure(tmp_path: Path, error: str, is_reported: bool) -> None:
    (tmp_path / "package.py").write_text(f"raise {error}")
    ours, theirs = agent_channel.pair()
    with ours:
        with theirs:
            command = [sys.executable, "-c", PROGRAM, str(theirs.fileno())]
            subprocess.run(command, cwd=tmp_path, pass_fds=[theirs.fileno()], check=False)
        assert isinstance(channel.receive(ours), channel.ImportFailed) == is_reported

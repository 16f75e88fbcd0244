"""Tests for the launcher's updates of the file that lists a job's processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit._utils import state_files
from reknit._utils.output import Screen
from reknit.config import torchrun_flags
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.launcher.launcher import Launcher
from reknit.launcher.run_spec import ControlPlaneLocation, build_launch_spec
from reknit.launcher.user_script import find


def test_launcher_only_warns_when_run_file_cannot_be_written(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The launcher writes the file whenever it restarts the agent, so a full disk would make the
    node leave.
    """
    (tmp_path / "train.py").touch()
    settings = resolve({}, {}, tmp_path)
    directory = Home.at(str(tmp_path / "home")).job("job")
    directory.make()
    directory.run_file.mkdir()
    script = find(str(tmp_path / "train.py"), (), module=False, no_python=False)
    flags = torchrun_flags.interpret(settings, unique_id="id")
    spec = build_launch_spec(
        settings, flags, script, directory, secret="", key=None, rendezvous_role=None
    )
    screen = Screen()
    try:
        launcher = Launcher(spec, directory, ControlPlaneLocation(), screen)
        launcher.has_joined_run = True
        launcher._record_processes()
        state_files.writer.flush()
    finally:
        screen.close()
    assert f"failed to write {directory.run_file}" in capsys.readouterr().err

"""Tests for the launcher's handling of its own errors."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from reknit._utils import state_files
from reknit._utils.output import Screen
from reknit.config import torchrun_flags
from reknit.config.home import Home, JobDirectory
from reknit.config.resolve import resolve
from reknit.launcher.control_plane_location import ControlPlaneLocation
from reknit.launcher.launcher import Launcher
from reknit.launcher.run_spec import build_launch_spec
from reknit.launcher.user_script import find


@pytest.fixture
def directory(tmp_path: Path) -> JobDirectory:
    directory = Home.at(str(tmp_path / "home")).job("job")
    directory.make()
    return directory


def create_launcher(tmp_path: Path, directory: JobDirectory, screen: Screen) -> Launcher:
    (tmp_path / "train.py").touch()
    settings = resolve({}, {}, tmp_path)
    script = find(str(tmp_path / "train.py"), (), module=False, no_python=False)
    flags = torchrun_flags.interpret(settings, unique_id="id")
    spec = build_launch_spec(
        settings, flags, script, directory, secret="", key=None, rendezvous_role=None
    )
    return Launcher(spec, directory, ControlPlaneLocation(), screen)


def test_launcher_only_warns_when_run_file_cannot_be_written(
    tmp_path: Path, directory: JobDirectory, capsys: pytest.CaptureFixture[str]
) -> None:
    """The launcher writes the file whenever it restarts the agent, so a full disk would make the
    node leave.
    """
    directory.run_file.mkdir()
    with closing(Screen()) as screen:
        launcher = create_launcher(tmp_path, directory, screen)
        launcher.has_entered_run = True
        launcher._record_processes()
        state_files.writer.flush()
    assert f"failed to write {directory.run_file}" in capsys.readouterr().err


async def test_no_agent_starts_after_a_fatal_error(
    tmp_path: Path, directory: JobDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "reknit.launcher.launcher.agent_program", lambda *_, **__: pytest.fail("an agent starts")
    )
    with closing(Screen()) as screen:
        launcher = create_launcher(tmp_path, directory, screen)
        launcher._stop_causes.fail("the run was refused")
        await launcher._run_agent(None)

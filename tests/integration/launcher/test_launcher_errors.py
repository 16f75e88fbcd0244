"""Tests for the launcher's handling of its own errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from reknit._utils import state_files
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.torchrun_flags import interpret
from reknit.events import RunRefused
from reknit.launcher.launcher import Launcher
from reknit.launcher.participation import Participation
from reknit.launcher.preflight import Script
from reknit.launcher.run_spec import build_launch_spec
from reknit.launcher.submission import JoinedRun
from support.buses import joined
from support.launcher_output import RecordingConsole


async def test_refused_run_starts_no_agent_and_unwritable_run_file_only_warns(
    endpoint: Endpoint, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "reknit.launcher.launcher.agent_context", lambda *_: pytest.fail("an agent starts")
    )
    monkeypatch.setattr("reknit.launcher.launcher._EXIT_EVENT_TIMEOUT", 0.0)
    settings = resolve({}, {}, tmp_path)
    script = Script(Path("/train.py"), None, (), "train.py")
    directory = Home(tmp_path).job("job")
    launch = build_launch_spec(settings, interpret(settings, unique_id="id"), script, directory)
    directory.run_file.mkdir()
    console = RecordingConsole()
    launcher = Launcher(launch, console)
    launcher._plane.use_external_broker(endpoint)

    async with joined(endpoint) as bus, launcher._tasks:
        await bus.publish("job", RunRefused(run=launch.spec.run, reason="replaced"))
        entry = JoinedRun(launch.spec, "a", bus.event_log_id)
        run = launcher.run = Participation(
            bus, "job", entry, console, launcher._stop, hosts_broker=False
        )
        # The third consecutive failure to reach the broker is final.
        exits = [await launcher._is_final_exit(code) for code in (75, -9, 75, 75, 75)]
        assert exits == [False] * 4 + [True]
        await launcher._train(run, launch.spec)
        await run.tasks.stop()
        await run.release_lease()

    assert run.stop.fatal_error == "replaced"
    state_files.writer.flush()
    assert f"failed to write {directory.run_file}" in str(console.lines)

"""Tests for the launcher's handling of its own errors."""

from __future__ import annotations

import asyncio
import threading
from pathlib import Path
from signal import SIGKILL, SIGTERM

import pytest

from harness.waiting import TIMEOUT
from reknit._utils import state_files
from reknit.config.child_process_env import Endpoint
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.torchrun_flags import interpret
from reknit.deploy.process_supervisor import Program
from reknit.events import RunRefused
from reknit.launcher.launcher import Launcher
from reknit.launcher.participation import Participation, StopCauses
from reknit.launcher.preflight import Script
from reknit.launcher.run_spec import AGENT, LaunchSpec, build_launch_spec
from reknit.launcher.submission import JoinedRun
from reknit.launcher.term_lease import TermLease
from support.buses import joined, until
from support.launcher_output import RecordingConsole


@pytest.fixture
def launch(tmp_path: Path) -> LaunchSpec:
    settings = resolve({}, {}, tmp_path)
    script = Script(Path("/train.py"), None, (), "train.py")
    directory = Home(tmp_path).job("job")
    return build_launch_spec(settings, interpret(settings, unique_id="id"), script, directory)


async def test_refused_run_starts_no_agent_and_unwritable_run_file_only_warns(
    endpoint: Endpoint, launch: LaunchSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "reknit.launcher.launcher.agent_context", lambda *_: pytest.fail("an agent starts")
    )
    monkeypatch.setattr("reknit.launcher.launcher._EXIT_EVENT_TIMEOUT", 0.0)
    directory = launch.directory
    directory.run_file.mkdir()
    console = RecordingConsole()
    launcher = Launcher(launch, console, slurm=None)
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


async def test_error_of_the_renewals_does_not_interrupt_the_release_of_the_lease(
    endpoint: Endpoint, launch: LaunchSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    renewal_failed = threading.Event()

    def fail(*_arguments: object) -> bool:
        renewal_failed.set()
        raise RuntimeError("an unexpected error")

    async with joined(endpoint) as bus:
        entry = JoinedRun(launch.spec, "a", bus.event_log_id)
        run = Participation(bus, "job", entry, RecordingConsole(), StopCauses(), hosts_broker=True)
        async with run.tasks:
            await run.start(TermLease("job", "a", "broker", is_submitter=True))
            monkeypatch.setattr(TermLease, "renew", fail)
            run.renew_lease()
            await until(renewal_failed.is_set)
        await run.release_lease()


async def test_stop_signal_during_the_pause_before_a_restart_stops_the_new_agent(
    launch: LaunchSpec, monkeypatch: pytest.MonkeyPatch
) -> None:
    console = RecordingConsole()
    launcher = Launcher(launch, console, slurm=None)
    launcher.has_entered_run = True
    # The warning about the agent's death marks the start of the pause.
    monkeypatch.setattr(console, "warn", lambda _text: launcher._on_signal(SIGTERM))
    supervisor = launcher._supervisor
    try:
        await supervisor.start(Program(AGENT, ("/bin/sleep", "1000")), launcher._is_final_exit)
        supervisor.signal(AGENT, SIGKILL)
        assert await asyncio.wait_for(supervisor.wait(AGENT), TIMEOUT) == -SIGTERM
    finally:
        await supervisor.stop(0.0)

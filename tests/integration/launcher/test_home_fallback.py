"""A state directory that cannot be written or has no locks."""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import shutil
import tempfile
from pathlib import Path

import pytest

from reknit._utils.background_tasks import Tasks
from reknit._utils.errors import UsageError
from reknit.cli.app import resolve_and_export_settings
from reknit.config.home import Home
from reknit.deploy.control_plane import ControlPlane
from reknit.deploy.process_supervisor import ProcessSupervisor
from reknit.launcher import doctor
from reknit.launcher.storage_checks import default_checkpoint_fault, usable_home
from reknit.security import authority
from support.buses import joined, numbered


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Home:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setenv("REKNIT_HOME", str(tmp_path / "home"))
    return Home(tmp_path / "home")


def disable(monkeypatch: pytest.MonkeyPatch, home: Home, call: str) -> None:
    """Make a system call fail in `home`, as on Lustre with `noflock`."""
    real = getattr(fcntl, call)

    def limited(fd: int, *args: object) -> object:
        if Path(f"/proc/self/fd/{fd}").readlink().is_relative_to(home.root):
            raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))
        return real(fd, *args)

    monkeypatch.setattr(fcntl, call, limited)


def test_locks_are_exclusive_without_flock(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    disable(monkeypatch, home, "flock")
    assert usable_home(home) == home
    job = home.job("j")
    job.make()
    with job.lock_broker("run"):
        assert job.is_broker_locked
    assert not job.is_broker_locked


def test_home_without_locks_falls_back_unless_secured(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    disable(monkeypatch, home, "flock")
    disable(monkeypatch, home, "fcntl")
    assert "failed to lock" in doctor._run_check("home", lambda: doctor._check_home(home)).found
    assert usable_home(home) == home.fallback
    home.secure.mkdir()
    with pytest.raises(UsageError, match="failed to lock"):
        usable_home(home)


def test_fallback_serves_later_commands_but_holds_no_checkpoints(home: Home) -> None:
    home.root.touch()
    fallback = usable_home(home)
    assert "temporary" in default_checkpoint_fault(fallback.job("j"))
    assert resolve_and_export_settings().control.home == str(fallback.root)
    home.root.unlink()
    assert usable_home(home) == home


def test_fallback_is_refused_when_other_users_can_write_to_it(home: Home) -> None:
    home.root.touch()
    home.fallback.root.mkdir()
    home.fallback.root.chmod(0o777)
    with pytest.raises(UsageError, match="cannot use the state directory"):
        usable_home(home)


def test_credentials_are_created_without_flock(home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    disable(monkeypatch, home, "flock")
    authority.create(home.secure)
    assert authority.read_authority(home.secure).holders


async def test_broker_recovers_when_the_fallback_is_deleted(home: Home) -> None:
    home.root.touch()
    job = usable_home(home).job("j")
    job.make()
    plane = ControlPlane(job, ProcessSupervisor(print), lambda *_, **__: None)
    await plane.start_or_join(host="", port=0)
    restarted = asyncio.Event()
    try:
        async with joined(plane.endpoint) as bus, Tasks() as tasks:
            # The broker may still be deleting a temporary stream in the background.
            shutil.rmtree(job.home, ignore_errors=True)
            assert not job.home.exists()
            tasks.start(plane.watch(bus, restarted.set))
            await asyncio.wait_for(restarted.wait(), 60.0)
        async with joined(plane.endpoint) as bus:
            assert await bus.publish("j", numbered(1))
    finally:
        plane.stop()

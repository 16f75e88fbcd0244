"""Tests for failures of the host discovery script and of the host file."""

import asyncio
import threading
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT
from reknit._utils.errors import UsageError
from reknit.config.hosts import HostSource
from reknit.launcher.host_list_watcher import _run_script, read


async def test_signal_without_a_name_is_reported_by_number(tmp_path: Path) -> None:
    script = tmp_path / "hosts.sh"
    script.write_text("#!/bin/sh\nkill -40 $$\n")
    script.chmod(0o700)
    with pytest.raises(UsageError, match="killed by signal 40"):
        await _run_script(str(script), TIMEOUT)


async def test_slow_host_file_does_not_block_event_loop(monkeypatch: pytest.MonkeyPatch) -> None:
    loop_has_run = threading.Event()

    def read_slowly(*_arguments: object) -> str:
        assert loop_has_run.wait(TIMEOUT)
        return "a:2"

    monkeypatch.setattr("reknit.launcher.host_list_watcher.read_text", read_slowly)
    asyncio.get_running_loop().call_soon(loop_has_run.set)
    assert await read(HostSource(kind="file", path="hosts")) == {"a": 2}

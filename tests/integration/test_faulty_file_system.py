"""Checks that the faulty file system really has the faults on which other tests rely."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from harness.waiting import TIMEOUT, until
from support.faulty_file_system import FaultyFileSystem, mount_or_skip

pytestmark = pytest.mark.slow


@pytest.fixture
def storage(tmp_path: Path) -> Iterator[FaultyFileSystem]:
    with mount_or_skip(tmp_path / "storage") as mounted:
        yield mounted


def start_blocked_writer(storage: FaultyFileSystem) -> subprocess.Popen[bytes]:
    storage.hang_at("manifest")
    writer = subprocess.Popen([*storage.wrap, "touch", "chunk", "manifest.json"], cwd=storage.path)
    until(storage.affected_operations, "the writer to block")
    assert [file.name for file in storage.backing.iterdir()] == ["chunk"]
    return writer


def test_blocked_operation_completes_after_healing(storage: FaultyFileSystem) -> None:
    writer = start_blocked_writer(storage)
    storage.heal()
    assert writer.wait(TIMEOUT) == 0
    assert (storage.backing / "manifest.json").exists()
    assert not storage.path.is_mount()


def test_blocked_process_can_be_killed(storage: FaultyFileSystem) -> None:
    writer = start_blocked_writer(storage)
    writer.kill()
    assert writer.wait(TIMEOUT) == -signal.SIGKILL


def test_blocked_operation_fails_when_the_context_ends(tmp_path: Path) -> None:
    with mount_or_skip(tmp_path / "storage") as storage:
        writer = start_blocked_writer(storage)
    assert writer.wait(TIMEOUT) == 1


def test_failing_file_system_cannot_be_listed(storage: FaultyFileSystem) -> None:
    (storage.backing / "file").touch()
    assert [file.name for file in storage.outside_path.iterdir()] == ["file"]
    storage.fail()
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        list(storage.outside_path.iterdir())


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_full_file_system_can_be_read_but_not_written(storage: FaultyFileSystem, code: int) -> None:
    file = storage.outside_path / "file"
    file.write_text("old")
    storage.fill(code)
    assert file.read_text() == "old"
    with pytest.raises(OSError, match=os.strerror(code)):
        file.write_text("new")
    assert (shutil.disk_usage(storage.outside_path).free == 0) == (code == errno.ENOSPC)


def test_writes_do_not_exceed_the_rate(storage: FaultyFileSystem) -> None:
    storage.limit_writes(10_000)
    start = time.monotonic()
    (storage.outside_path / "file").write_bytes(bytes(1000))
    assert time.monotonic() - start >= 0.1

"""Tests that state snapshots in the agent's memory stay consistent when a worker is killed at any point."""

from __future__ import annotations

import fcntl
import subprocess
import sys
import time
from pathlib import Path

import pytest

from reknit.runtime.errors import StateError
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.ring.training.memory_file import MemoryFile, latest, open_files, read_lock
from support.ring.exchange import context

SIZE = 3_000_001
WRITER = """
import sys
from reknit.worker.ring.training.memory_file import latest, open_files
files, size, step = open_files(sys.argv[1:3]), int(sys.argv[3]), int(sys.argv[4])
while True:
    step += 1
    file = next(file for file in files if file is not latest(files))
    file.reserve(size)[:] = step % 251
    file.seal(run="r", step=step, chain=step, generation=1, size=size, rest=str(step).encode())
    print(step, flush=True)
"""


def put(file: MemoryFile, step: int, generation: int = 1, size: int = SIZE) -> None:
    file.reserve(size)[:] = step
    file.seal(run="r", step=step, chain=7, generation=generation, size=size, rest=b"rest")


def test_sealed_snapshot_is_readable_by_other_openers() -> None:
    memory = SnapshotStore(context("w"))
    assert memory.heartbeat_fields() == {"copied": -1, "copied_bytes": 0, "snapshot_parts": ()}
    one, two = open_files(memory.ring_paths())
    assert latest((one, two)) is None
    put(one, 3)
    put(two, 5)
    assert latest((one, two)) is two
    put(one, 4, generation=2)  # The run resumed from an older state.
    later = latest(open_files(memory.ring_paths()))
    assert later is not None
    sealed, state, rest = later.read()
    assert (sealed.run, sealed.step, sealed.chain, sealed.generation, rest) == ("r", 4, 7, 2, b"rest")
    assert bytes(state) == bytes([4]) * SIZE
    figures = memory.heartbeat_fields()
    assert figures["copied"] == 5
    assert 2 * SIZE <= figures["copied_bytes"] < 3 * SIZE


def test_prepare_preserves_existing_snapshot() -> None:
    file, _ = open_files(SnapshotStore(context("w")).ring_paths())
    put(file, 9)
    file.prepare(2 * SIZE)
    assert bytes(file.read()[1]) == bytes([9]) * SIZE


def test_release_frees_the_memory() -> None:
    memory = SnapshotStore(context("w"))
    file, _ = open_files(memory.ring_paths())
    put(file, 9)
    file.release()
    assert file.sealed() is None
    assert memory.heartbeat_fields()["copied_bytes"] < SIZE


def test_corrupted_snapshot_is_detected() -> None:
    file, _ = open_files(SnapshotStore(context("w")).ring_paths())
    put(file, 3)
    sealed = file.sealed()
    file.reserve(SIZE)[77] = 3 ^ 1
    assert sealed is not None
    assert file.sealed() is None, "an unsealed snapshot must be ignored"
    with pytest.raises(StateError, match="no snapshot"):
        file.read()
    put(file, 3)
    file._file.allocate(SIZE)[77] = 3 ^ 1
    with pytest.raises(StateError, match=r"step 3 .* corrupted"):
        file.read()


def test_write_lock_excludes_readers_and_other_writers() -> None:
    paths = SnapshotStore(context("w")).ring_paths()
    one, other = open_files(paths), open_files(paths)
    with read_lock(one) as held:
        assert held
        assert not other[0].lock(fcntl.LOCK_EX)
    assert other[0].lock(fcntl.LOCK_EX)
    assert not one[0].lock(fcntl.LOCK_EX)
    with read_lock(one) as held:
        assert not held


def test_insufficient_memory_raises_and_keeps_previous_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    one, two = open_files(SnapshotStore(context("w")).ring_paths())
    put(one, 3)
    monkeypatch.setattr("reknit.worker.ring.training.memory_file.free_memory", lambda: 2 * SIZE)
    with pytest.raises(StateError, match="MiB are free"):
        two.reserve(SIZE + 8192)
    assert latest((one, two)) is one


def test_no_files_are_opened_when_agent_has_exited() -> None:
    assert open_files(("/proc/1/fd/99999", "/proc/1/fd/99998")) == ()


@pytest.mark.slow
def test_killed_writer_leaves_latest_complete_snapshot(tmp_path: Path) -> None:
    memory, step = SnapshotStore(context("w")), 0
    for turn in range(3):
        command = [sys.executable, "-c", WRITER, *memory.ring_paths(), str(SIZE), str(step)]
        with (tmp_path / f"{turn}").open("w") as out, subprocess.Popen(command, stdout=out) as writer:
            deadline = time.monotonic() + 60
            while (tmp_path / f"{turn}").stat().st_size < 20 + turn and time.monotonic() < deadline:
                time.sleep(0.001 + turn / 3000)
            writer.kill()
        sealed_steps = [int(line) for line in (tmp_path / f"{turn}").read_text().split()]
        file = latest(open_files(memory.ring_paths()))
        assert file is not None
        sealed, state, rest = file.read()
        assert sealed.step in (sealed_steps[-1], sealed_steps[-1] + 1)
        assert bytes(state) == bytes([sealed.step % 251]) * SIZE
        assert rest == str(sealed.step).encode()
        step = sealed.step

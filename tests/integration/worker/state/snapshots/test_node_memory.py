"""Tests that state snapshots in the agent's memory stay consistent when a worker is killed at any
point.
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.ring_format import Layout
from reknit.worker.agent.snapshot_store import SnapshotStore
from reknit.worker.ring.replica.file_pair import FilePair
from reknit.worker.ring.replica.snapshot_contents import Snapshot, read, seal
from reknit.worker.state.snapshots.memory import SnapshotFile, memory_budget
from support.ring.exchange import context

SIZE = 3_000_000


def put(pair: FilePair, step: int, generation: int = 1) -> SnapshotFile:
    file = pair.files[pair.next_number()]
    file.invalidate()
    data = file.allocate(SIZE)
    data[:] = step % 251
    seal(file, Snapshot(step, 7, generation, Layout(), data.data), str(step).encode())
    return file


@pytest.fixture
def memory() -> SnapshotStore:
    return SnapshotStore(context("w"))


@pytest.fixture
def pair(memory: SnapshotStore) -> FilePair:
    return FilePair(memory.ensure_shared_files())


def test_any_writer_overwrites_the_older_snapshot(memory: SnapshotStore) -> None:
    assert memory.heartbeat_fields() == {
        "copied": -1,
        "copied_bytes": 0,
        "snapshot_parts": (),
        "snapshot_address": None,
    }
    written = []
    # The run resumes from an older state.
    for generation, step in [(1, 3), (1, 9), (2, 4), (2, 5)]:
        pair = FilePair(memory.ensure_shared_files())
        put(pair, step, generation)
        written.append(step)
        assert {part.step for part in pair.headers().values()} == set(written[-2:])
        assert memory.heartbeat_fields()["copied"] == step
    assert 2 * SIZE <= memory.heartbeat_fields()["copied_bytes"] < 3 * SIZE


@pytest.mark.parametrize("copy", [False, True])
def test_snapshot_is_readable_after_its_file_has_grown(
    memory: SnapshotStore, pair: FilePair, copy: bool
) -> None:
    put(pair, 9, generation=2).allocate(2 * SIZE)
    snapshot, ledger = read(FilePair(memory.ensure_shared_files()), memory.latest(), copy=copy)
    assert (snapshot.step, snapshot.chain, snapshot.generation, ledger) == (9, 7, 2, b"9")
    assert bytes(snapshot.memory) == bytes([9]) * SIZE


def test_release_frees_the_memory(memory: SnapshotStore, pair: FilePair) -> None:
    put(pair, 9)
    pair.release()
    assert memory.latest() is None
    assert memory.heartbeat_fields()["copied_bytes"] < SIZE


@pytest.mark.parametrize("offset", [77, SIZE + 3], ids=["state", "description"])
def test_damaged_snapshot_is_detected(memory: SnapshotStore, pair: FilePair, offset: int) -> None:
    put(pair, 3).allocate(offset + 1)[offset] ^= 1
    part = memory.latest()
    with pytest.raises(CheckpointError, match="step 3 is damaged"):
        read(pair, part)
    pair.invalidate()
    with pytest.raises(CheckpointError, match="overwritten"):
        read(pair, part)


def test_write_lock_excludes_readers_and_other_writers(
    memory: SnapshotStore, pair: FilePair
) -> None:
    other = FilePair(memory.ensure_shared_files())
    with pair.locked_for_reading() as is_locked:
        assert is_locked
        assert not other.lock_for_writing()
    assert other.lock_for_writing()
    with pair.locked_for_reading() as is_locked:
        assert not is_locked
    assert not pair.lock_for_writing()


def test_budget_counts_existing_snapshots_as_free(
    pair: FilePair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.worker.state.snapshots.memory.free_memory", lambda: 10 * SIZE)
    held = [put(pair, 3).descriptor]
    assert memory_budget(0) == 8 * SIZE
    assert memory_budget(0, held) >= 8.8 * SIZE
    assert memory_budget(5, held) == 5 * 2**20


def test_no_files_are_opened_when_agent_has_exited() -> None:
    assert not FilePair(("/proc/1/fd/99999", "/proc/1/fd/99998")).files


@pytest.mark.slow
def test_killed_writer_leaves_latest_complete_snapshot(tmp_path: Path) -> None:
    memory, step = SnapshotStore(context("w")), 0
    env = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    for turn in range(3):
        command = [sys.executable, __file__, str(step), *memory.ensure_shared_files()]
        with (
            (tmp_path / f"{turn}").open("w") as out,
            subprocess.Popen(command, stdout=out, env=env) as writer,
        ):
            deadline = time.monotonic() + 60
            while (tmp_path / f"{turn}").stat().st_size < 20 + turn and time.monotonic() < deadline:
                time.sleep(0.001 + turn / 3000)
            writer.kill()
        sealed_steps = [int(line) for line in (tmp_path / f"{turn}").read_text().split()]
        sealed, rest = read(FilePair(memory.ensure_shared_files()), memory.latest())
        assert sealed.step in (sealed_steps[-1], sealed_steps[-1] + 1)
        assert bytes(sealed.memory) == bytes([sealed.step % 251]) * SIZE
        assert rest == str(sealed.step).encode()
        step = sealed.step


if __name__ == "__main__":
    shared = FilePair(sys.argv[2:])
    for number in itertools.count(int(sys.argv[1]) + 1):
        put(shared, number)
        os.write(1, b"%d\n" % number)

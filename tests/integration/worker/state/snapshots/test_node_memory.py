"""Tests for the host memory of snapshots, and for its budget."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from reknit._utils import memfd, procfs
from reknit.worker.process.memory import free_memory, total_memory
from reknit.worker.state.snapshots.memory import SnapshotFile, memory_budget
from reknit.worker.state.snapshots.private_memory import SnapshotMemory

SIZE = 3_000_000


def test_data_survives_the_growth_of_its_file() -> None:
    file = SnapshotFile(memfd.create("snapshot"))
    file.allocate(SIZE)[:] = 9
    assert bytes(file.allocate(2 * SIZE)[:SIZE]) == bytes([9]) * SIZE


def test_budget_counts_existing_snapshots_as_free(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reknit.worker.state.snapshots.memory.free_memory", lambda: 10 * SIZE)
    file = SnapshotFile(memfd.create("snapshot"))
    file.allocate(SIZE)
    assert memory_budget(0) == 8 * SIZE
    assert memory_budget(0, [file.descriptor]) >= 8.8 * SIZE
    assert memory_budget(5, [file.descriptor]) == 5 * 2**20


def test_snapshot_spills_to_file_when_memory_is_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr("reknit.worker.state.snapshots.private_memory.free_memory", lambda: 0)
    memory = SnapshotMemory()
    array = memory.reserve(100_000)
    assert str(tmp_path) in Path("/proc/self/maps").read_text()
    assert array.shape == (100_000,)
    array[:] = 7
    assert memory.reserve(1000)[999] == 7
    assert list(tmp_path.iterdir()) == []


def test_free_memory_is_plausible() -> None:
    assert 0 < free_memory() < 1 << 50


def test_total_memory_is_limited_by_parent_cgroup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reknit.worker.process.memory._CGROUP_ROOT", tmp_path)
    monkeypatch.setattr("reknit.worker.process.memory._CGROUP_FILE", tmp_path / "own")
    (tmp_path / "pod/worker").mkdir(parents=True)
    (tmp_path / "own").write_text("0::/pod/worker\n")
    (tmp_path / "pod/memory.max").write_text("1000000\n")
    (tmp_path / "pod/worker/memory.max").write_text("max\n")
    assert total_memory() == 1_000_000


def test_snapshot_does_not_look_like_a_leak_of_the_process() -> None:
    before = procfs.resident_bytes(os.getpid())
    file = SnapshotFile(memfd.create("snapshot"))
    file.allocate(50 * SIZE)[:] = 1
    assert 0 < procfs.resident_bytes(os.getpid()) < before + 25 * SIZE

"""Tests for how an agent measures its node's memory, pressure and worker capacity."""

from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest

from reknit.worker.agent.health import pressure, worker_capacity
from reknit.worker.agent.processes import Processes
from reknit.worker.process import memory
from reknit.worker.process.memory import free_memory, oom_kills

MIB = 1 << 20


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace the directory in which the cgroups are mounted."""
    monkeypatch.setattr(memory, "_CGROUP_ROOT", tmp_path / "cgroup")
    return tmp_path / "cgroup"


@pytest.fixture
def own(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Replace the file that lists the cgroups of this process."""
    monkeypatch.setattr(memory, "_CGROUP_FILE", tmp_path / "own")
    return tmp_path / "own"


def group(directory: Path, **files: object) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    for name, value in files.items():
        (directory / name.replace("__", ".")).write_text(f"{value}\n")


def test_free_memory_uses_tightest_enclosing_cgroup(root: Path, own: Path) -> None:
    own.write_text("0::/pod/container\n")
    group(
        root / "pod",
        memory__max=900 * MIB,
        memory__current=800 * MIB,
        memory__stat=f"inactive_file {50 * MIB}",
    )
    group(root / "pod/container", memory__max="max", memory__current=700 * MIB, memory__stat="")
    assert free_memory() == 150 * MIB, "the page cache counts as free"
    group(root / "pod/container", memory__max=720 * MIB)
    assert free_memory() == 20 * MIB


def test_free_memory_supports_cgroup_v1(root: Path, own: Path) -> None:
    own.write_text("5:cpu:/a\n4:memory:/job_7\n0::/\n")
    names = {"memory__limit_in_bytes": 500 * MIB, "memory__usage_in_bytes": 480 * MIB}
    group(root / "memory/job_7", **names, memory__stat=f"total_inactive_file {30 * MIB}")
    assert free_memory() == 50 * MIB


def test_oom_kills_are_counted_only_in_the_own_cgroup(root: Path, own: Path) -> None:
    group(root / "pod", memory__events="oom 9\noom_kill 7")
    group(root / "pod/container", memory__events="oom 9\noom_kill 2")
    group(root / "memory/job_7", memory__oom_control="oom_kill_disable 0\noom_kill 3")
    assert oom_kills().cgroup == 0
    own.write_text("0::/pod/container\n")
    assert oom_kills().cgroup == 2
    own.write_text("5:cpu:/a\n4:memory:/job_7\n0::/\n")
    assert oom_kills().cgroup == 3


def available_memory(pids: list[int], limit: int) -> int:
    context = mock.Mock(threads=1, log_dir="", memory_bytes=limit)
    processes = Processes(context, mock.sentinel.forkserver, mock.sentinel.console)
    processes.running = {f"n-{pid}": mock.Mock(pid=pid) for pid in pids}
    return processes.available_memory()


async def test_node_memory_limit_is_shared_by_all_workers() -> None:
    taken = available_memory([os.getpid()], 4096 * MIB)
    assert available_memory([], 4096 * MIB) - taken > 10 * MIB
    assert available_memory([os.getpid()], MIB) == 1, "0 is reserved for unknown"


def test_pressure_is_fraction_of_time(tmp_path: Path) -> None:
    line = "avg10=12.50 avg60=3.00 avg300=0.00 total=7"
    (tmp_path / "memory").write_text(f"some {line.replace('12', '40')}\nfull {line}\n")
    assert pressure(str(tmp_path)) == {"memory": 0.125}


def test_worker_capacity_depends_on_cores_and_threads() -> None:
    cores = len(os.sched_getaffinity(0))
    assert worker_capacity(1) >= 1
    assert worker_capacity(10 * cores) == 1 or Path("/dev/nvidia0").exists()


@pytest.mark.parametrize(
    ("visible", "capacity"), [(None, 8), ("3", 1), ("GPU-a, 5", 2), ("0,1,-1,2", 2), ("", 1)]
)
def test_worker_capacity_counts_only_visible_gpus(tmp_path, monkeypatch, visible, capacity):
    for name in (*range(8), "ctl"):
        (tmp_path / f"nvidia{name}").touch()
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible is not None:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert worker_capacity(10_000, tmp_path) == capacity

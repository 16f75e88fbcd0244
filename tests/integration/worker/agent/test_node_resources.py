"""What an agent reads of its node: memory within limits, disk, pressure, room."""

from __future__ import annotations

import os
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest

from reknit.worker.agent import node_resources
from reknit.worker.agent.node_resources import Disk, figures, pressure, room
from reknit.worker.process.memory import free_memory
from support.agents import until

MIB = 1 << 20


def group(folder: Path, **files: object) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, value in files.items():
        (folder / name.replace("__", ".")).write_text(f"{value}\n")


def test_the_tightest_control_group_around_the_process_counts(tmp_path: Path) -> None:
    root, own = tmp_path / "cgroup", tmp_path / "own"
    own.write_text("0::/pod/container\n")
    group(root / "pod", memory__max=900 * MIB, memory__current=800 * MIB, memory__stat=f"inactive_file {50 * MIB}")
    group(root / "pod/container", memory__max="max", memory__current=700 * MIB, memory__stat="")
    assert free_memory(root, own) == 150 * MIB, "files in memory are given back"
    group(root / "pod/container", memory__max=720 * MIB)
    assert free_memory(root, own) == 20 * MIB


def test_version_1_of_control_groups(tmp_path: Path) -> None:
    root, own = tmp_path / "cgroup", tmp_path / "own"
    own.write_text("5:cpu:/a\n4:memory:/job_7\n0::/\n")
    names = {"memory__limit_in_bytes": 500 * MIB, "memory__usage_in_bytes": 480 * MIB}
    group(root / "memory/job_7", **names, memory__stat=f"total_inactive_file {30 * MIB}")
    assert free_memory(root, own) == 50 * MIB


def test_a_limit_of_the_nodes_own_is_for_all_its_workers() -> None:
    disk = Disk(".")
    taken = figures([os.getpid()], disk, 4096 * MIB)["memory_free"]
    assert figures([], disk, 4096 * MIB)["memory_free"] - taken > 10 * MIB
    assert figures([os.getpid()], disk, MIB)["memory_free"] == 1, "0 would say that nothing is known"


def test_a_disk_that_does_not_answer_holds_nothing_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    disk = Disk(str(tmp_path))
    disk.look()
    until(lambda: disk.free > 0, "what is free")
    known, answer, asked = disk.free, threading.Event(), []

    def hangs(folder: str) -> Any:
        asked.append(folder)
        answer.wait(30)
        return real(folder)

    real = shutil.disk_usage
    monkeypatch.setattr(node_resources.shutil, "disk_usage", hangs)
    for _ in range(5):
        disk.look()
    assert disk.free == known
    answer.set()
    assert len(asked) == 1, "one thread waits, not more and more"


def test_pressure_is_a_share_of_the_time(tmp_path: Path) -> None:
    line = "avg10=12.50 avg60=3.00 avg300=0.00 total=7"
    (tmp_path / "memory").write_text(f"some {line.replace('12', '40')}\nfull {line}\n")
    assert pressure(tmp_path) == {"memory": 0.125}


def test_there_is_room_for_a_worker_a_core_or_for_fewer_with_threads() -> None:
    cores = len(os.sched_getaffinity(0))
    assert room(1) >= 1
    assert room(10 * cores) == 1 or Path("/dev/nvidia0").exists()

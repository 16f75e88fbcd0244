"""After a failure, the other ranks stop quickly, and their successors start only when they have
gone.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from harness.events import job_events
from harness.sandbox import WITH_TORCH, Sandbox
from harness.waiting import until

FREEZER = Path("/sys/fs/cgroup/freezer")

BLOCKED = """
import os, signal, sys, time
from pathlib import Path
import psutil
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
    sys.exit()
import torch, torch.distributed as dist
dist.init_process_group("gloo")
pair = dist.new_group([0, 1])
blocked = torch.tensor(os.getpid())
dist.broadcast(blocked, 0)

def save(*_):
    while psutil.pid_exists(blocked.item()):
        time.sleep(0.01)
    Path("saved").touch()
    os._exit(1)

signal.signal(signal.SIGTERM, save)
dist.barrier()
if dist.get_rank() == 0:
    work = dist.all_reduce(blocked, group=pair, async_op=True)
    Path("entered").touch()
    work.wait()
while dist.get_rank() == 1 or not Path("entered").exists():
    time.sleep(0.01)
os.kill(os.getpid(), signal.SIGKILL)
"""
SLOW_TO_EXIT = """
import os, subprocess, time
from pathlib import Path
import psutil
rank = os.environ["RANK"]
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    child = subprocess.Popen(["sleep", "1000"])
    Path(rank).write_text(f"{os.getpid()} {child.pid}")
    Path(rank).rename(f"pids-{rank}")
    time.sleep(1000)
previous = [int(pid) for file in Path().glob("pids-*") for pid in file.read_text().split()]
Path(f"overlaps-{rank}").write_text(str([pid for pid in previous if psutil.pid_exists(pid)]))
"""


def test_blocked_rank_is_killed_while_another_rank_runs_its_handler(sandbox: Sandbox) -> None:
    """Like a rank under NCCL, rank 0 gets no error, because the rank that it waits for is alive."""
    sandbox.env |= WITH_TORCH
    script = sandbox.script("train.py", BLOCKED)
    sandbox.call(
        "run",
        "--max-restarts=1",
        "--nproc-per-node=3",
        "--grace=10000",
        "--failure-grace=10000",
        str(script),
    )
    assert (sandbox.directory / "saved").exists()
    sandbox.assert_no_processes()


@pytest.fixture
def freeze() -> Iterator[Callable[[int], Callable[[], object]]]:
    """Provide a function that makes a process outlast SIGKILL, and returns the function that lets
    it exit.
    """
    if not os.access(FREEZER / "cgroup.procs", os.W_OK):
        pytest.skip("needs write access to the freezer of cgroup v1")
    groups: list[Path] = []

    def freeze(pid: int) -> Callable[[], object]:
        (group := FREEZER / f"reknit-test-{pid}").mkdir()
        groups.append(group)
        (group / "cgroup.procs").write_text(str(pid))
        (state := group / "freezer.state").write_text("FROZEN")
        until(lambda: state.read_text() == "FROZEN\n", "the frozen process")
        return lambda: state.write_text("THAWED")

    yield freeze
    for group in groups:
        (group / "freezer.state").write_text("THAWED")
        for pid in (group / "cgroup.procs").read_text().split():
            (FREEZER / "cgroup.procs").write_text(pid)
        group.rmdir()


def test_node_stays_and_waits_when_a_killed_rank_and_a_child_are_slow_to_exit(
    sandbox: Sandbox, freeze: Callable[[int], Callable[[], object]]
) -> None:
    script = sandbox.script("train.py", SLOW_TO_EXIT)
    job = sandbox.start(
        "run",
        "--max-restarts=1",
        "--job=slow",
        "--nproc-per-node=2",
        "--failure-grace=0",
        str(script),
    )
    files = [sandbox.directory / f"pids-{rank}" for rank in range(2)]
    until(lambda: all(file.exists() for file in files), "both ranks")
    (failing, child), (other, _) = (map(int, file.read_text().split()) for file in files)
    thaw_child, thaw_rank = freeze(child), freeze(other)
    events = job_events(sandbox, "slow", follow=True)
    os.kill(failing, signal.SIGKILL)
    job.until("did not exit in time")
    time.sleep(8)  # This is the time that the driver takes.
    thaw_rank()
    events.wait_for("worker.failed")
    time.sleep(2)
    thaw_child()
    assert job.wait() == 0, job.shown
    assert [(sandbox.directory / f"overlaps-{rank}").read_text() for rank in range(2)] == [
        "[]",
        "[]",
    ]

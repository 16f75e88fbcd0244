"""Hang detection works with the installed torch, and never silently does nothing if it cannot
work.
"""

from __future__ import annotations

import importlib.metadata

import pytest
from packaging.version import Version

from harness.sandbox import WITHOUT_OPTIMIZER, Sandbox
from harness.waiting import TIMEOUT, until
from support.restart_jobs import JOB, SCRIPT, RestartJob

WARNING = "hang detection in restart mode is disabled"
DAMAGE = {
    "missing": ("del c10d._dump_fr_trace_json", "no function _dump_fr_trace_json"),
    "changed": (
        (
            "dump = c10d._dump_fr_trace_json\n"
            "c10d._dump_fr_trace_json = lambda *args: dump(*args).replace(b'retired', b'finished')"
        ),
        "KeyError: 'retired'",
    ),
}
"""Code that makes the flight recorder of a rank unusable, and the cause that reknit should name."""


def damaged_script(sandbox: Sandbox, damage: str) -> str:
    sandbox.env |= WITHOUT_OPTIMIZER
    prelude = f"import torch\nc10d = torch._C._distributed_c10d\n{DAMAGE[damage][0]}\n"
    return str(sandbox.script("train.py", prelude + SCRIPT.read_text()))


def test_hung_rank_is_named_and_restarted(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)
    node = job.start_node("--max-restarts=3", "--nproc-per-node", "2", "--stuck-after", "8")
    job.ranks(0, 2)
    job.command(1, "long_evaluation()")
    job.ranks(1, 2)
    failure = job.status()["failure"]
    assert failure["rank"] == 1
    assert "rank 1 did not reach all_reduce" in failure["error"]
    assert "in long_evaluation" in failure["traceback"]
    job.finish(node)
    assert WARNING not in node.shown


def test_job_without_flight_recorder_warns_once_and_survives_a_failure(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)
    node = sandbox.start(
        "run",
        "--max-restarts=3",
        "--job",
        JOB,
        "--nproc-per-node",
        "2",
        damaged_script(sandbox, "missing"),
    )
    job.ranks(0, 2)
    until(lambda: WARNING in node.shown, "the warning", TIMEOUT)
    job.command(1, "raise ValueError('bad batch')")
    job.ranks(1, 2)
    job.finish(node)
    assert node.shown.count(WARNING) == 1
    assert DAMAGE["missing"][1] in node.shown


def test_explicit_flag_without_flight_recorder_ends_job_without_restart(sandbox: Sandbox) -> None:
    script = damaged_script(sandbox, "changed")
    node = sandbox.call(
        "run",
        "--max-restarts=3",
        "--job",
        JOB,
        "--nproc-per-node=2",
        "--stuck-after=30",
        script,
        code=1,
    )
    assert "need hang detection" in node.shown
    assert DAMAGE["changed"][1] in node.shown
    assert RestartJob(sandbox).status()["world"]["restarts"] == 0


def test_explicit_flag_is_an_error_for_a_program_that_cannot_be_observed(sandbox: Sandbox) -> None:
    node = sandbox.call("run", "--hang-alert-after=30", "--no-python", "touch", "started", code=1)
    assert "need hang detection" in node.shown
    assert not (sandbox.directory / "started").exists()


CHAIN = """
import datetime, threading
import torch.distributed as dist

def load_batch():
    threading.Event().wait()

dist.init_process_group("gloo")
dist.barrier()
first = dist.new_group([1, 2], timeout=datetime.timedelta(seconds=8))
second = dist.new_group([2, 3])
dist.barrier()
if dist.get_rank() == 1:
    dist.barrier(first)
elif dist.get_rank() == 2:
    dist.barrier(second)
load_batch()
"""


def test_gloo_timeout_is_traced_through_subgroups_with_default_settings(sandbox: Sandbox) -> None:
    """Rank 1 times out while it waits for rank 2, which waits for rank 3.

    No rank waits for rank 0.
    """
    sandbox.env |= WITHOUT_OPTIMIZER
    script = str(sandbox.script("train.py", CHAIN))
    node = sandbox.call(
        "run", "--job", JOB, "--nproc-per-node", "4", "--max-restarts", "0", script, code=1
    )
    failure = RestartJob(sandbox).status()["failure"]
    assert failure["rank"] == 3, node.shown
    assert "in load_batch" in failure["traceback"]


CAUGHT_ERROR = """
import contextlib, threading, time
import torch
import torch.distributed as dist

def catch_error(group):
    with contextlib.suppress(RuntimeError):
        dist.all_reduce(torch.ones(1), op=dist.ReduceOp.BAND, group=group)

dist.init_process_group("gloo")
destroyed = dist.new_group()
catch_error(destroyed)
catch_error(dist.group.WORLD)
dist.all_reduce(torch.ones(1))  # The barrier of gloo can raise an earlier collective's error again.
dist.destroy_process_group(destroyed)
if dist.get_rank() == 1:
    time.sleep(12)
    dist.send(torch.ones(1), dst=0)
    threading.Event().wait()
dist.recv(torch.ones(1), src=1)
dist.broadcast(torch.ones(1), src=1)
"""


def test_collective_whose_error_was_caught_is_not_mistaken_for_a_hang(sandbox: Sandbox) -> None:
    """The long `recv` is healthy, and only the broadcast hangs."""
    sandbox.env |= WITHOUT_OPTIMIZER
    script = str(sandbox.script("train.py", CAUGHT_ERROR))
    flags = ("--nproc-per-node=2", "--max-restarts=0", "--stuck-after=8")
    node = sandbox.call("run", "--job", JOB, *flags, script, code=1)
    assert "rank 1 did not reach broadcast" in node.shown


OVERTAKEN = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
work = dist.broadcast(torch.ones(1), src=1 - dist.get_rank(), async_op=True)
dist.all_reduce(torch.ones(1))
work.wait()
"""


@pytest.mark.skipif(
    Version(importlib.metadata.version("torch")).release >= (2, 15),
    reason="torch records such a collective like one that has raised an error",
)
def test_hang_is_detected_when_a_later_collective_has_completed(sandbox: Sandbox) -> None:
    sandbox.env |= WITHOUT_OPTIMIZER
    script = str(sandbox.script("train.py", OVERTAKEN))
    flags = ("--nproc-per-node=2", "--max-restarts=0", "--stuck-after=8")
    node = sandbox.call("run", "--job", JOB, *flags, script, code=1)
    assert "all ranks waited in broadcast" in node.shown

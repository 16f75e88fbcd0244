"""Failures and hangs of real ranks on one node."""

from __future__ import annotations

import os
import signal

import pytest

from harness.events import job_events
from harness.processes import service_process
from harness.sandbox import WITHOUT_OPTIMIZER, Sandbox
from harness.waiting import TIMEOUT, until
from support.restart_jobs import JOB, READY, RestartJob


def test_each_kind_of_failure_is_attributed_to_its_rank(sandbox: Sandbox) -> None:
    job = RestartJob(sandbox)
    node = job.start_node(
        "--max-restarts=10",
        "--nproc-per-node",
        "3",
        "--stuck-after",
        "8",
        "--unresponsive-timeout",
        "3",
    )
    ranks = job.ranks(0, 3)
    status = until(
        lambda: (found := job.status())["mode"] == "restart" and found, "restart mode", TIMEOUT
    )
    assert [(w["rank"], w["pid"], w["state"]) for w in status["workers"]] == [
        (rank, record["pid"], "active") for rank, record in enumerate(ranks)
    ]
    assert not any(record["preloaded"] for record in ranks)
    node.until(READY)

    os.kill(ranks[1]["pid"], signal.SIGKILL)
    ranks = job.ranks(1, 3)
    assert job.status()["failure"]["rank"] == 1
    # Forked ranks must not share the state of torch's or NumPy's generator.
    for generator in range(2):
        assert len({record["random"][generator] for record in ranks}) == 3

    # The other ranks lose their connections, and exit, before this rank has reported anything.
    job.command(2, "dist.destroy_process_group(); raise ValueError('bad batch')")
    ranks = job.ranks(2, 3)
    failure = job.status()["failure"]
    assert (failure["rank"], failure["traceback"].splitlines()[-1]) == (2, "ValueError: bad batch")
    assert all(record["preloaded"] for record in ranks)

    os.kill(ranks[0]["pid"], signal.SIGSTOP)
    job.ranks(3, 3)
    failure = job.status()["failure"]
    assert failure["rank"] == 0
    assert "signal" in failure["error"], "the rank was taken for a hung one"

    # This rank skips the all-reduce, and calls another collective.
    job.command(2, "dist.barrier()")
    job.ranks(4, 3)
    failure = job.status()["failure"]
    assert failure["rank"] == 2
    assert "barrier" in failure["error"]

    job.finish(node)
    assert job.status()["world"]["restarts"] == 4
    assert job.json("report")["incident_count"] == 4


def test_ranks_keep_running_during_hang_and_control_plane_failure(sandbox: Sandbox) -> None:
    """By default a hang only raises an alert.

    The restarted control plane then handles the failure of a rank.
    """
    job = RestartJob(sandbox)
    node = job.start_node(
        "--max-restarts=3",
        "--nproc-per-node",
        "2",
        "--hang-alert-after",
        "1",
        env=WITHOUT_OPTIMIZER,
    )
    job.ranks(0, 2)
    events = job_events(sandbox, JOB, follow=True)
    job.command(0, "long_evaluation()")

    def alerts() -> list[dict[str, str]]:
        return events.of("monitor.alert", alert="no-progress")

    alert, *_ = job.wait_for(
        lambda: [one for one in alerts() if "in long_evaluation" in one["details"]], "the alert"
    )
    assert "rank 0" in alert["reason"]
    assert "all_reduce" in alert["reason"]
    sandbox.open("evaluated")
    job.wait_for(lambda: alerts()[-1]["state"] == "cleared", "the end of the alert")
    events.stop_following()
    assert job.status()["world"]["restarts"] == 0

    for pid in sandbox.pids("nats-server") + sandbox.pids(service_process("membership")):
        os.kill(pid, signal.SIGKILL)
    job.command(1, "raise ValueError('bad batch')")
    job.ranks(1, 2)
    job.finish(node)
    assert job.status()["failure"]["rank"] == 1


def test_repeated_failure_ends_job_and_is_named_last(sandbox: Sandbox) -> None:
    sandbox.script(
        "train.py",
        """
import os, reknit
print("attempt", os.environ["TORCHELASTIC_RESTART_COUNT"])
for step in reknit.State(value=0).loop(range(5)):
    open("data.bin")
""",
    )
    run = sandbox.call("run", "train.py", code=1, variables=WITHOUT_OPTIMIZER)
    assert run.out == ["attempt 0", "attempt 1"]
    assert "FileNotFoundError" in run.err[-1]
    assert "data.bin" in run.err[-1]


TYPO = """
import torch.distributed as dist
dist.init_process_group("gloo")
prnt("typo")
"""


def test_typo_prints_one_traceback_and_no_goodput(sandbox: Sandbox) -> None:
    sandbox.script("train.py", TYPO)
    run = sandbox.call("run", "--nproc-per-node=2", "--max-restarts=1", "train.py", code=1)
    assert run.shown.count("root cause: ") == 2, run.shown
    assert run.shown.count("Traceback") == run.shown.count('prnt("typo")') == 1, run.shown
    assert "goodput" not in run.shown


@pytest.mark.parametrize(
    ("flags", "setup"),
    [
        (["--log-dir=logs", "--redirects=2"], ""),
        ([], "sys.stderr = open(f'stderr{os.getpid()}.log', 'w')"),
        ([], "os.dup2(os.open(f'stderr{os.getpid()}.log', os.O_CREAT | os.O_WRONLY), 2)"),
    ],
)
def test_log_files_keep_repeated_tracebacks(sandbox: Sandbox, flags: list[str], setup: str) -> None:
    sandbox.script("train.py", f"import os, sys\n{setup}\nprnt('typo')")
    run = sandbox.call("run", "--max-restarts=1", *flags, "train.py", code=1)
    logs = [file.read_text() for file in sandbox.directory.rglob("stderr*.log")]
    assert [text.count("prnt('typo')") for text in (*logs, run.shown)] == [1, 1, 1], run.shown


@pytest.mark.parametrize(
    "script",
    [
        "sys.excepthook = lambda *_: print('  ' + 'x' * 5, file=sys.stderr)",
        "sys.excepthook = lambda *_: (print('  ' + 'x' * 5, file=sys.stderr), os._exit(1))",
        "def fail(): raise ValueError('details:\\n  ' + 'x' * 5)",
    ],
)
def test_repeated_failure_loses_no_output(sandbox: Sandbox, script: str) -> None:
    sandbox.script("train.py", f"import os, sys\n{script}\nfail()")
    run = sandbox.call("run", "--max-restarts=1", "train.py", code=1)
    assert run.shown.count("  xxxxx") == 2, run.shown
    assert run.shown.count("Traceback") == 1, run.shown


def test_script_that_completes_without_training_has_no_goodput(sandbox: Sandbox) -> None:
    sandbox.script("train.py", "print(1)")
    assert "completed: " in sandbox.call("run", "train.py").err[-1]


def test_finished_ranks_start_again_when_another_rank_fails(sandbox: Sandbox) -> None:
    sandbox.script(
        "train.py",
        """
import os, pathlib, sys, time
rank, attempt = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
pathlib.Path(f"ran-{attempt}-{rank}").touch()
while rank == "1" and not pathlib.Path(f"ran-{attempt}-0").exists():
    time.sleep(0.01)
sys.exit(3 if (rank, attempt) == ("1", "0") else 0)
""",
    )
    sandbox.call("run", "--max-restarts=1", "--job", JOB, "--nproc-per-node", "2", "train.py")
    assert sorted(file.name for file in sandbox.directory.glob("ran-*")) == [
        "ran-0-0",
        "ran-0-1",
        "ran-1-0",
        "ran-1-1",
    ]
    assert [failure["rank"] for failure in job_events(sandbox, JOB).of("worker.failed")] == [1]

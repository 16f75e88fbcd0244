"""Jobs with `reknit.State` whose checkpoint directory hangs, fails or is full."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator

import psutil
import pytest
import torch

import reknit
from harness.checkpoints import COMMIT_FILE, intact_step, saved_checkpoints
from harness.events import job_events
from harness.processes import AGENT_PROCESS
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox, until_or_exit
from support.faulty_file_system import FaultyFileSystem, mount_or_skip
from support.launcher_comparison import start

JOB = "outage"
TWO_RANKS = ("--standalone", "--nproc-per-node=2")


@pytest.fixture
def storage(sandbox: Sandbox) -> Iterator[FaultyFileSystem]:
    with mount_or_skip(sandbox.directory / "checkpoints") as mounted:
        yield mounted


def launch(sandbox: Sandbox, storage: FaultyFileSystem, *flags: str, **variables: str) -> Command:
    launcher = [
        *storage.wrap,
        *REKNIT,
        "run",
        f"--job={JOB}",
        f"--checkpoint-dir={storage.path}",
        "--keep=99",
        *flags,
    ]
    return start(sandbox, launcher, "state_storage", "", **WITH_TORCH, **variables)


def agent_of(node: Command) -> int:
    return next(
        child.pid
        for child in psutil.Process(node.pid).children()
        if AGENT_PROCESS in child.cmdline()
    )


def saved_steps(storage: FaultyFileSystem) -> list[int]:
    return [intact_step(one) for one in reversed(saved_checkpoints(storage.backing, JOB))]


def assert_result_is_saved(sandbox: Sandbox, storage: FaultyFileSystem, job: Command) -> None:
    """The reference is the file that the script has written with `torch.save`."""
    assert job.wait() == 0, job.shown
    assert saved_steps(storage)[-1] == 30, job.shown
    saved = reknit.load(saved_checkpoints(storage.backing, JOB)[0].path)["model"]
    torch.testing.assert_close(
        dict(saved), dict(torch.load(sandbox.directory / "own.pt")), rtol=0, atol=0
    )


def test_healthy_storage_gets_every_requested_checkpoint(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    job = launch(sandbox, storage, *TWO_RANKS, "--checkpoint-every-steps=7", PER_EPOCH="1")
    assert_result_is_saved(sandbox, storage, job)
    assert saved_steps(storage) == sorted({*range(7, 31, 7), *range(5, 31, 5)})


@pytest.mark.parametrize("fault", ["commit", "fail"])
def test_script_runs_to_its_end_during_an_outage(
    sandbox: Sandbox, storage: FaultyFileSystem, fault: str
) -> None:
    job = launch(
        sandbox, storage, *TWO_RANKS, "--checkpoint-every-steps=2", PER_EPOCH="1", GATES="6"
    )
    job.until("rank 0 waits before step 6.")
    if fault == "commit":
        storage.hang_at(COMMIT_FILE)
    else:
        storage.fail()
    sandbox.open("go-6")
    job.until("the script has ended")
    job.until("waiting for the final checkpoint")
    storage.heal()
    assert_result_is_saved(sandbox, storage, job)
    assert set(saved_steps(storage)) >= set(range(5, 31, 5)), (
        "a resume needs the final state of each training"
    )


def test_ranks_resume_from_memory_during_an_outage(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    job = launch(sandbox, storage, *TWO_RANKS, "--checkpoint-every-steps=4", GATES="7 14 22")
    job.until("rank 0 waits before step 7.")
    storage.hang()
    sandbox.open("go-7")
    job.until("rank 1 waits before step 14.")
    os.kill(int((sandbox.directory / "pid-1").read_text()), signal.SIGKILL)
    sandbox.open("go-14")
    job.until("rank 0 waits before step 22.")
    assert "resuming after step 12 from memory" in job.shown
    storage.heal()
    sandbox.open("go-22")
    assert_result_is_saved(sandbox, storage, job)


@pytest.mark.parametrize(("fault", "abrupt"), [("hang", ""), ("fill", "1")])
def test_job_fails_when_its_result_is_not_saved(
    sandbox: Sandbox, storage: FaultyFileSystem, fault: str, abrupt: str
) -> None:
    job = launch(sandbox, storage, *TWO_RANKS, GATES="30", OUTAGE_TIMEOUT="2", ABRUPT=abrupt)
    job.until("rank 0 waits before step 30.")
    getattr(storage, fault)()
    sandbox.open("go-30")
    job.until("the final checkpoint (step 30) was not saved")
    # The failing job tries to save its snapshot, which would wait for a directory that hangs.
    storage.fill()
    assert job.wait() == 1, job.shown
    assert job.shown.count("the script has ended") == 1


def test_node_joins_and_trains_during_an_outage(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    first = launch(sandbox, storage, "--nnodes=2", "--node=a", GATES="14")
    until_or_exit([first], lambda: sandbox.pids(f"reknit worker {JOB}/a-0"), "the first node")
    second = launch(sandbox, storage, "--nnodes=2", "--node=b", GATES="14")
    second.until("rank 1 waits before step 14.")
    storage.hang()
    second.signal(signal.SIGINT)
    second.until("stopping the ranks")
    second.force_stop()
    second.wait()
    sandbox.open("go-14")
    launch(sandbox, storage, "--nnodes=2", "--node=c")
    first.until("the script has ended")
    assert "from memory" in first.shown
    storage.heal()
    assert_result_is_saved(sandbox, storage, first)


def test_run_does_not_start_again_when_its_directory_appears_empty(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    job = launch(sandbox, storage, "--standalone", "--max-restarts=1", PER_EPOCH="1", GATES="6")
    job.until("rank 0 waits before step 6.")
    job_events(sandbox, JOB, follow=True).wait_for("checkpoint.committed")
    (storage.backing / JOB).rename(storage.backing / "elsewhere")
    agent = agent_of(job)
    os.kill(agent, signal.SIGKILL)
    assert job.wait() == 1, job.shown
    assert "this run has saved step 5" in job.shown


def test_failed_replication_raises_an_alert_until_it_succeeds(
    sandbox: Sandbox, storage: FaultyFileSystem
) -> None:
    first = launch(sandbox, storage, "--nnodes=2", "--node=a", GATES="7 9 14")
    until_or_exit([first], lambda: sandbox.pids(f"reknit worker {JOB}/a-0"), "the first node")
    events = job_events(sandbox, JOB, follow=True)
    second = launch(sandbox, storage, "--nnodes=2", "--node=b")
    first.until("rank 0 waits before step 7.")
    agent = agent_of(second)
    os.kill(agent, signal.SIGSTOP)
    sandbox.open("go-7")
    events.wait_for("monitor.alert", alert="replication-failed", state="raised")
    os.kill(agent, signal.SIGCONT)
    sandbox.open("go-9")
    events.wait_for("monitor.alert", alert="replication-failed", state="cleared")
    sandbox.open("go-14")
    assert_result_is_saved(sandbox, storage, first)
    assert not events.of("worker.failed")

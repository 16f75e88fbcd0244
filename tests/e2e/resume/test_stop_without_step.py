"""A stop saves the latest snapshot although no step ends, and the resumed job gives torchrun's
weights.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterable

import psutil
import pytest

from harness.checkpoints import intact_step, saved_checkpoints
from harness.events import job_events
from harness.job import reknit_run
from harness.sandbox import WITH_TORCH, Command, Sandbox
from harness.waiting import TIMEOUT, until
from support.launcher_comparison import forking_torchrun, result_line, run, run_in_sequence, start

JOB = "stopped"
SCRIPT = "state_long_step"
SAVED = "latest checkpoint at step 8; 2 later steps not saved"


@pytest.fixture(scope="module")
def expected(tmp_path_factory: pytest.TempPathFactory) -> str:
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), {SCRIPT: {}})[
        SCRIPT
    ].result


def launcher(sandbox: Sandbox, ranks: int, *flags: str) -> list[str]:
    return reknit_run(
        ranks,
        f"--job={JOB}",
        f"--checkpoint-dir={sandbox.directory}/saved",
        f"--grace={TIMEOUT}",
        *flags,
    )


def start_in_long_step(sandbox: Sandbox, names: str) -> list[Command]:
    """Start two ranks on the named nodes, and wait until they are in step 11, with a snapshot of
    step 8.
    """
    nodes = []
    for name in names:
        command = launcher(sandbox, 2 // len(names), f"--nnodes={len(names)}", f"--node={name}")
        nodes.append(start(sandbox, command, SCRIPT, "", WAIT="1", **WITH_TORCH))
        until(lambda: sandbox.pids(f"reknit worker {JOB}/a-0"), "the first node", TIMEOUT, 0.2)
    until(lambda: len(list(sandbox.directory.glob("waiting-*"))) == 2, "step 11", TIMEOUT)
    return nodes


def send(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def processes_of(node: Command) -> list[int]:
    return [
        node.process.pid,
        *(child.pid for child in psutil.Process(node.process.pid).children(recursive=True)),
    ]


def wait_for_checkpoint(sandbox: Sandbox) -> None:
    until(lambda: saved_checkpoints(sandbox.directory / "saved", JOB), "a checkpoint", TIMEOUT, 0.2)


def wait_for_exit(*nodes: Command) -> None:
    for node in nodes:
        assert node.wait(TIMEOUT) == 128 + signal.SIGTERM, node.shown
        assert "failed to save" not in node.shown


def assert_resumes(sandbox: Sandbox, step: int, expected: str) -> None:
    job = run(sandbox, launcher(sandbox, 2, "--resume=latest"), SCRIPT, "", **WITH_TORCH)
    assert f"resuming after step {step} from checkpoint" in job.shown
    assert result_line(job.out) == expected


def latest_saved_step(sandbox: Sandbox) -> int:
    latest = saved_checkpoints(sandbox.directory / "saved", JOB)[0]
    return intact_step(latest)


def test_snapshot_is_saved_during_a_hang(sandbox: Sandbox) -> None:
    nodes = start_in_long_step(sandbox, "ab")
    send(sandbox.processes(), signal.SIGTERM)
    wait_for_checkpoint(sandbox)
    # The end of the grace period would do the same.
    send(sandbox.pids(f"reknit worker {JOB}/"), signal.SIGKILL)
    wait_for_exit(*nodes)
    for node in nodes:
        assert "latest checkpoint at step 8" in node.shown
        assert "continues on" not in node.shown
        assert "more node" not in node.shown.partition("stopping the ranks")[2]
    assert latest_saved_step(sandbox) == 8


def test_long_step_is_saved_too_and_the_handler_of_the_script_runs(sandbox: Sandbox) -> None:
    [node] = start_in_long_step(sandbox, "a")
    node.process.terminate()
    wait_for_checkpoint(sandbox)
    sandbox.open("continue")
    wait_for_exit(node)
    assert node.shown.count("HANDLED") == 2
    assert latest_saved_step(sandbox) == 12


def test_replica_is_saved_while_the_job_waits_for_a_lost_node(sandbox: Sandbox) -> None:
    first, second = start_in_long_step(sandbox, "ab")
    send(processes_of(second), signal.SIGKILL)
    job_events(sandbox, JOB, follow=True).wait_for("worker.failed")
    first.process.terminate()
    wait_for_exit(first)
    assert SAVED in first.shown
    assert latest_saved_step(sandbox) == 8


def test_replica_is_saved_when_the_node_with_the_broker_is_unresponsive(
    sandbox: Sandbox, expected: str
) -> None:
    first, second = start_in_long_step(sandbox, "ab")
    suspended = processes_of(first)
    send(suspended, signal.SIGSTOP)
    second.process.terminate()
    wait_for_checkpoint(sandbox)
    send([*suspended, *sandbox.pids(f"reknit worker {JOB}/")], signal.SIGKILL)
    wait_for_exit(second)
    assert_resumes(sandbox, 8, expected)


def test_reknit_stop_returns_once_the_snapshot_is_saved_during_the_setup_of_a_restart(
    sandbox: Sandbox,
) -> None:
    [node] = start_in_long_step(sandbox, "a")
    sandbox.open("slow-setup")
    send(sandbox.pids(f"reknit worker {JOB}/a-1"), signal.SIGKILL)
    until((sandbox.directory / "in-setup").exists, "the restart", TIMEOUT)
    sandbox.call("stop", f"--job={JOB}", f"--wait={TIMEOUT}")
    assert [one.step for one in saved_checkpoints(sandbox.directory / "saved", JOB)] == [8]
    wait_for_exit(node)
    assert SAVED in node.shown


def test_break_saves_the_latest_snapshot_and_the_final_weights(sandbox: Sandbox) -> None:
    job = run(sandbox, launcher(sandbox, 2), SCRIPT, "", BREAK="1", **WITH_TORCH)
    saved = saved_checkpoints(sandbox.directory / "saved", JOB)
    assert sorted(checkpoint.step for checkpoint in saved) == [8, 10]
    assert "not saved" not in job.shown, job.shown

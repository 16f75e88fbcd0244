"""What snapshots store and read, and what happens if they are damaged, too large, or the last state
of a failed job.
"""

from __future__ import annotations

import json
import os
import signal

import pytest

from harness.checkpoints import saved_checkpoints
from harness.events import job_events
from harness.job import reknit_run
from harness.sandbox import REKNIT, WITH_TORCH, Command, Sandbox
from harness.snapshots import damage_snapshots, saved_uptime
from harness.waiting import TIMEOUT, until
from support.framework_jobs import preloading
from support.launcher_comparison import (
    Outcome,
    forking_torchrun,
    result_line,
    run,
    run_in_sequence,
    start,
)

JOB = "snapshots"
SCRIPT_THAT_SKIPS_A_DAY = """
import os, time
import reknit
event, monotonic = os.environ["EVENT"], time.monotonic
if event == "day":
    time.monotonic = lambda: monotonic() - 86400
for count, _ in enumerate(reknit.State(notes=[], snapshot_every=1).loop(range(10**6))):
    time.monotonic = monotonic
    time.sleep(0.05)
    if count == 5:
        if event == "kill" and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            os.kill(os.getpid(), 9)
        open(event, "w").close()
"""


@pytest.fixture(scope="module")
def under_torchrun(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcome]:
    scripts = {"state_snapshots": {}, "state_snapshots:wide": {"WIDTH": "512"}, "full_disk": {}}
    return run_in_sequence(tmp_path_factory.mktemp("torchrun"), forking_torchrun(2), scripts)


def start_paused(sandbox: Sandbox, launcher: list[str]) -> Command:
    """Start a job that pauses in step 58, when it holds the snapshots of steps 52 and 56."""
    return start(sandbox, launcher, "state_snapshots", "", PAUSE_AT="58", **WITH_TORCH)


def paused_ranks(sandbox: Sandbox) -> list[int]:
    files = [sandbox.directory / f"pid-{rank}" for rank in range(2)]
    until(lambda: all(file.exists() for file in files), "the ranks to pause", TIMEOUT)
    return [int(file.read_text()) for file in files]


def kill_and_finish(sandbox: Sandbox, pid: int, *nodes: Command) -> str:
    sandbox.open("resumed")
    os.kill(pid, signal.SIGKILL)
    for node in nodes:
        assert node.wait(TIMEOUT) == 0, node.shown
    return "\n".join(node.shown for node in nodes)


@pytest.mark.parametrize(
    ("damaged", "source"),
    [({56}, "step 52 from memory"), ({52, 56}, "from checkpoint")],
)
def test_resume_uses_the_latest_intact_state(
    sandbox: Sandbox, under_torchrun: dict, damaged: set, source: str
) -> None:
    """The result also shows that the diverged table and the changed teacher were not omitted."""
    job = start_paused(sandbox, reknit_run(2, "--checkpoint-every-steps=20"))
    pid = paused_ranks(sandbox)[1]
    damage_snapshots(pid, damaged)
    shown = kill_and_finish(sandbox, pid, job)
    assert source in shown
    assert shown.count("is damaged") == len(damaged)
    assert result_line(job.out) == under_torchrun["state_snapshots"].result


def test_uptime_survives_a_planned_stop_but_not_a_failure(sandbox: Sandbox) -> None:
    sandbox.script("train.py", SCRIPT_THAT_SKIPS_A_DAY)
    directory = sandbox.directory / "checkpoints"
    launcher = reknit_run(1, f"--job={JOB}", f"--checkpoint-dir={directory}")
    days = []
    for event in ("day", "nothing", "kill"):
        job = sandbox.spawn([*launcher, "train.py"], variables={"EVENT": event, **WITH_TORCH})
        until((sandbox.directory / event).exists, "the steps", TIMEOUT)
        os.kill(job.pid, signal.SIGTERM)
        job.wait(TIMEOUT)
        days.append(saved_uptime(directory, JOB) // 86400)
    assert days == [1, 1, 0]


def test_damaged_snapshot_is_read_from_its_replica(sandbox: Sandbox, under_torchrun: dict) -> None:
    first = start_paused(sandbox, [*REKNIT, "run", f"--job={JOB}", "--nnodes=2", "--node=a"])
    until(lambda: sandbox.pids(f"reknit worker {JOB}/a-0"), "the first node", TIMEOUT, 0.2)
    job_events(sandbox, JOB, follow=True).wait_for("node.ready", node="a")
    second = start_paused(sandbox, [*REKNIT, "run", f"--job={JOB}", "--nnodes=2", "--node=b"])
    pid = paused_ranks(sandbox)[1]
    # The replica of step 52 is certainly complete, and that of step 56 may be.
    damage_snapshots(pid, {52, 56})
    shown = kill_and_finish(sandbox, pid, first, second)
    assert "from memory" in shown
    assert result_line(first.out) == under_torchrun["state_snapshots"].result


def test_job_falls_back_to_checkpoints_when_memory_is_short(
    sandbox: Sandbox, under_torchrun: dict
) -> None:
    launcher = reknit_run(2, "--snapshot-memory=2", "--checkpoint-every-steps=20", f"--job={JOB}")
    job = start(sandbox, launcher, "state_snapshots", "", PAUSE_AT="62", WIDTH="512", **WITH_TORCH)
    pid = paused_ranks(sandbox)[1]
    assert job.shown.count("only 2 MiB are available") == 1
    assert "from checkpoint" in kill_and_finish(sandbox, pid, job)
    assert result_line(job.out) == under_torchrun["state_snapshots:wide"].result


def test_failing_job_saves_its_snapshot_without_displacing_a_checkpoint(
    sandbox: Sandbox, under_torchrun: dict
) -> None:
    directory = sandbox.directory / "checkpoints"
    launcher = reknit_run(
        2,
        f"--job={JOB}",
        f"--checkpoint-dir={directory}",
        "--keep=1",
        "--checkpoint-every-steps=50",
    )
    failed = run(sandbox, launcher, "full_disk", "out", code=1, FULL="always", **WITH_TORCH)
    assert "No space left on device" in failed.err[-2] + failed.err[-1], failed.shown
    assert [one.after_failure for one in saved_checkpoints(directory, JOB)] == [
        True,
        False,
    ], failed.shown
    job = run(sandbox, launcher, "full_disk", "out", **WITH_TORCH)
    assert "STEP 50" not in job.out
    assert result_line(job.out) == under_torchrun["full_disk"].result


def test_fsdp_rank_reads_only_its_share_of_a_checkpoint(sandbox: Sandbox) -> None:
    """The kernel counts the bytes.

    The state has the student, the teacher and two moments, in fp32.
    """
    width = 2048
    variables = preloading("torch.distributed.fsdp") | {"FSDP": "1", "WIDTH": str(width)}
    run(sandbox, reknit_run(4, f"--job={JOB}"), "state_snapshots", "", STEPS="2", **variables)
    job = run(
        sandbox,
        reknit_run(4, f"--job={JOB}", "--resume=latest"),
        "state_snapshots",
        "",
        STEPS="3",
        **variables,
    )
    assert "step 2 from checkpoint" in job.shown
    share = 4 * 4 * width * (width + 1) / 4
    ratios = [int((sandbox.directory / f"read-{rank}").read_text()) / share for rank in range(4)]
    assert all(1.0 <= ratio <= 1.1 for ratio in ratios), ratios


def test_snapshot_moves_only_the_changed_part_of_the_share_from_the_device(
    sandbox: Sandbox,
) -> None:
    """The weights change in steps 1 and 2, and each of the two files is up to date two snapshots
    later.
    """
    job = run(sandbox, reknit_run(3), "state_device_traffic", "", **WITH_TORCH)
    assert "resume verified" in job.shown
    for rank in range(3):
        result = json.loads((sandbox.directory / f"result-{rank}.json").read_text())
        share = result["size"] / 3
        assert 0.95 * share <= max(result["moved"]) <= 1.05 * share
        # The row sums of the snapshot and of the digests.
        assert min(result["moved"]) <= 0.0011 * result["size"]

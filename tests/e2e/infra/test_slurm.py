"""Runs infra/slurm and the Slurm provider under a real Slurm."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from harness.checkpoints import readable_checkpoints
from harness.providers import node_request_command
from harness.sandbox import WITH_TORCH
from harness.step_log import StepLog
from harness.waiting import until
from support.runs.state_steps import STATE_SCRIPT, assert_resumed_exactly, wait_for_restart
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.servers.slurm import ADDRESS, Slurm, cluster

pytestmark = pytest.mark.scheduler

FILES = Path(__file__).parents[3] / "infra" / "slurm"
ELASTIC_RING = ("--array=1-3", FILES / "elastic.sbatch", "--last-call=120")


@pytest.fixture
def slurm() -> Iterator[Slurm]:
    with cluster() as made:
        (made.directory / "train.py").write_text(SCRIPT)
        yield made


def script(
    slurm: Slurm, epochs: int, name: str = "steps", pace: float = 0.04
) -> tuple[StepLog, list[object]]:
    (slurm.directory / name).mkdir()
    (slurm.directory / name).chmod(0o777)
    return StepLog(slurm.directory / name), ["--ring", "train.py", name, pace, epochs, -1]


def events(slurm: Slurm, kind: str) -> list[dict[str, Any]]:
    rows = json.loads(slurm("reknit", "events", "--job=t", "--json"))
    return [row["event"] for row in rows if row["event"]["kind"] == kind]


def assert_only_graceful_changes(slurm: Slurm) -> None:
    assert [w["reason"] for w in events(slurm, "world.changed")[1:] if not w["planned"]] == []
    assert events(slurm, "ring.broken") == []
    assert sum(e["computed_again"] for e in events(slurm, "shards.committed")) == 0


def test_wait_fails_as_soon_as_all_jobs_have_ended(slurm: Slurm) -> None:
    slurm("sbatch", "--wrap=false")
    with pytest.raises(AssertionError, match=r"(?s)all programs exited.*FAILED"):
        until(lambda: False, "a step", every=0.5)


def test_nodes_leave_gracefully_at_a_time_limit_a_preemption_and_a_cancellation(
    slurm: Slurm, tmp_path: Path
) -> None:
    notes, train = script(slurm, 100_000)
    slurm("reknit", "up", "--host", ADDRESS)
    job = slurm("sbatch", "--parsable", "-Jt", *ELASTIC_RING, *train).strip()
    wait_until_training_together(notes, 3)

    slurm("scontrol", "update", f"JobId={job}_3", "TimeLimit=2")
    wait_until_training_together(notes, 2)
    until(lambda: "PENDING" in slurm.states("t"), "the job is requeued", 120, 0.5)
    slurm("scancel", f"{job}_3")

    host = slurm("squeue", "-h", f"--jobs={job}_2", "-o%N").strip()
    slurm("sbatch", "-Jurgent", "-phigh", f"--nodelist={host}", "-o/dev/null", "--wrap=true")
    wait_until_training_together(notes, 1)
    until(lambda: slurm.states("urgent") == ["COMPLETED"], "the urgent job has completed", 120, 0.5)
    wait_until_training_together(notes, 2)

    slurm("scancel", f"{job}_2")
    wait_until_training_together(notes, 1)
    assert_only_graceful_changes(slurm)

    slurm("reknit", "stop", "--job=t")
    until(lambda: not slurm("squeue", "-h"), "an empty queue", 120, 0.5)
    slurm("reknit", "ledger", "verify", "--job=t")
    assert_matches_baseline(notes, tmp_path)


def test_multi_node_job_resumes_when_it_is_requeued(slurm: Slurm, tmp_path: Path) -> None:
    # This leaves Slurm two minutes to interrupt the run.
    notes, train = script(slurm, 20, pace=0.25)
    job = slurm(
        "sbatch", "--parsable", "-Jt", "-N2", FILES / "nodes.sbatch", "--last-call=120", *train
    ).strip()
    wait_until_training_together(notes, 2)
    slurm("scontrol", "requeue", job)
    until(lambda: slurm.states("t") == ["PENDING"], "the job is requeued", 120, 0.5)
    at, last = time.time(), max(s.step for s in notes.read())
    (slurm.directory / "steps" / "go").touch()
    until(lambda: not slurm("squeue", "-h"), "the job has finished", 240, 0.5)
    assert slurm.states("t") == ["COMPLETED"]
    assert min(s.step for s in notes.read() if s.time > at) == last + 1
    slurm("reknit", "ledger", "verify", "--job=t")
    assert_matches_baseline(notes, tmp_path)


@pytest.mark.parametrize(
    "submission",
    [("-N3", FILES / "nodes.sbatch"), ("--array=1-3", FILES / "elastic.sbatch", "--nnodes=3")],
    ids=["all-nodes", "one-node"],
)
def test_state_resumes_exactly_when_nodes_are_preempted(
    slurm: Slurm, submission: tuple[object, ...]
) -> None:
    """A multi-node job is preempted as a whole, and needs a checkpoint.

    A job array keeps snapshots on two nodes.
    """
    steps = slurm.directory / "steps"
    steps.mkdir()
    if "--array=1-3" in submission:
        slurm("reknit", "up", "--host", ADDRESS)
    checkpoints = slurm.directory / "checkpoints"
    flags = (f"--checkpoint-dir={checkpoints}", "--checkpoint-every-seconds=5")
    slurm("sbatch", "-Jt", *submission, *flags, STATE_SCRIPT, steps, **WITH_TORCH)
    notes = StepLog(steps)
    ranks = wait_until_training_together(notes, 3)
    until(lambda: readable_checkpoints(checkpoints, "t"), "a checkpoint", 120, 0.5)
    slurm("sbatch", "-Jurgent", "-phigh", "-o/dev/null", "--wrap=true")
    wait_for_restart(notes, ranks)
    (steps / "go").touch()
    until(lambda: not slurm("squeue", "-h"), "the job has finished", 240, 0.5)
    assert set(slurm.states("t")) == {"COMPLETED"}
    assert_resumed_exactly(notes, 3)


UNNAMED = """#!/bin/bash
# A requeue changes everything that would change on other hosts.
export REKNIT_SECRET=secret-$RANDOM REKNIT_HOME=$HOME/disk-$((SLURM_RESTART_COUNT))
trap : TERM
srun reknit run --nnodes=$SLURM_NNODES --rdzv-backend=c10d --rdzv-id=$RANDOM \\
    --rdzv-endpoint=$1:$((29400 + SLURM_RESTART_COUNT)) --checkpoint-dir=checkpoints "${@:2}"
"""


@pytest.mark.parametrize("resume", ["auto", "never"])
def test_unnamed_job_resumes_when_it_is_requeued(slurm: Slurm, resume: str) -> None:
    steps = slurm.directory / "steps"
    steps.mkdir()
    notes = StepLog(steps)
    (slurm.directory / "unnamed.sbatch").write_text(UNNAMED)
    job = slurm(
        "sbatch",
        "--parsable",
        "--requeue",
        "-Jt",
        "-N2",
        "unnamed.sbatch",
        ADDRESS,
        f"--resume={resume}",
        STATE_SCRIPT,
        steps,
        **WITH_TORCH,
    )
    ranks = wait_until_training_together(notes, 2)
    slurm("scontrol", "requeue", job.strip())
    wait_for_restart(notes, ranks)
    (steps / "go").touch()
    until(lambda: not slurm("squeue", "-h"), "the job has finished", 240, 0.5)
    assert slurm.states("t") == ["COMPLETED"]
    assert_resumed_exactly(notes, 2)


def test_jobs_of_two_users_are_independent_when_they_share_name_and_nodes(slurm: Slurm) -> None:
    notes = {}
    for user in ("daemon", "bin"):
        notes[user], train = script(slurm, 100_000, user)
        sbatch = ["sbatch", "-Jt", "-pshared", "-N2", "-wn[1-2]", FILES / "nodes.sbatch", *train]
        slurm(
            "setpriv",
            f"--reuid={user}",
            f"--regid={user}",
            "--clear-groups",
            *sbatch,
            HOME=f"{slurm.directory}/{user}",
        )
    for own in notes.values():
        wait_until_training_together(own, 2)
    slurm("scancel", "--user=daemon")
    until(lambda: slurm.states("t") == ["CANCELLED", "RUNNING"], "one job is cancelled", 120, 0.5)
    wait_until_training_together(notes["bin"], 2)


def test_provider_counts_pending_jobs_and_cancels_them_first(slurm: Slurm) -> None:
    def provide(nodes: int, *present: str, options: str = "--hold") -> list[str]:
        provider = f"slurm:{options} {FILES}/elastic.sbatch"
        return slurm(*node_request_command(provider, "t", nodes, *present)).split()

    present = [
        f"slurm-{slurm('sbatch', '--parsable', '-Jt', '--wrap=sleep 600').strip()}-0"
        for _ in range(2)
    ]
    slurm("sbatch", "-Jt", "--hold", "--array=1-2", "--wrap=true")
    until(lambda: slurm.states("t").count("RUNNING") == 2, "two jobs are running")
    for nodes, waiting in ((6, 3), (6, 3), (4, 1)):
        assert provide(nodes, "by-hand", *present) == []
        assert slurm.states("t").count("PENDING") == waiting
    assert provide(2, "by-hand", *present) == present[1:]
    assert [state for state in slurm.states("t") if state != "CANCELLED"] == ["RUNNING"] * 2
    with pytest.raises(AssertionError, match="Invalid partition"):
        provide(9, options="-pnowhere")


def test_autoscaler_requests_a_node_from_slurm(slurm: Slurm) -> None:
    notes, train = script(slurm, 100_000)
    slurm("reknit", "up", "--host", ADDRESS, REKNIT_PROVIDER=f"slurm:-plow {FILES}/elastic.sbatch")
    # One worker per node.
    flags = ["--nnodes=1:2", "--autoscale=act,efficiency=0.3", f"--threads={os.cpu_count()}"]
    (slurm.directory / "train.py").write_text(SCRIPT.replace("torch.set_num_threads(1)", ""))
    slurm("sbatch", "-Jt", FILES / "elastic.sbatch", *flags, *train)
    wait_until_training_together(notes, 1)
    assert wait_until_training_together(notes, 2, 240) == {"slurm-1-0-0", "slurm-2-0-0"}
    assert len(events(slurm, "monitor.nodes")) == 1
    # The monitor releases a surplus node in the same way.
    slurm("reknit", "drain", "--job=t", "slurm-2-0")
    until(lambda: slurm.states("t") == ["COMPLETED", "RUNNING"], "the node is released", 120, 0.5)


def test_job_is_requeued_a_bounded_number_of_times_when_a_node_is_missing(slurm: Slurm) -> None:
    flags = ("--nnodes=3", "--rdzv-conf=join_timeout=10", "--no-python", "true")
    job = slurm(
        "sbatch", "--parsable", "-Jt", "-N1", FILES / "nodes.sbatch", *flags, MAX_REQUEUES="1"
    ).strip()
    until(lambda: slurm.states("t") == ["FAILED"], "the job has given up", 240, 0.5)
    assert {"Restarts=1", "ExitCode=69:0"} <= set(slurm("scontrol", "show", "job", job).split())

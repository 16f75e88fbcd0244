"""Runs `--slurm`, infra/slurm and the Slurm provider under a real Slurm."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from harness import background
from harness.checkpoints import readable_checkpoints
from harness.processes import AGENT_PROCESS
from harness.providers import node_request_command
from harness.sandbox import WITH_TORCH
from harness.step_log import StepLog
from harness.waiting import until
from support.runs import slurm_faults
from support.runs.slurm_job import CHECKPOINT_STEPS, Job, Recipe, batch_script
from support.runs.state_steps import STATE_SCRIPT, assert_resumed_exactly, wait_for_restart
from support.runs.step_notes import SCRIPT, assert_matches_baseline, wait_until_training_together
from support.servers.slurm import ADDRESS, REQUIREMENTS, Slurm, cluster, is_available

pytestmark = [pytest.mark.scheduler, pytest.mark.skipif(not is_available(), reason=REQUIREMENTS)]

FILES = Path(__file__).parents[3] / "infra" / "slurm"
ARRAY = ("--array=1-3", "--exclusive", FILES / "elastic.sbatch")
ELASTIC_RING = (*ARRAY, "--last-call=120")


@pytest.fixture
def slurm() -> Iterator[Slurm]:
    with cluster() as made, background.tracking(made.outcome):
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


def test_late_task_of_an_array_exits_and_a_new_submission_trains(slurm: Slurm) -> None:
    starts = slurm.directory / "starts"
    (slurm.directory / "note.py").write_text(f"print('start', file=open('{starts}', 'a'))")
    slurm("reknit", "up", "--host", ADDRESS)
    for count, tasks in enumerate(("1-2%1", "1"), start=1):
        slurm(
            "sbatch", "-Jt", f"--array={tasks}", FILES / "elastic.sbatch", "--nnodes=1", "note.py"
        )
        until(lambda: not slurm("squeue", "-h"), "the job has finished", 240, 0.5)
        assert set(slurm.states("t")) == {"COMPLETED"}
        assert starts.read_text().split() == ["start"] * count


def test_job_array_resumes_exactly_when_a_node_is_preempted(slurm: Slurm) -> None:
    steps = slurm.directory / "steps"
    slurm("mkdir", steps)
    slurm("reknit", "up", "--host", ADDRESS)
    checkpoints = slurm.directory / "checkpoints"
    flags = (f"--checkpoint-dir={checkpoints}", "--checkpoint-every-seconds=5")
    slurm("sbatch", "-Jt", *ARRAY, "--nnodes=3", *flags, STATE_SCRIPT, steps, **WITH_TORCH)
    notes = StepLog(steps)
    ranks = wait_until_training_together(notes, 3)
    until(lambda: readable_checkpoints(checkpoints, "t"), "a checkpoint", 120, 0.5)
    slurm("sbatch", "-Jurgent", "-phigh", "-wn1", "-o/dev/null", "--wrap=true")
    wait_for_restart(notes, ranks)
    (steps / "go").touch()
    until(lambda: not slurm("squeue", "-h"), "the job has finished", 240, 0.5)
    assert set(slurm.states("t")) == {"COMPLETED"}
    assert_resumed_exactly(notes, 3)


UNNAMED = """#!/bin/bash
# A requeue changes everything that would change on other hosts.
export REKNIT_SECRET=0123456789abcdef-$RANDOM REKNIT_HOME=$HOME/disk-$((SLURM_RESTART_COUNT))
trap : TERM
srun reknit run --nnodes=$SLURM_NNODES --rdzv-backend=c10d --rdzv-id=$RANDOM \\
    --rdzv-endpoint=$1:$((29400 + SLURM_RESTART_COUNT)) --checkpoint-dir=checkpoints "${@:2}"
"""


@pytest.mark.parametrize("resume", ["auto", "never"])
def test_unnamed_job_resumes_when_it_is_requeued(slurm: Slurm, resume: str) -> None:
    steps = slurm.directory / "steps"
    slurm("mkdir", steps)
    notes = StepLog(steps)
    (slurm.directory / "unnamed.sbatch").write_text(UNNAMED)
    job = slurm(
        "sbatch",
        "--parsable",
        "--requeue",
        "-Jt",
        "-N2",
        "unnamed.sbatch",
        "n1",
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
        path = slurm.directory / f"{user}.sbatch"
        path.write_text(batch_script(" ".join(map(str, train)), "t"))
        account = {"user": user, "HOME": f"{slurm.directory}/{user}"}
        slurm.create_secret(**account)
        slurm("sbatch", "-Jt", "-N2", "-wn[1-2]", path, **account)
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


@pytest.mark.parametrize("name", slurm_faults.SCENARIOS)
def test_batch_script_of_the_guide_survives_a_fault(name: str) -> None:
    results = slurm_faults.run(slurm_faults.SCENARIOS[name])
    assert not any(result["problems"] for result in results.values()), json.dumps(results)


def test_second_submission_of_a_completed_job_fails(slurm: Slurm) -> None:
    def submit(name: str, *options: str) -> str:
        path = job.directory / "job.sbatch"
        command = "sbatch", "--parsable", f"-o{name}.out", "-t60", "-N2", *options, path
        return slurm(*command, **job.environment).strip()

    job = Job(slurm, Recipe(), "go")
    job.wait_for_step(2)
    duplicate = submit("duplicate", "--exclude=n1,n2")
    chained = submit("chained", f"--dependency=afterany:{job.id}:{duplicate}")
    job.wait_for_step(30)
    job.touch("hurry")
    until(slurm.outcome, "the end of the jobs", every=1.0)
    for number, name, refusal in (
        # The duplicate waits for the first job only briefly.
        (duplicate, "duplicate", "would train nothing|is already running"),
        (chained, "chained", "would train nothing"),
    ):
        fields = slurm.show(number)
        assert (fields["JobState"], fields["Restarts"]) == ("FAILED", "0")
        assert len(re.findall(refusal, (slurm.directory / f"{name}.out").read_text())) == 1
    assert len(job.notes("start")) == 2  # Once for each rank.


def test_task_of_an_array_does_not_resume_another_task(slurm: Slurm) -> None:
    job = Job(slurm, Recipe(options="--array=1-2%1"), "go")
    until(lambda: len(job.notes("step")) > 10, "some steps of the first task", every=1.0)
    slurm("scontrol", "requeue", f"{job.id}_1")
    until(lambda: len(job.notes("start")) > 2, "the second task", every=1.0)
    job.touch("hurry")
    until(slurm.outcome, "the end of both tasks", every=1.0)
    assert slurm.states(job.name) == ["COMPLETED"] * 2
    for task in "reknit-task1", "reknit-task2":
        assert readable_checkpoints(slurm.directory / "checkpoints", task)
    assert [note.value for note in job.notes("step")].count(0) == 4  # For each rank of each task.


def test_job_ends_when_a_requeue_would_be_in_vain(slurm: Slurm) -> None:
    recipes = Recipe("canceled"), Recipe("stopped"), Recipe("unknown", loop="own")
    canceled, stopped, unknown = (Job(slurm, recipe, "go") for recipe in recipes)
    faulty = Job(slurm, Recipe("faulty"), "go", "n1.bug", "n2.bug")
    for job in canceled, stopped, unknown:
        job.wait_for_step(2)
    slurm("scancel", canceled.id)
    unknown.approach_time_limit()
    slurm("reknit", "stop", "--job=stopped")
    assert canceled.wait_for_end() == ("CANCELLED", 0)
    saved = readable_checkpoints(slurm.directory / "checkpoints", "canceled")
    # A stopped job runs one further step after its checkpoint, to verify the resume.
    assert max(each.step for each in saved) == canceled.notes("step")[-1].value
    for job in stopped, unknown, faulty:
        assert job.wait_for_end() == ("FAILED", 0), job.name
    assert unknown.log().count("is not requeued (cause: time limit)") == 1


def test_job_is_requeued_at_a_long_notice_that_only_sbatch_has_received(slurm: Slurm) -> None:
    recipe = Recipe(options="--signal=TERM@900", edits=((" --signal=TERM@120", ""),))
    job = Job(slurm, recipe, "go")
    job.wait_for_step(2)
    slurm("scontrol", "update", "job", job.id, "EndTime=now+920", user="root")
    job.wait_for(lambda: job.show()["Restarts"] == "1", "the requeue")
    slurm("scontrol", "update", "job", job.id, "TimeLimit=60", user="root")
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 1)
    assert job.has_exact_weights()


def test_job_is_requeued_when_its_storage_hangs_at_the_time_limit(slurm: Slurm) -> None:
    job = Job(slurm, Recipe(), "go")
    job.wait_for_step(CHECKPOINT_STEPS + 5)
    slurm("sh", "-c", "mv checkpoints intact; ln -s mounts/unresponsive checkpoints")
    job.approach_time_limit()
    job.wait_for(lambda: job.show()["Restarts"] == "1", "the requeue")
    # The requests of the old launchers remain blocked, so their files stay open.
    slurm("sh", "-c", "rm checkpoints; mv intact checkpoints")
    slurm("scontrol", "update", "job", job.id, "TimeLimit=60", user="root")
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 1)
    assert job.has_exact_weights()
    assert [note.value for note in job.notes("step")].count(0) == 2  # Once for each rank.


def test_hang_at_a_coordination_point_ends_with_the_timeout_of_the_script(slurm: Slurm) -> None:
    job = Job(slurm, Recipe(flags="--snapshot-every=1"), "go")
    job.wait_for_step(2)
    slurm_faults.hang("n2")(slurm, [job])
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 0)
    assert job.has_exact_weights()
    assert "a collective timed out: rank 1 did not reach" in job.log()


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_job_does_not_wait_for_a_node_that_slurm_has_removed(slurm: Slurm, node: str) -> None:
    """Neither the join timeout nor the grace period would end before the test's own timeout."""
    job = Job(slurm, Recipe(flags="--rdzv-conf=join_timeout=3000 --grace=3000"), "go")
    job.wait_for_step(CHECKPOINT_STEPS + 5)
    slurm.power_off(node)
    job.wait_for(lambda: job.show()["Restarts"] == "1", "the requeue")
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 1)
    assert job.has_exact_weights()
    assert "has been requeued (cause: lost node)" in job.log()


@pytest.mark.parametrize("reaches_controller", [True, False])
def test_disconnected_spare_leaves_the_job_alone(slurm: Slurm, reaches_controller: bool) -> None:
    job = Job(slurm, Recipe(nodes=1, has_spare=True))
    job.wait_until_ready()
    job.touch("go")
    job.wait_for_step(CHECKPOINT_STEPS)
    if not reaches_controller:
        slurm.cut("n2")
    job.touch("n1.slow")
    # The separation must end, because srun waits for each node that Slurm considers alive.
    with slurm.separating("n1", "n2"):
        count_agents = "pgrep", "-cf", f"[-]m {AGENT_PROCESS}"
        job.wait_for(lambda: slurm(*count_agents) == "1\n", "the exit of the spare's agent")
        job.wait_for_step(job.notes("step")[-1].value + 15)
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 0)
    assert job.has_exact_weights()
    assert len(job.notes("start")) == 1


def test_bad_node_is_kept_when_the_partition_has_no_other(slurm: Slurm) -> None:
    job = Job(slurm, Recipe(options="--exclude=n4"), "go")
    job.wait_for_step(2)
    slurm("scontrol", "update", "node=n3", "state=drain", "reason=repair", user="root")
    job.touch("n2.ecc")
    job.wait_for(lambda: job.show()["Restarts"] == "1", "the requeue")
    (job.directory / "n2.ecc").unlink()
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 1)
    assert job.show()["ExcNodeList"] == "n4"


def test_job_warns_once_about_missing_options_and_runs_anyway(slurm: Slurm) -> None:
    edits = {
        "complete": [],
        "bare": [("--requeue --no-kill --signal=TERM@120", "--no-requeue")],
        "container": [("reknit run", "env PATH=${PATH%%:*} reknit run")],
    }
    for name, changes in edits.items():
        path = slurm.directory / f"{name}.sbatch"
        path.write_text(batch_script("--nnodes=2 --no-python /bin/true", name, *changes))
        slurm("sbatch", "-Jt", "-N3", "-t60", f"-o{name}.out", path)
    until(slurm.outcome, "the end of the jobs", every=1.0)
    assert slurm.states("t") == ["COMPLETED"] * 3
    complete, bare, container = ((slurm.directory / f"{name}.out").read_text() for name in edits)
    for option in "--requeue", "--signal=TERM@120", "--no-kill":
        assert bare.count(f"add `#SBATCH {option}`") == 1
    assert container.count("scontrol is missing") == 1
    assert "#SBATCH" not in complete
    assert len(complete.splitlines()) == len(set(complete.splitlines()))


def secure(slurm: Slurm) -> Recipe:
    slurm("reknit", "secure", "init")
    slurm("reknit", "up", "--host", ADDRESS)
    slurm("reknit", "secure", "node", "lab")
    flags = "--nats ~/.local/state/reknit/secure/keys/lab.json --trust-network"
    return Recipe(flags=flags, edits=(("export REKNIT_SECRET", "#"),))


def test_allocation_is_released_when_training_outlives_the_batch_script(slurm: Slurm) -> None:
    """With the broker on the login node, a spare can replace even the first node."""
    job = Job(slurm, replace(secure(slurm), nodes=1, has_spare=True))
    job.wait_until_ready()
    job.touch("go")
    job.wait_for_step(CHECKPOINT_STEPS + 5)
    slurm.power_off("n1")
    job.wait_for(lambda: job.show()["NodeList"] == "n2", "the removal of the node")
    job.touch("hurry")
    assert job.wait_for_end() == ("COMPLETED", 1)
    assert job.has_exact_weights()
    assert len(job.notes("start")) == 2


def test_node_is_excluded_when_its_launcher_fails_at_the_start(slurm: Slurm) -> None:
    on_n2 = """sh -c '[ $(hostname) = n2 ] && export REKNIT_NATS=/missing.json; exec "$@"' -"""
    job = Job(slurm, Recipe(edits=(("reknit run", f"{on_n2} reknit run"),)), "go", "hurry")
    assert job.wait_for_end() == ("COMPLETED", 1)
    assert job.show()["ExcNodeList"] == "n2"
    assert job.log().count("has been requeued (cause: lost node)") == 1


def test_secured_job_is_requeued_at_a_preemption_and_without_a_bad_node(slurm: Slurm) -> None:
    job = Job(slurm, secure(slurm), "go")
    job.wait_for_step(5)
    slurm_faults.preempt(slurm, [job])
    job.wait_for(lambda: len(job.notes("ready")) > 2, "the next allocation")
    job.touch("n2.ecc", "hurry")
    assert job.wait_for_end() == ("COMPLETED", 2)
    assert job.show()["ExcNodeList"] == "n2"
    assert job.has_exact_weights()
    assert [note.value for note in job.notes("step")].count(0) == 2  # Once for each rank.

"""Tests when `--slurm` requeues a job. `tests/e2e/infra` has the tests with a real cluster."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from reknit._utils.errors import UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.directory import write_manifest
from reknit.checkpoint.input_records import InputRecords
from reknit.checkpoint.manifest import INDEX_NUMBER, Manifest, StoredFile
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.torchrun_flags import interpret
from reknit.errors import UnsupportedFormat
from reknit.events import (
    Event,
    JobFinished,
    JobStopRequested,
    JobSubmitted,
    Member,
    MilestoneReached,
    NodeFault,
    NodeJudged,
    WorldChanged,
)
from reknit.job.run.inputs import Inputs
from reknit.job.run.retries import spec_after
from reknit.job.status.model import Status
from reknit.launcher.participation import StopCauses
from reknit.launcher.repeated_command import AlreadyCompleted
from reknit.launcher.slurm import allocation as slurm
from reknit.launcher.slurm import job as slurm_job
from reknit.launcher.slurm import policy
from reknit.launcher.slurm import records as slurm_records
from reknit.launcher.term_lease import TermLease, has_live_term

SPEC = JobSubmitted("r", "train.py", mode="restart", known_to_resume=False, stuck_after=0)
STARTED = WorldChanged(1, "r", "running", (Member("a-0", 1, "a", 2, "a:1"),), mode="restart")
RESUMES = MilestoneReached("r", 1, "restore", 0)


def status_after(*events: Event) -> Status:
    status = Status("j")
    for event in SPEC, *events:
        status.apply(event, 0.0)
    return status


@pytest.mark.parametrize(
    ("events", "code", "cause"),
    [
        ([JobFinished("r", "completed")], 0, "completed"),
        ([JobFinished("r", "failed", root_worker="a-0")], 1, "ended"),
        ([JobStopRequested(), JobFinished("r", "stopped")], 143, "ended"),
        ([JobStopRequested()], 69, "ended"),  # The first node has died during `reknit stop`.
        ([JobStopRequested(missing_nodes=True)], 69, "lost node"),
        ([JobFinished("r", "failed", missing_nodes=True)], 69, "lost node"),
        ([JobFinished("r", "failed", bad_nodes=("a",))], 68, "bad node"),
        ([JobFinished("r", "failed", unattributed=True)], 1, "communication failure"),
        ([], 75, None),
    ],
)
def test_only_faults_of_the_cluster_justify_a_requeue(
    events: list[Event], code: int, cause: str | None
) -> None:
    assert policy.cause_of_end(status_after(STARTED, RESUMES, *events), code) == cause


@pytest.mark.parametrize(
    ("cause", "events", "without_progress", "is_requeued"),
    [
        ("time limit", [STARTED], 0, False),
        ("preemption", [STARTED], 0, False),
        ("lost node", [STARTED], 0, False),
        ("lost node", [], 1, True),
        ("bad node", [STARTED], 1, True),
        ("time limit", [STARTED, RESUMES], 3, True),
        ("time limit", [STARTED, RESUMES], 4, False),
        ("bad node", [STARTED, RESUMES], 4, False),
        ("communication failure", [STARTED, RESUMES], 0, True),
        ("communication failure", [STARTED, RESUMES], 1, False),
    ],
)
def test_requeue_needs_progress_and_a_script_that_resumes_or_has_not_trained(
    cause: Any, events: list[Event], without_progress: int, is_requeued: bool
) -> None:
    record = policy.Record(cause, "a", requeues_without_progress=without_progress)
    assert (policy.reason_against_requeue(record, status_after(*events)) is None) == is_requeued


@pytest.mark.parametrize(
    ("options", "variable", "seconds"),
    [
        (" --requeue --signal=TERM@120", None, 120),
        (" --signal SIGTERM", None, 60),
        (" --signal=TERM@120", "R:15@300", 300),
        (" --signal=B:TERM@120", None, 0),
        (" --signal=USR1@90", None, 0),
    ],
)
def test_notice_is_a_sigterm_for_the_tasks(
    options: str, variable: str | None, seconds: int
) -> None:
    assert slurm_job.parse_notice(options, variable) == seconds


@pytest.mark.parametrize(
    ("hosts", "first"), [("a,b[1-2]", "a"), ("g-[07,09-12],c", "g-07"), ("r[1-2]n[3,5]", "r1n3")]
)
def test_first_host(hosts: str, first: str) -> None:
    assert slurm_job.first_host(hosts) == first


class Clock:
    """Replaces the module `time`, and advances only by sleeping."""

    now = 0.0
    time = staticmethod(time.time)  # The faults of nodes have times on the wall clock.

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def container(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Any:
    """Return a function that creates the first of three tasks, which lacks Slurm's commands."""
    step = {"NUM_NODES": "3", "NUM_TASKS": "3", "ID": "0", "NODELIST": "n[1-3]"}
    variables = {f"SLURM_STEP_{name}": value for name, value in step.items()}
    variables |= {"SLURM_JOB_ID": "7", "SLURM_NODEID": "0", "SLURMD_NODENAME": "n1"}
    for name, value in {**variables, "PATH": str(tmp_path)}.items():
        monkeypatch.setenv(name, value)

    clock = Clock()
    for module in slurm, slurm_job, slurm_records:
        monkeypatch.setattr(module, "time", clock)

    def allocation(repetition: int = 0, **flags: Any) -> slurm.Allocation:
        settings = resolve({"slurm": True, "job": "j", **flags}, {}, tmp_path)
        return slurm.Allocation(settings, ["train.py"], Home(tmp_path), repetition)

    return allocation


def test_job_without_scontrol_warns_and_keeps_its_nodes(container: Any, capsys: Any) -> None:
    settings = container().configure()
    rendezvous = interpret(settings, unique_id="").rendezvous
    assert (rendezvous.host, rendezvous.is_host, settings.job.nnodes.minimum) == ("n1", True, 3)
    assert (settings.options.exit_on_bad_node, settings.options.predict_failures) == (
        False,
        "suggest",
    )
    assert "scontrol is missing" in capsys.readouterr().err


def test_shorter_limits_apply_only_once_the_script_is_known_to_resume(container: Any) -> None:
    spec = container().describe_run(SPEC)
    assert (spec.stuck_after, spec.join_timeout, spec.require_hang_detection) == (0, 600, False)
    spec = spec_after(spec, RESUMES)
    assert (spec.stuck_after, spec.join_timeout) == (1800, 180)


def test_explicit_options_win(container: Any) -> None:
    allocation = container(
        nnodes="2", stuck_after="0", rdzv_conf="timeout=600", rdzv_endpoint="x:1"
    )
    settings = allocation.configure()
    flags = interpret(settings, unique_id="")
    assert (settings.job.nnodes.maximum, str(flags.rendezvous), flags.join_timeout) == (
        2,
        "x:1",
        600,
    )
    spec = spec_after(allocation.describe_run(SPEC), RESUMES)
    assert (spec.stuck_after, spec.join_timeout) == (0, 600)


def test_several_tasks_per_node_are_rejected(container: Any, monkeypatch: Any) -> None:
    monkeypatch.setenv("SLURM_STEP_NUM_TASKS", "24")
    with pytest.raises(UsageError, match="one task on each node"):
        container()


def test_requeue_skips_only_the_training_that_has_completed(
    container: Any, monkeypatch: Any
) -> None:
    container().record_final("completed")
    container().skip_if_completed()
    monkeypatch.setenv("SLURM_RESTART_COUNT", "2")
    monkeypatch.setenv("SLURM_STEP_ID", "1")
    with pytest.raises(AlreadyCompleted, match="before the requeue"):
        container().skip_if_completed()
    container(job="next").skip_if_completed()
    container(repetition=1).skip_if_completed()


@pytest.mark.parametrize(
    ("given", "task", "job"),
    [("j", "2", "j-task2"), ("j-task2", "2", "j-task2"), ("j-task2", "12", "j-task2-task12")],
)
def test_each_task_of_an_array_is_a_job_of_its_own(
    container: Any, monkeypatch: Any, given: str, task: str, job: str
) -> None:
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "6")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", task)
    assert container(job=given).configure().job.job == job


def test_completed_job_is_skipped_by_its_own_step_and_refuses_another_submission(
    container: Any, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr("sys.stdin", None)
    records = RunRecords(tmp_path, "j")
    records.claim(
        JobSubmitted("r", "train.py", seed=1, term=1, requeue_key="slurm-7.0/auto"), "log"
    )
    records.record_completion("r", "log")
    index = StoredFile(number=INDEX_NUMBER, bytes=0, hash="", worker="w")
    saved = Manifest(checkpoint="r-1", number=1, job="j", run="r", step=1, index=index, chunks=())
    (tmp_path / "j" / saved.directory).mkdir()
    write_manifest(tmp_path / "j" / saved.directory, saved)

    flags = {"checkpoint_dir": str(tmp_path), "seed": 1}
    with pytest.raises(AlreadyCompleted, match="before this node joined"):
        container(**flags).skip_if_completed()
    container(**flags, repetition=1).skip_if_completed()

    monkeypatch.setenv("SLURM_JOB_ID", "8")
    with pytest.raises(slurm.RepeatedSubmission) as raised:
        container(**flags).skip_if_completed()
    assert "--resume never" in raised.value.hint
    container(**flags, resume="never").skip_if_completed()
    container(**flags | {"seed": 2}).skip_if_completed()

    monkeypatch.chdir(tmp_path)
    (tmp_path / "train.py").write_text("is_edited = True")
    InputRecords(str(tmp_path), "j").write("r", Inputs(script="original"))
    with pytest.raises(slurm.RepeatedSubmission, match=r"a different version of train\.py"):
        container(**flags).skip_if_completed()
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    with pytest.raises(AlreadyCompleted):
        container(**flags).skip_if_completed()


def test_long_names_of_array_tasks_stay_different(container: Any, monkeypatch: Any) -> None:
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "6")
    monkeypatch.setenv("SLURM_ARRAY_TASK_ID", "2")
    first, second = (container(job="j" * 60 + end).configure().job.job for end in ("-lr1", "-lr2"))
    assert first != second


@pytest.mark.usefixtures("container")
def test_requeue_does_not_wait_for_the_leases_of_its_own_job(
    tmp_path: Path, monkeypatch: Any
) -> None:
    spec = JobSubmitted("r", "train.py", checkpoint_dir=str(tmp_path), term=1)
    assert TermLease("j", "n2", "broker", is_submitter=True).renew(spec, "log", "running")

    def fail(notice: str) -> None:
        raise TimeoutError(notice)

    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    assert not has_live_term(str(tmp_path), "j", fail)
    monkeypatch.setenv("SLURM_JOB_ID", "8")
    with pytest.raises(TimeoutError, match="still running"):
        has_live_term(str(tmp_path), "j", fail)


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Reply to Slurm's commands for a running job, and count its requeues."""
    site = SimpleNamespace(nodes=20, down="", fields="", timeouts=0, sinfo_timeouts=0, requeues=0)
    site.script, site.components, site.commands = "", "", []

    def run(*command: str) -> str | None:
        if command[1:3] == ("show", "hostnames"):  # This does not contact the controller.
            return command[3].replace("n[1-3]", "n1,n2,n3").replace(",", " ")
        site.commands.append(" ".join(command))
        if site.timeouts:
            site.timeouts -= 1
            return None
        reply = ""
        match command:
            case "scontrol", "show", "job", _:
                reply = (
                    f"{site.fields} JobState=RUNNING Restarts={site.requeues} BatchFlag=1 "
                    "Requeue=1 PreemptTime=None Partition=p NodeList=n[1-3] ReqNodeList=(null) "
                    f"ExcNodeList=(null){site.components}"
                )
            case "scontrol", "show", "node", "n1":
                reply = "NodeAddr=10.0.0.1"
            case "scontrol", "write", *_:
                reply = site.script
            case "scontrol", "requeue", _:
                site.requeues += 1
                monkeypatch.setenv("SLURM_RESTART_COUNT", str(site.requeues))
            case "sinfo", *_ if site.sinfo_timeouts:
                site.sinfo_timeouts -= 1
                return None
            case "sinfo", *_, last:
                rows = "".join(f"n{n + 1} {1000 + n} 8 gpu:8\n" for n in range(site.nodes))
                reply = site.down if last.startswith("--states") else rows
        return reply

    monkeypatch.setattr(slurm_job, "_run", run)
    monkeypatch.setattr(slurm_job.shutil, "which", str)
    monkeypatch.setattr(slurm.signal, "signal", lambda *_: None)  # pytest must keep SIGTERM.
    return site


def signaled_run(*events: Event, saved_step: int = 5) -> Any:
    status: Any = status_after(STARTED, RESUMES, *events)
    status.saving = SimpleNamespace(step=saved_step)
    stop = StopCauses()
    stop.add_signal(15, now=0.0)
    return SimpleNamespace(status=status, stop=stop, hosts_broker=True)


def finish_after_signal(allocation: slurm.Allocation, saved_step: int) -> None:
    allocation.finish(signaled_run(saved_step=saved_step), 143)


@pytest.mark.parametrize(
    ("script", "fields", "cause"),
    [
        ("", "", "time limit"),  # The option was passed to sbatch, which Slurm does not reveal.
        ("#SBATCH --signal=TERM@120", "EndTime=2099-01-01T00:00:00", "time limit"),
        ("", "PreemptTime=2027-01-01T00:00:00", "preemption"),
        ("", "NodeList=n1,n3", "lost node"),
    ],
)
def test_signal_requeues_a_running_job_at_any_time(
    container: Any, site: Any, capsys: Any, script: str, fields: str, cause: str
) -> None:
    site.script = script
    allocation = container()
    site.fields = fields
    finish_after_signal(allocation, 5)
    assert site.requeues == 1
    assert f"(cause: {cause})" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("outcome", "code", "command"),
    [("completed", 0, "scontrol requeue 7"), ("failed", 1, "scancel 7")],
)
def test_job_without_its_batch_script_is_requeued_after_a_success_and_otherwise_canceled(
    container: Any, site: Any, monkeypatch: Any, outcome: Any, code: int, command: str
) -> None:
    """The first node has died, and `--no-kill` would keep the allocation until its time limit."""
    monkeypatch.setenv("SLURM_NODEID", "1")
    allocation = container()
    site.fields = "NodeList=n2,n3"
    run = SimpleNamespace(status=status_after(STARTED, RESUMES, JobFinished("r", outcome)))
    assert allocation.finish(run, code) == code
    assert site.commands[-1] == command


def test_signal_ends_an_interactive_job_without_a_warning(
    container: Any, site: Any, capsys: Any
) -> None:
    site.fields = "BatchFlag=0"
    finish_after_signal(container(), 5)
    assert (site.requeues, capsys.readouterr().err) == (0, "")


@pytest.mark.parametrize(("state", "requeues"), [("RUNNING", 1), ("COMPLETING", 0)])
def test_signaled_job_asks_a_busy_controller_again(
    container: Any, site: Any, state: str, requeues: int
) -> None:
    allocation = container()
    site.timeouts, site.fields = 1, f"JobState={state}"
    finish_after_signal(allocation, 5)
    assert site.requeues == requeues


@pytest.mark.parametrize(
    ("fields", "steps", "requeues"),
    [("", [5] * 5, 4), ("", [5, 5, 5, 5, 6, 6], 6), ("PreemptTime=1", [5] * 6, 6)],
)
def test_requeues_without_a_new_checkpoint_are_limited_except_for_preemptions(
    container: Any, site: Any, fields: str, steps: list[int], requeues: int
) -> None:
    site.fields = fields
    for step in steps:
        finish_after_signal(container(), step)
    assert site.requeues == requeues


@pytest.mark.parametrize(
    ("changes", "bad", "excluded"),
    [
        ({}, range(1, 10), range(2, 10)),
        ({"nodes": 4}, [1, 2], [2]),
        ({"nodes": 4, "down": "n4"}, [2], []),
        ({"nodes": 4, "fields": "ExcNodeList=n4"}, [2], [4]),
        ({"fields": "ReqNodeList=n2"}, [1, 2], [1]),
    ],
)
def test_exclusions_are_limited_and_keep_the_job_schedulable(
    container: Any, site: Any, changes: dict[str, Any], bad: list[int], excluded: list[int]
) -> None:
    vars(site).update(changes)
    assert container()._job.exclusions([f"n{n}" for n in bad], ()) == [f"n{n}" for n in excluded]


def test_busy_controller_and_a_signal_at_the_start_still_allow_a_requeue(
    container: Any, site: Any
) -> None:
    site.timeouts = 1
    allocation = container()
    assert allocation.configure().options.exit_on_bad_node
    allocation.finish(None, 143)
    assert site.requeues == 1


def test_job_that_fills_its_partition_warns_that_it_keeps_bad_nodes(
    container: Any, site: Any, capsys: Any
) -> None:
    site.nodes = 3
    assert not container().configure().options.exit_on_bad_node
    assert "will not be requeued to replace a bad node" in capsys.readouterr().err


def test_gpus_are_counted_without_the_driver(container: Any, monkeypatch: Any) -> None:
    monkeypatch.setenv("SLURM_GPUS_ON_NODE", "8")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,5")
    assert container(nproc_per_node="gpu").configure().job.nproc_per_node == 2


@pytest.mark.parametrize(("node", "code", "requeues"), [("0", 1, 1), ("1", 69, 0)])
def test_node_without_shared_storage_requeues_only_if_its_own_control_plane_fails(
    container: Any, site: Any, monkeypatch: Any, node: str, code: int, requeues: int
) -> None:
    monkeypatch.setenv("SLURM_NODEID", node)
    stop = SimpleNamespace(signal=None, fatal_error="the broker has failed")
    run = SimpleNamespace(
        status=status_after(STARTED, RESUMES), stop=stop, hosts_broker=node == "0"
    )
    container().finish(run, code)
    assert site.requeues == requeues


@pytest.mark.parametrize("failures", [0, 1, 100])
def test_failure_of_sinfo_keeps_the_old_and_the_new_exclusions(
    container: Any, site: Any, failures: int
) -> None:
    allocation = container()
    allocation._previous = policy.Record("bad node", "n1", bad_nodes=("n9",))
    site.fields, site.sinfo_timeouts = "ExcNodeList=n9", failures
    run = signaled_run(
        NodeJudged("n2", "r", "left", is_faulty=True), JobFinished("r", "failed", bad_nodes=("n2",))
    )
    allocation.finish(run, 68)
    assert site.commands[-2:] == ["scontrol requeue 7", "scontrol update JobId=7 ExcNodeList=n2,n9"]


def test_failure_of_sinfo_at_the_start_does_not_disable_the_replacement_of_nodes(
    container: Any, site: Any
) -> None:
    site.sinfo_timeouts = 1
    assert container().configure().options.exit_on_bad_node


def test_later_node_uses_the_replies_to_the_first_and_leaves_a_signal_to_the_watchers(
    container: Any, site: Any, monkeypatch: Any
) -> None:
    site.script = "#SBATCH --signal=TERM@300"
    container()
    site.commands.clear()
    monkeypatch.setenv("SLURM_NODEID", "500")
    allocation = container()
    settings = allocation.configure()
    finish_after_signal(allocation, 5)
    assert (site.commands, slurm.time.now) == ([], 0)
    assert (settings.options.grace, settings.options.exit_on_bad_node) == (290, True)
    assert interpret(settings, unique_id="").rendezvous.host == "10.0.0.1"


def test_later_node_asks_in_its_turn_if_only_another_step_has_stored_replies(
    container: Any, site: Any, monkeypatch: Any
) -> None:
    container()
    site.script = "#SBATCH --signal=TERM@300"
    monkeypatch.setenv("SLURM_SRUN_COMM_PORT", "40000")
    monkeypatch.setenv("SLURM_NODEID", "500")
    assert (container().configure().options.grace, slurm.time.now) == (290, 30)


@pytest.fixture
def hang(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """Return a function after which all accesses to records block."""
    has_ended = threading.Event()

    def start() -> None:
        monkeypatch.setattr(slurm_records, "_HURRIED_TIMEOUT", 0.0)
        monkeypatch.setattr(slurm_records, "call_with_retries", lambda *_: has_ended.wait())

    yield start
    has_ended.set()


@pytest.mark.parametrize(
    ("fields", "events", "requeues"),
    [("", [], 1), ("JobState=COMPLETING", [], 0), ("", [JobStopRequested()], 0)],
)
def test_hanging_storage_does_not_delay_the_requeue_beyond_the_grace_period(
    container: Any, site: Any, hang: Any, fields: str, events: list[Event], requeues: int
) -> None:
    """The launcher is still running, because its ranks cannot be killed."""
    allocation = container()
    allocation.announce("checkpoints", "j")
    site.fields = fields
    hang()
    asyncio.run(allocation.finish_in_time(signaled_run(*events), grace=0.0))
    assert site.requeues == requeues


def test_grace_period_of_a_later_node_ends_without_a_requeue(
    container: Any, site: Any, monkeypatch: Any
) -> None:
    """A spare may have replaced a node that was signaled alone."""
    monkeypatch.setenv("SLURM_NODEID", "1")
    asyncio.run(container().finish_in_time(signaled_run(), grace=0.0))
    assert site.requeues == 0


@pytest.mark.parametrize(("node", "requeues"), [("0", 5 + 3), ("1", 5)])
def test_only_the_first_node_requeues_without_a_record_and_at_most_three_times(
    container: Any, site: Any, monkeypatch: Any, node: str, requeues: int
) -> None:
    def deny(*_args: object, **_options: object) -> None:
        raise OSError(errno.EACCES, "Permission denied")

    for step in range(1, 6):
        finish_after_signal(container(), step)
    monkeypatch.setenv("SLURM_NODEID", node)
    monkeypatch.setattr(slurm_records, "write_record", deny)
    for _ in range(5):
        container().finish(None, 143)
    assert site.requeues == requeues


def interrupted_run(directory: Path, min_nodes: int = 3) -> Any:
    spec = JobSubmitted("r", "train.py", checkpoint_dir=str(directory), term=1, min_nodes=min_nodes)
    return SimpleNamespace(spec=spec, job="j", is_leaving=False)


@pytest.mark.parametrize(
    ("fields", "min_nodes", "flags", "stops"),
    [
        ("", 3, {}, False),  # Slurm still waits for the node, as in a short outage.
        ("", 4, {"nats": "nats://login:4222"}, False),  # Another Slurm job provides a node.
        ("NodeList=n1,n3", 3, {}, True),
        ("NodeList=n1,n3", 2, {}, False),
        ("NodeList=n2,n3", 2, {}, True),
        ("NodeList=n2,n3", 2, {"nats": "nats://login:4222"}, False),
        ("NodeList=n1 JobState=COMPLETING", 3, {}, False),
    ],
)
def test_outage_ends_early_only_if_slurm_has_removed_a_needed_node(
    container: Any,
    site: Any,
    tmp_path: Path,
    fields: str,
    min_nodes: int,
    flags: dict[str, str],
    stops: bool,
) -> None:
    allocation = container(**flags)
    site.fields = fields
    allocation._inspect_outage(interrupted_run(tmp_path, min_nodes))
    assert ("scancel --signal=TERM 7.0" in site.commands) == stops


@pytest.mark.parametrize(
    ("readings", "is_renewed", "fields", "is_watched"),
    [
        (7, False, "", False),
        (6, False, "", True),
        (20, True, "", True),
        (1, True, "NodeList=n1,n3", False),
    ],
)
def test_lease_is_watched_again_unless_it_has_expired_or_its_node_is_removed(
    container: Any,
    site: Any,
    tmp_path: Path,
    readings: int,
    is_renewed: bool,
    fields: str,
    is_watched: bool,
) -> None:
    allocation, run = container(), interrupted_run(tmp_path)
    site.fields = fields
    lease = TermLease("j", "n2", "broker", is_submitter=True)
    for reading in range(readings):
        if is_renewed or not reading:
            lease.renew(run.spec, "log", "running")
        allocation._inspect_outage(run)

    def interrupt(notice: str) -> None:
        raise TimeoutError(notice)

    with pytest.raises(TimeoutError) if is_watched else contextlib.nullcontext():
        assert not has_live_term(str(tmp_path), "j", interrupt, allocation._is_void)


@pytest.mark.usefixtures("site")
def test_node_on_trial_is_excluded_until_the_next_allocation_clears_it(
    container: Any, monkeypatch: Any
) -> None:
    def finish(*events: Event) -> slurm.Allocation:
        stop = SimpleNamespace(signal=15, fatal_error="")
        status = status_after(STARTED, RESUMES, *events)
        container().finish(SimpleNamespace(status=status, stop=stop, hosts_broker=True), 68)
        allocation: slurm.Allocation = container()
        return allocation

    fault = NodeFault("failure", time.time() - 600, "busy", 1, "busy", "n2", is_on_trial=True)
    end = JobFinished("r", "failed", bad_nodes=("n2",), node_faults=(fault,))
    second = finish(NodeJudged("n2", "r", "left"), end)
    (carried,) = second.describe_run(SPEC).node_faults
    assert (second._previous.bad_nodes, carried.node) == (("n2",), "n2")
    assert carried.at <= -600
    monkeypatch.setenv("SLURM_STEP_NODELIST", "n1 n3 n4")
    assert finish()._previous.bad_nodes == ("n2",)
    assert finish(NodeJudged("n2", "r", "cleared"))._previous.bad_nodes == ()


@pytest.mark.usefixtures("site")
def test_checkpoint_shows_the_next_allocation_that_the_script_resumes(container: Any) -> None:
    finish_after_signal(container(), 5)
    assert container().describe_run(SPEC).known_to_resume


def test_record_of_a_later_release_is_refused(
    container: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    container().record_final("ended")
    (record,) = tmp_path.rglob("0.json")
    monkeypatch.setenv("SLURM_RESTART_COUNT", "1")
    container()
    record.write_text('{"format": 2}')
    with pytest.raises(UnsupportedFormat, match="has format 2"):
        container()


@pytest.mark.parametrize(("line", "is_read"), [("set -e", False), ("", True), ("  # Note", True)])
def test_directives_end_at_the_first_command(
    container: Any, site: Any, capsys: Any, line: str, is_read: bool
) -> None:
    site.script = f"#!/bin/bash\n#SBATCH -N3\n{line}\n#SBATCH --signal=TERM@120\nsrun reknit\n"
    assert container().configure().options.grace == (110 if is_read else 30)
    assert ("not be requeued at its time limit" in capsys.readouterr().err) != is_read


@pytest.mark.parametrize(("nodes", "cause"), [("n2,n3", "time limit"), ("n3", "lost node")])
def test_heterogeneous_job_has_the_nodes_of_all_components(
    container: Any, site: Any, capsys: Any, nodes: str, cause: str
) -> None:
    site.fields = "JobId=7 HetJobId=7 NodeList=n1 NumNodes=1"
    site.components = "\n\nJobId=8 HetJobId=7 NodeList=n2,n3 NumNodes=2"
    allocation = container()
    assert not allocation.configure().options.exit_on_bad_node
    site.components = site.components.replace("n2,n3", nodes)
    finish_after_signal(allocation, 5)
    assert f"requeueing Slurm job 7 (cause: {cause})" in capsys.readouterr().err

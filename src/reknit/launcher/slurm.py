"""Implements `reknit run --slurm`, which takes its settings from Slurm and requeues the job.

Each node calls `Allocation.configure` before its run, and `Allocation.finish` after it. The batch
script dies with the first node, so any node must be able to requeue. The nodes agree through a
*record* of each allocation, which is stored next to the checkpoints. Only the node that writes the
record requeues the job. The records of earlier allocations count the requeues, and list the bad
nodes to exclude. The *notice* is the time from Slurm's SIGTERM to the job's time limit.

Slurm's controller cannot serve all nodes of a large job at once. The nodes therefore take *turns*:
each waits a second longer than the previous one, and asks only if no earlier node has stored the
result. Only the first three nodes, the *watchers*, ask about an outage or a signal.
See docs/how-to/slurm.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import re
import shutil
import signal
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import takewhile
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from reknit._utils import output
from reknit._utils.errors import MISSING_NODES_EXIT_CODE, ReknitError, UsageError
from reknit._utils.formats import FIRST_FORMAT, check_format
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.lineage import run_of_listed
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.storage import (
    RETRY_TIMEOUT,
    StoragePath,
    T,
    call_with_retries,
    call_within,
    in_thread,
    read_if_exists,
    storage_path,
    write_record,
)
from reknit.config.home import Home
from reknit.config.hosts import join
from reknit.config.settings import Settings, modes_of
from reknit.config.torchrun_flags import name_from
from reknit.config.value_types import NodeSpan
from reknit.events import JobSubmitted, NodeFault
from reknit.events.job import JOIN_TIMEOUT as USUAL_JOIN_TIMEOUT
from reknit.job.run.lifecycle import hash_command
from reknit.job.run.retries import as_resumable, explain_no_restart
from reknit.job.run.terms import EXPIRY_SECONDS, RENEW_SECONDS, LauncherLease, RunRecord
from reknit.job.status.model import Status

from .job_name import requeue_key
from .late_node import AlreadyCompleted
from .participation import Participation
from .preflight import count_workers
from .term_lease import has_live_term, read_leases

JOIN_TIMEOUT = 180.0  # No node can join an allocation, so a long wait for one is useless.
STUCK_AFTER = 1800.0
MAX_REQUEUES_WITHOUT_PROGRESS = 3
MAX_EXCLUSIONS = 8
_REQUEUE_SECONDS = 10  # The last seconds of the notice, which are reserved for the requeue.
# The timeout of an access to a record once the grace period has ended. Four such accesses must fit
# into `_REQUEUE_SECONDS`.
_HURRIED_TIMEOUT = 2.0
_DEFAULT_NOTICE = 60  # Slurm's default in seconds, if `--signal` specifies no time.
# Later nodes share this turn. That limits the wait of a node that does not share the storage, and
# thus never sees an earlier node's result.
_LAST_TURN = 30
_WATCHERS = 3
_OUTAGE_ALERTS = ("heartbeats-missed", "insufficient-workers")
_ASSUMED_PROGRESS = 600.0  # Seconds after which a script that counts no steps has made progress.
_COMMAND_TIMEOUT = 60.0
_CONTROLLER_PAUSES = (5.0, 15.0, 60.0, 120.0, 240.0)  # The controller may be restarting.
_COMMAND_PAUSES = (2.0, 5.0)  # A busy controller lets single requests time out.
_PORTS = range(20000, 29000)  # They precede those of torchrun and the ephemeral ones.
_PORTS_PER_JOB = 7  # The steps of a job may run at the same time, so each needs its own port.

# Why an allocation ends. The first two causes are final, and the others may justify a requeue.
Cause = Literal[
    "completed",
    "ended",
    "time limit",
    "preemption",
    "lost node",
    "bad node",
    "communication failure",
]


class RepeatedSubmission(UsageError):
    """Another submission has completed the training, so this one would train nothing."""


class Record(msgspec.Struct, frozen=True):
    """How an allocation has ended."""

    cause: Cause
    writer: str
    checkpoint_step: int = 0
    requeues_without_progress: int = 0  # Including this one.
    bad_nodes: tuple[str, ...] = ()  # Of all allocations so far, oldest first.
    # The faults of the nodes. Their times are relative to the end of the allocation, so that they
    # do not expire while the job waits in the queue.
    node_faults: tuple[NodeFault, ...] = ()
    format: int = FIRST_FORMAT


class _JobFacts(msgspec.Struct):
    """What all nodes need to know from Slurm's controller at their start."""

    job: dict[str, str]
    notice: int
    first_address: str
    can_replace_node: bool
    has_no_kill: bool


def cause_of_end(status: Status, code: int) -> Cause | None:
    """Return why the run has ended, or ``None`` if this node has left a run that is still open."""
    end = status.finished
    if end and end.outcome == "completed":
        return "ended" if code or end.left_loop_early else "completed"
    if status.is_stopped_by_user:
        return "ended"
    if end and end.bad_nodes:
        return "bad node"
    if end and end.unattributed and status.spec and status.spec.stop_on_repeat:
        return "communication failure"
    if code == MISSING_NODES_EXIT_CODE:
        return "lost node"
    return "ended" if end else None


def reason_against_requeue(record: Record, status: Status) -> str | None:
    """Return why a requeue would be in vain, if it would."""
    # A bad node is exempt from the next rule, because the membership service ends a run to replace
    # a node only if the script is known to resume or has not trained yet.
    may_have_trained = status.size_limits.generation and record.cause != "bad node"
    if may_have_trained and status.spec and not status.spec.known_to_resume:
        return explain_no_restart(status.spec)
    if record.cause == "communication failure" and record.requeues_without_progress:
        return "this allocation has made no progress"
    if record.requeues_without_progress > MAX_REQUEUES_WITHOUT_PROGRESS:
        return f"the job has made no progress in {MAX_REQUEUES_WITHOUT_PROGRESS} requeues"
    return None


class Allocation:
    """One node's view of the Slurm job, from the start of its step until a requeue."""

    def __init__(
        self, settings: Settings, command: Sequence[str], home: Home, repetition: int = 0
    ) -> None:
        env = os.environ
        size = env.get("SLURM_STEP_NUM_NODES")
        if not size or env.get("SLURM_STEP_NUM_TASKS") != size:
            raise UsageError(
                "--slurm needs a job step with one task on each node",
                hint="start the command with `srun --ntasks-per-node=1` in a batch script",
            )
        self._turn = min(int(env["SLURM_NODEID"]), _LAST_TURN)
        self.is_first = not self._turn
        self._size = int(size)
        self._node = env["SLURMD_NODENAME"]
        self._hosts = env["SLURM_STEP_NODELIST"]
        self._restarts = int(env.get("SLURM_RESTART_COUNT") or 0)
        self._id = env["SLURM_JOB_ID"]
        if task := env.get("SLURM_ARRAY_TASK_ID"):  # The plain ID can refer to the whole array.
            self._id = f"{env['SLURM_ARRAY_JOB_ID']}_{task}"
            # The tasks have the same command, but must not resume each other's checkpoints.
            given, suffix = settings.job.job, f"task{task}"
            if given and not given.endswith(f"-{suffix}"):
                settings = settings.with_value("job", name_from(f"{given}-{suffix}"), "--slurm")
        self._settings = settings
        self._command = command
        self._home = home
        self._repetition = repetition  # See `Repetitions`.
        self._started_at = time.monotonic()
        self._deadline = math.inf  # On the first node, the end of a signal's grace period.
        # How often each lease was read during outages. A renewed lease is a different key, so a
        # high count means that the lease has expired.
        self._lease_readings: Counter[LauncherLease | None] = Counter()
        self._removed: set[str] = set()  # The nodes that Slurm has taken from the running job.

        # A batch script may run several trainings, so each has its own records. The job's name
        # identifies a training if possible, because the step's ID changes if the batch script skips
        # earlier steps after a requeue.
        name = settings.job.job or env["SLURM_STEP_ID"]
        identity = [env.get("SLURM_CLUSTER_NAME"), name, *command]
        digest = hash_command(json.dumps(identity).encode(), self._id.encode())[:10]
        root = storage_path(settings.checkpoint.checkpoint_dir or str(home.root / "requeues"))
        self._directory = root / f".slurm-{self._id}-{digest}"
        self._announcement = self._directory / f"{self._restarts}.run"
        # An allocation has no record if Slurm itself has requeued it, or if the storage has failed.
        self._previous = Record("ended", "")
        self._unrecorded = 0
        for age in range(1, self._restarts + 1):
            if record := self._read(age):
                self._previous = record
                break
            self._unrecorded += 1
        self._facts = self._learn_facts()
        self._job = job = self._facts.job
        self._is_batch = job.get("BatchFlag", "0") != "0"
        self._spans_job = job.get("NumNodes", size) == size

    # --- The start ---

    def _learn_facts(self) -> _JobFacts:
        """Read the facts that an earlier node has stored, or else ask the controller."""
        # Unlike the job's ID, which Slurm may reuse, the port of srun changes with each start.
        path = self._directory / f"{self._restarts}-{os.getenv('SLURM_SRUN_COMM_PORT')}.facts"
        for _ in range(self._turn):
            with contextlib.suppress(ReknitError, OSError):
                return msgspec.json.decode(call_within(path.read_bytes, path), type=_JobFacts)
            time.sleep(1.0)

        self._job = _show("job", self._id)
        script = _retry("scontrol", "write", "batch_script", self._id, "-") or ""
        options = _read_directives(script)
        first = first_host(self._hosts)
        facts = _JobFacts(
            self._job,
            parse_notice(options, os.getenv("SBATCH_SIGNAL")),
            _show("node", first).get("NodeAddr", first),
            self._can_replace_node(),
            bool(re.search(r" (--no-kill|-k)\b", options) or os.getenv("SBATCH_NO_KILL")),
        )
        with contextlib.suppress(ReknitError, OSError):
            write_record(path, msgspec.json.encode(facts), overwrite=True)
        return facts

    def skip_if_completed(self) -> None:
        """Raise `AlreadyCompleted` or `RepeatedSubmission` if a named training needs no work."""
        job, saving = self._settings.job.job, self._settings.checkpoint
        has_completed = self._previous.cause == "completed"
        if job and has_completed and not self._repetition:
            raise AlreadyCompleted(f"job {job} completed before the requeue, so it is skipped")
        if not job or saving.resume != "auto" or saving.rollback_to is not None:
            return
        try:
            last = call_within(self._find_completed_run, self._directory)
        except (ReknitError, OSError):
            return  # The start of the run reports the failure of the storage.
        if not last or self._repetition > last.repetition:
            return
        if has_completed or (last.requeue_key and last.requeue_key == requeue_key(self._settings)):
            raise AlreadyCompleted(f"run {last.run} of job {job} completed before this node joined")
        if not self._repetition:
            raise RepeatedSubmission(
                f"job {job} has already completed this command in run {last.run}, so this "
                "submission would train nothing",
                hint="add --resume never to train again from step 0, or --resume latest to extend "
                "that run",
            )

    def _find_completed_run(self) -> RunRecord | None:
        job, saving = self._settings.job, self._settings.checkpoint
        root = saving.checkpoint_dir or str(self._home.job(job.job).checkpoints)
        script, *args = self._command
        command = JobSubmitted(run="", script=script, args=tuple(args), slots=job.slots)
        last = RunRecords.at(root, job.job).latest()
        if not last or not last.completed or last.seed != job.seed or last.difference_from(command):
            return None
        # A script that writes its own checkpoints may exit with code 0 and expect the next job to
        # continue. A run therefore counts as completed only if reknit has saved a checkpoint of it.
        saved_runs = map(run_of_listed, list_checkpoints(root, job.job))
        return last if set(saved_runs).intersection(last.runs) else None

    def configure(self) -> Settings:
        """Return the user's settings with Slurm's defaults, and warn about what will not work."""
        settings = self._settings
        # Count the GPUs that Slurm has assigned. On a broken node, torch would find fewer, or would
        # raise an error before the membership service could judge the node.
        gpus = os.getenv("SLURM_GPUS_ON_NODE") and os.getenv("CUDA_VISIBLE_DEVICES")
        if gpus and settings.job.nproc_per_node == "gpu":
            settings = settings.with_value("nproc_per_node", len(gpus.split(",")), "--slurm")
        defaults: dict[str, Any] = {
            "nnodes": NodeSpan(self._size, self._size),
            "node": name_from(self._node),
            "exit_on_bad_node": self._facts.can_replace_node and not self._obstacle(),
        }
        if notice := self._facts.notice:
            defaults["grace"] = float(max(notice - _REQUEUE_SECONDS, notice / 2))
        if settings.mode == "ring":
            defaults["data_dir"] = tempfile.gettempdir()  # The state directory is usually shared.
            if 1 < (nodes := settings.job.nnodes.maximum) < self._size:
                defaults["spares"] = (self._size - nodes) * count_workers(
                    settings.job.nproc_per_node
                )

        conf = []
        has_address = any(map(settings.given, ("nats", "rdzv_endpoint", "master_addr")))
        if self._size > 1 and not has_address:
            defaults |= {"rdzv_backend": "c10d", "rdzv_endpoint": self._endpoint()}
            conf.append(f"is_host={self.is_first:d}")
        elif not has_address:
            defaults["standalone"] = True
        if not self._has_join_timeout:
            conf.append(f"join_timeout={JOIN_TIMEOUT:g}")
        conf.append(settings.torchrun.rdzv_conf)  # A later key takes precedence.
        settings = settings.with_value("rdzv_conf", ",".join(filter(None, conf)), "--slurm")
        for name, value in defaults.items():
            if not settings.given(name) and settings.mode in modes_of(name):
                settings = settings.with_value(name, value, "--slurm")

        if self.is_first:
            self._open_allocation(settings)
        return settings

    def _open_allocation(self, settings: Settings) -> None:
        # Print the cause of the requeue. If the first node has died, the job's output does not show
        # the cause yet, because srun has died with that node.
        if self._restarts and not self._unrecorded:
            output.note(f"Slurm job {self._id} has been requeued (cause: {self._previous.cause})")
        for warning in self._warnings(settings):
            output.warn(warning)
        # Slurm reuses job IDs, so an earlier job may have written a record at this path.
        with contextlib.suppress(ReknitError, OSError):
            self._path().unlink(missing_ok=True)

    def describe_run(self, spec: JobSubmitted) -> JobSubmitted:
        """Add the allocation's size, the earlier faults and the timeouts of `--slurm` to a run.

        These timeouts interrupt the script, so they apply only once it is known to resume.
        """
        spec = replace(spec, allocated_nodes=self._size, node_faults=self._previous.node_faults)
        if spec.mode == "restart" and not self._settings.given("stuck_after"):
            spec = replace(spec, resumable_stuck_after=STUCK_AFTER)
        if not self._has_join_timeout:
            # Until the script is known to resume, only the rendezvous has the shorter timeout.
            spec = replace(
                spec, join_timeout=USUAL_JOIN_TIMEOUT, resumable_join_timeout=JOIN_TIMEOUT
            )
        # A checkpoint of an earlier allocation shows that the script resumes.
        resumes = spec.known_to_resume or self._previous.checkpoint_step
        return as_resumable(spec) if resumes else spec

    @property
    def _has_join_timeout(self) -> bool:
        return bool(re.search(r"\b(join_)?timeout\b", self._settings.torchrun.rdzv_conf))

    def _endpoint(self) -> str:
        number = int(os.environ["SLURM_JOB_ID"]) * _PORTS_PER_JOB + int(os.environ["SLURM_STEP_ID"])
        port = _PORTS[number % len(_PORTS)]
        if self._settings.given("master_port"):
            port = self._settings.torchrun.master_port
        return join(self._facts.first_address, port)

    def _warnings(self, settings: Settings) -> Iterator[str]:
        if obstacle := self._obstacle():
            yield f"reknit cannot requeue this job, because {obstacle}"
        elif settings.mode == "restart" and not self._facts.can_replace_node:
            yield (
                "this job will not be requeued to replace a bad node; that needs a further working "
                f"node of the same kind, fewer than {MAX_EXCLUSIONS} earlier exclusions, and "
                "neither --nodelist, --node nor a heterogeneous job"
            )
        if not self._is_batch:
            return
        unless = "unless you have passed that option to sbatch"
        if not self._facts.notice and self._job.get("TimeLimit") != "UNLIMITED":
            yield (
                "this job will not be requeued at its time limit; add `#SBATCH --signal=TERM@120`, "
                + unless
            )
        if settings.job.nnodes.minimum < self._size and not self._facts.has_no_kill:
            yield (
                "Slurm will end this job when a node dies, although the job can run without it; "
                f"add `#SBATCH --no-kill` and `srun --no-kill`, {unless}"
            )

    def _obstacle(self) -> str | None:
        """Return why this job cannot be requeued at all, with the remedy."""
        if not self._job:
            return (
                "scontrol is missing or has failed; in a container, mount Slurm's commands, "
                "libraries, configuration and munge socket, or else remove `--no-kill`"
            )
        if not self._is_batch:
            return "it is interactive; submit it with sbatch"
        if self._job["Requeue"] == "0":
            return "Slurm does not permit that; add `#SBATCH --requeue`"
        if not self._spans_job:
            return "its other nodes may run other work; let this srun use all nodes"
        return None

    # --- The run ---

    async def watch_outages(self, run: Participation) -> None:
        """Follow Slurm's view and the leases while a node or the broker does not respond."""
        while self._turn < _WATCHERS:
            await asyncio.sleep(RENEW_SECONDS)
            if not run.bus.connected or any(
                name in _OUTAGE_ALERTS for name, _ in run.status.alerts
            ):
                await in_thread(self._inspect_outage, run)

    def _inspect_outage(self, run: Participation) -> None:
        """Stop all nodes if the run needs a node that Slurm has removed, and read the leases."""
        is_open = self._is_running() and not run.is_leaving
        lacks_nodes = self._size - len(self._removed) < run.spec.min_nodes
        lacks_broker = first_host(self._hosts) in self._removed and not self._settings.given("nats")
        if is_open and self._removed and (lacks_nodes or lacks_broker):
            # Unlike an event, a signal also reaches the nodes that have lost their broker.
            _change("scancel", "--signal=TERM", f"{self._id}.{os.environ['SLURM_STEP_ID']}")
        with contextlib.suppress(ReknitError, OSError):
            _, leases = read_leases(run.spec.checkpoint_dir, run.job)
            self._lease_readings.update(leases.values())

    async def finish_in_time(self, run: Participation, grace: float) -> None:
        """Requeue at the end of a signal's grace period, if the first node has not exited by then.

        Ranks that wait for hanging storage cannot be killed, and delay the exit beyond the notice.
        """
        await run.stop.requested.wait()
        if self.is_first and run.stop.signal:
            self._deadline = time.monotonic() + grace
            await asyncio.sleep(grace)
            if not run.status.finished:
                self.finish(run, 0)

    def _is_void(self, lease: LauncherLease) -> bool:
        """Return whether a lease can be ignored, because it has expired or its node was removed."""
        has_expired = self._lease_readings[lease] > EXPIRY_SECONDS / RENEW_SECONDS
        return has_expired or lease.node in map(name_from, self._removed)

    # --- The end ---

    def record_final(self, cause: Cause) -> bool:
        """Keep the other nodes from requeueing the job. Return whether this node was the first."""
        return self._claim(replace(self._previous, cause=cause, writer=self._node))

    def finish_without_rendezvous(self) -> int:
        """Like `finish`, for a node that has failed before it has joined a run."""
        # If the first node is alive, it needs time to fail in the same way, or to take its lease.
        while time.monotonic() < self._started_at + JOIN_TIMEOUT and not self._read():
            time.sleep(1.0)
        return self._requeue("lost node", Status(""), MISSING_NODES_EXIT_CODE)

    def finish(self, run: Participation | None, code: int) -> int:
        """Requeue the job if that helps, and return the exit code of this node's task.

        `run` is ``None`` if a signal has interrupted the start.
        """
        status = run.status if run else Status("")
        cause = cause_of_end(status, code)
        if cause in ("completed", "ended"):
            if self.record_final(cause) and self._is_orphaned():
                # The next allocation skips this training, and runs the rest of the batch script.
                can_skip = cause == "completed" and self._settings.job.job
                if not (can_skip and _change("scontrol", "requeue", self._id)):
                    _change("scancel", self._id)
            return code
        if not cause and (not run or run.stop.signal) and self._is_batch and self._turn < _WATCHERS:
            if not self._is_running():  # After a plain `scancel`, or if Slurm requeues the job.
                return code
            # Slurm does not reveal a `--signal` on the command line of sbatch, so the notice of the
            # time limit can arrive at any time. Any signal without another cause counts as that
            # notice.
            cause = "lost node" if self._removed else "time limit"
            if self._job.get("PreemptTime", "None") != "None":
                cause = "preemption"
        elif not cause and run and run.hosts_broker and run.stop.fatal_error:
            cause = "lost node"  # The control plane has failed on this node.
        if not cause:
            # Slurm records the highest exit code, so a node that has left must not fail the job.
            return code if self.is_first else 0
        return self._requeue(cause, status, code)

    def _requeue(self, cause: Cause, status: Status, code: int) -> int:
        if not self._wait_for_peers(status):
            return code
        record = self._describe_end(cause, status)
        is_open = not self._read() and self._is_running()
        is_recorded = is_open and self._claim(record)
        if not is_recorded and (decided := self._read()):
            return 0 if decided.cause in ("completed", "ended") else code
        if not is_open:
            return code

        # Slurm signals this process as soon as it accepts one of the following commands.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        refusal = self._obstacle() or reason_against_requeue(record, status)
        # If the record cannot be written, the nodes cannot agree, so only the first node may
        # requeue. Each unrecorded requeue counts as one without progress.
        may_be_unrecorded = self.is_first and self._unrecorded < MAX_REQUEUES_WITHOUT_PROGRESS
        if not (is_recorded or may_be_unrecorded):
            refusal = "the requeues cannot be counted"
        if not refusal:
            excluded = ",".join(self._exclusions(record.bad_nodes))
            without = f" without {excluded}" if excluded else ""
            output.warn(f"requeueing Slurm job {self._id}{without} (cause: {cause})")
            if _change("scontrol", "requeue", self._id):
                # Slurm accepts this only for a job that is no longer running.
                if record.bad_nodes or self._previous.bad_nodes:
                    _change("scontrol", "update", f"JobId={self._id}", f"ExcNodeList={excluded}")
                return code
            refusal = "scontrol has failed"

        output.warn(f"Slurm job {self._id} is not requeued (cause: {cause}), because {refusal}")
        # Slurm takes longer than the join timeout to notice the first node's death, so the loss of
        # the broker counts as evidence of that death.
        if self._is_orphaned(has_lost_broker=cause == "lost node" and not status.finished):
            _change("scancel", self._id)
        return code

    def _is_orphaned(self, *, has_lost_broker: bool = False) -> bool:
        """Return whether the batch script has died, while `--no-kill` keeps the job running."""
        if self.is_first or not self._spans_job or not self._is_batch:
            return False
        return self._is_running() and (has_lost_broker or first_host(self._hosts) in self._removed)

    def _wait_for_peers(self, status: Status) -> bool:
        """Wait while other nodes save, or train because only this node has lost its connection.

        Return False if this node cannot observe them, because it does not share their storage.
        """
        while time.monotonic() < self._deadline and not self._read():
            # A storage outage does not show that the other nodes have stopped, so keep waiting.
            with contextlib.suppress(ReknitError, OSError):
                announced = self._access(lambda: read_if_exists(self._announcement))
                if not announced:
                    # If this node has seen no run either, the first node has died before the run
                    # started. Otherwise, this node does not share the first node's storage.
                    return self.is_first or not status.spec
                checkpoint_dir, job = json.loads(announced)
                if not self._access(
                    partial(has_live_term, checkpoint_dir, job, lambda _text: None, self._is_void)
                ):
                    if not self.is_first:
                        # Wait for the record of an earlier node, which writes it only after it has
                        # released its lease.
                        time.sleep(_REQUEUE_SECONDS / 2 + self._turn)
                    break
            time.sleep(1.0)
        return True

    def announce(self, checkpoint_dir: str, job: str) -> None:
        """Record where the leases are, also for a node that never reaches the rendezvous."""
        if self.is_first:
            with contextlib.suppress(ReknitError, OSError):
                write_record(
                    self._announcement, msgspec.json.encode([checkpoint_dir, job]), overwrite=True
                )

    def _describe_end(self, cause: Cause, status: Status) -> Record:
        previous = self._previous
        step = status.saving.step or previous.checkpoint_step
        has_progressed = step != previous.checkpoint_step
        if not step and status.reported.step is None and status.size_limits.generation:
            has_progressed = time.monotonic() - self._started_at >= _ASSUMED_PROGRESS
        count = previous.requeues_without_progress
        # A job in a preemptible partition may be interrupted any number of times.
        if cause != "preemption":
            count += 1

        bad, faults = list(previous.bad_nodes), previous.node_faults
        # The components of a heterogeneous job need different nodes, so an exclusion could leave
        # one of them without any.
        if status.spec and status.mode == "restart" and "HetJobId" not in self._job:
            end, now = status.finished, time.time()
            if latest := end if end and end.bad_nodes else status.world:
                faults = tuple(replace(each, at=each.at - now) for each in latest.node_faults)
            tried = {each.node for each in faults if each.is_on_trial}
            nodes = {name_from(node): node for node in _expand(self._hosts)}
            cleared = {name for name, each in status.judgments.items() if each.state == "cleared"}
            # Forget an earlier bad node if it was cleared, or if it is part of this allocation,
            # whose own verdict then applies.
            bad = [node for node in bad if name_from(node) not in cleared.union(nodes)]
            for name, judgment in status.judgments.items():
                if (judgment.is_faulty or name in tried) and name in nodes.keys() - cleared:
                    bad.append(nodes[name])
            absent = nodes.keys() - status.nodes.keys()
            # Nodes that never joined have prevented the start, so they are excluded too, unless
            # they are the majority.
            if cause == "lost node" and len(absent) <= self._size / 2:
                bad += [nodes[name] for name in sorted(absent)]
        return Record(cause, self._node, step, 0 if has_progressed else count, tuple(bad), faults)

    def _is_running(self) -> bool:
        """Read the job again, and return whether it has been neither canceled nor requeued."""
        job = _show("job", self._id, _CONTROLLER_PAUSES if self._job else ())
        if job.get("JobState") != "RUNNING" or job["Restarts"] != str(self._restarts):
            return False
        self._job = job
        self._removed = _expand(self._hosts) - _expand(job["NodeList"])
        return True

    # --- Exclusions ---

    def _can_replace_node(self) -> bool:
        bad_nodes = self._previous.bad_nodes
        if not self._job or len(bad_nodes) >= MAX_EXCLUSIONS or self._settings.given("node"):
            return False
        is_free_to_choose = "HetJobId" not in self._job and not _expand(self._job["ReqNodeList"])
        return is_free_to_choose and len(self._candidates().difference(bad_nodes)) > self._size

    def _exclusions(self, bad_nodes: Sequence[str]) -> list[str]:
        """Return the user's exclusions, and the latest bad nodes that the job can do without."""
        excluded, remaining = self._excluded_by_user(), self._candidates()
        required = _expand(self._job["ReqNodeList"])
        for node in reversed(bad_nodes[-MAX_EXCLUSIONS:]):
            # If sinfo keeps failing, there are no candidates, which must not erase the exclusions.
            if node not in required and (not remaining or len(remaining - {node}) >= self._size):
                remaining.discard(node)
                excluded.add(node)
        return sorted(excluded)

    def _excluded_by_user(self) -> set[str]:
        return _expand(self._job["ExcNodeList"]).difference(self._previous.bad_nodes)

    def _candidates(self) -> set[str]:
        """Return the working nodes that are equipped like one of this allocation."""
        job = self._job
        columns = "%N %m %c %G" if job.get("Features") in (None, "(null)") else "%N %m %c %G %f"
        query = "sinfo", "--noheader", "--Node", f"--partition={job['Partition']}", "-o", columns
        rows = re.findall(r"^(\S+) (\d+) (.*)", _retry(*query) or "", re.MULTILINE)
        own = _expand(self._hosts)
        suitable = {(int(memory), kind) for node, memory, kind in rows if node in own}
        nodes = {
            node
            for node, memory, kind in rows
            if any(kind == same and int(memory) >= enough for enough, same in suitable)
        }
        if reservation := job.get("Reservation"):
            nodes &= _expand(_show("reservation", reservation).get("Nodes", ""))
        broken = _retry(*query[:-1], "%N", "--states=down,drain,fail,no_respond") or ""
        return nodes.difference(broken.split(), self._excluded_by_user())

    # --- The records ---

    def _path(self, age: int = 0) -> StoragePath:
        """Return where this allocation's record is, or that from `age` requeues ago."""
        return self._directory / f"{self._restarts - age}.json"

    def _access(self, work: Callable[[], T]) -> T:
        """Use the storage, but do not let an outage consume the notice of a signal."""
        timeout = min(RETRY_TIMEOUT, max(_HURRIED_TIMEOUT, self._deadline - time.monotonic()))
        # The outer call also limits the requests to an object store.
        return call_within(
            lambda: call_with_retries(work, self._directory), self._directory, timeout
        )

    def _read(self, age: int = 0) -> Record | None:
        path = self._path(age)
        try:
            data = self._access(path.read_bytes)
        except (ReknitError, OSError):
            return None
        with contextlib.suppress(msgspec.DecodeError):
            return msgspec.json.decode(check_format(data, path), type=Record)
        return None

    def _claim(self, record: Record) -> bool:
        """Write this allocation's record, and return whether no other node was faster."""
        path, data = self._path(), msgspec.json.encode(record)
        try:
            self._access(lambda: write_record(path, data, overwrite=False))
        except (ReknitError, OSError) as error:
            output.warn(f"failed to record the end of the allocation: {error}")
        return self._read() == record


def _read_directives(script: str) -> str:
    """Return the options of the `#SBATCH` lines that precede the first command, as sbatch does."""
    header = takewhile(lambda line: line.strip()[:1] in ("", "#"), script.split("\n"))
    return " ".join(re.findall(r"^#SBATCH([^#\n]*)", "\n".join(header), re.MULTILINE))


def parse_notice(options: str, variable: str | None) -> int:
    """Return the seconds before the time limit at which the tasks get SIGTERM; 0 if they do not."""
    *_, value = "", *re.findall(r"--signal[= ]+['\"]?([\w:@]+)", options)
    match = re.fullmatch(r"(?:R:)?(?:SIGTERM|TERM|15)(?:@(\d+))?", variable or value)
    return int(match[1] or _DEFAULT_NOTICE) if match else 0


def first_host(hosts: str) -> str:
    """Return `gpu-07` for `gpu-[07-09,12],cpu1`. A container may lack scontrol for this."""
    return re.sub(r"\[(\d+)[^]]*\]", r"\1", hosts).partition(",")[0]


def _expand(hosts: str) -> set[str]:
    if hosts in ("", "(null)"):
        return set()
    return set((_run("scontrol", "show", "hostnames", hosts) or hosts).split())


def _show(entity: str, name: str, pauses: Sequence[float] = _COMMAND_PAUSES) -> dict[str, str]:
    """Return the fields of a job, node or reservation; empty if Slurm does not reply."""
    reply = _retry("scontrol", "show", entity, name, pauses=pauses) or ""
    fields = _parse_fields(reply)
    if "HetJobId" in fields:  # A heterogeneous job has one record for each component.
        records = re.split(r"\n(?=JobId=\d+ HetJobId=)", reply)
        components = [_parse_fields(record) for record in records]
        fields["NodeList"] = ",".join(each["NodeList"] for each in components)
        # A pending component has a range of sizes.
        fields["NumNodes"] = str(sum(int(each["NumNodes"].split("-")[0]) for each in components))
    return fields


def _parse_fields(record: str) -> dict[str, str]:
    fields = re.findall(r"(?<!\S)(\w+)=(\S*)", record)
    # The first occurrence of a key counts, because the job's command follows the other fields, and
    # may contain text that looks like a field.
    return dict(reversed(fields))


def _change(*command: str) -> bool:
    """Run a command that changes the job, and return whether it has succeeded."""
    return _retry(*command) is not None


def _retry(*command: str, pauses: Sequence[float] = _COMMAND_PAUSES) -> str | None:
    for pause in pauses if shutil.which(command[0]) else ():
        if (reply := _run(*command)) is not None:
            return reply
        time.sleep(pause)
    return _run(*command)


def _run(*command: str) -> str | None:
    """Return the output of one of Slurm's commands, or ``None`` after it has printed an error."""
    try:
        return subprocess.check_output(
            command,
            stdin=subprocess.DEVNULL,
            timeout=_COMMAND_TIMEOUT,
            errors="replace",
        )
    except (OSError, subprocess.SubprocessError):
        return None

"""One node's part in a Slurm allocation: its settings at the start, and the requeue at the end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import signal
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from msgspec.structs import replace

from reknit._utils import output
from reknit._utils.errors import MISSING_NODES_EXIT_CODE, ReknitError, UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.lineage import run_of_listed
from reknit.checkpoint.local_cache import list_checkpoints
from reknit.checkpoint.storage import (
    call_within,
    in_thread,
)
from reknit.config.home import Home
from reknit.config.hosts import join
from reknit.config.settings import SETTINGS, Settings
from reknit.config.torchrun_flags import name_from
from reknit.config.value_types import NodeSpan
from reknit.events import JobSubmitted
from reknit.events.job import JOIN_TIMEOUT as USUAL_JOIN_TIMEOUT
from reknit.job.run.inputs import RESUME_HINT, Changes
from reknit.job.run.lifecycle import hash_command
from reknit.job.run.retries import as_resumable
from reknit.job.run.terms import EXPIRY_SECONDS, RENEW_SECONDS, LauncherLease, RunRecord
from reknit.job.status.model import Status
from reknit.launcher.job_name import requeue_directory, requeue_key
from reknit.launcher.participation import Participation
from reknit.launcher.preflight import count_workers, find
from reknit.launcher.repeated_command import AlreadyCompleted, compare_files, read_inputs
from reknit.launcher.term_lease import has_live_term, read_leases

from .job import MAX_EXCLUSIONS, SlurmJob, expand
from .policy import (
    MAX_REQUEUES_WITHOUT_PROGRESS,
    Cause,
    Record,
    cause_of_end,
    reason_against_requeue,
    record_of_end,
    with_bad_nodes,
)
from .records import Records

JOIN_TIMEOUT = 180.0  # No node can join an allocation, so a long wait for one is useless.
STUCK_AFTER = 1800.0
_REQUEUE_SECONDS = 10  # The last seconds of the notice, which are reserved for the requeue.
# Later nodes share this turn. That limits the wait of a node that does not share the storage, and
# thus never sees an earlier node's result.
_LAST_TURN = 30
_WATCHERS = 3
_OUTAGE_ALERTS = ("heartbeats-missed", "insufficient-workers")
_PORTS = range(20000, 29000)  # They precede those of torchrun and the ephemeral ones.
_PORTS_PER_JOB = 7  # The steps of a job may run at the same time, so each needs its own port.


class RepeatedSubmission(UsageError):
    """Another submission has completed the training, so this one would train nothing."""


class Allocation:
    """One node's view of the Slurm job, from the start of its step until a requeue."""

    def __init__(
        self, settings: Settings, command: Sequence[str], home: Home, repetition: int = 0
    ) -> None:
        env = os.environ
        self._job = job = SlurmJob()
        self._turn = min(int(env["SLURM_NODEID"]), _LAST_TURN)
        self.is_first = not self._turn
        self._node = env["SLURMD_NODENAME"]
        if job.array_task:
            # The tasks have the same command, but must not resume each other's checkpoints.
            given, suffix = settings.job.job, f"task{job.array_task}"
            if given and not given.endswith(f"-{suffix}"):
                settings = settings.with_value("job", name_from(f"{given}-{suffix}"), "--slurm")
        self._settings = settings
        self._command = command
        self._home = home
        self._repetition = repetition  # See `Repetitions`.
        self._started_at = time.monotonic()
        # How often each lease was read during outages. A renewed lease is a different key, so a
        # high count means that the lease has expired.
        self._lease_readings: Counter[LauncherLease | None] = Counter()

        # A batch script may run several trainings, so each has its own records. The job's name
        # identifies a training if possible, because the step's ID changes if the batch script skips
        # earlier steps after a requeue.
        name = settings.job.job or env["SLURM_STEP_ID"]
        identity = [env.get("SLURM_CLUSTER_NAME"), name, *command]
        digest = hash_command(json.dumps(identity).encode(), job.id.encode())[:10]
        directory = requeue_directory(settings, home, f"{job.id}-{digest}")
        self._records = Records(directory, job.restarts)
        # An allocation has no record if Slurm itself has requeued it, or if the storage has failed.
        self._previous = Record("ended", "")
        self._unrecorded = 0
        for age in range(1, job.restarts + 1):
            if record := self._records.read(age):
                self._previous = record
                break
            self._unrecorded += 1
        query = partial(
            job.read_facts, self._previous.bad_nodes, has_custom_names=settings.given("node")
        )
        self._facts = self._records.share_facts(self._turn, query)
        job.fields = self._facts.job
        self._is_batch = job.fields.get("BatchFlag", "0") != "0"
        self._spans_job = job.fields.get("NumNodes") in (None, str(job.size))

    # --- The start ---

    def skip_if_completed(self) -> None:
        """Raise `AlreadyCompleted` or `RepeatedSubmission` if a named training needs no work."""
        job, saving = self._settings.job.job, self._settings.checkpoint
        has_completed = self._previous.cause == "completed"
        if job and has_completed and not self._repetition:
            raise AlreadyCompleted(f"job {job} completed before the requeue, so it is skipped")
        if not job or saving.resume != "auto" or saving.rollback_to is not None:
            return
        try:
            last = call_within(self._find_completed_run, self._records.directory)
        except (ReknitError, OSError):
            return  # The start of the run reports the failure of the storage.
        if not last or self._repetition > last.repetition:
            return
        is_same_submission = last.requeue_key == requeue_key(self._settings)
        # A requeued batch script must pass its completed commands, even after an edit.
        is_requeued = has_completed or (is_same_submission and not self._settings.job.run_id)
        if not (is_requeued or self._repetition) and (changes := str(self._edited_files(last))):
            raise RepeatedSubmission(
                f"job {job} has completed with {changes}, and this submission does not overwrite "
                "that result",
                hint=RESUME_HINT,
            )
        if has_completed or (last.requeue_key and is_same_submission):
            raise AlreadyCompleted(f"run {last.run} of job {job} completed before this node joined")
        if not self._repetition:
            raise RepeatedSubmission(
                f"job {job} has already completed this command in run {last.run}, so this "
                "submission would train nothing",
                hint="add --resume never to train again from step 0, or --resume latest to extend "
                "that run",
            )

    @property
    def _checkpoint_dir(self) -> str:
        default = self._home.job(self._settings.job.job).checkpoints
        return self._settings.checkpoint.checkpoint_dir or str(default)

    def _edited_files(self, last: RunRecord) -> Changes:
        job, flags = self._settings.job.job, self._settings.torchrun
        if not (recorded := read_inputs(self._checkpoint_dir, job, *last.runs)):
            return Changes()
        name, *args = self._command
        script = find(name, tuple(args), module=flags.module, no_python=flags.no_python)
        return compare_files(script, job, recorded)

    def _find_completed_run(self) -> RunRecord | None:
        job, root = self._settings.job, self._checkpoint_dir
        slots, seed = self._settings.options.slots, self._settings.options.seed
        script, *args = self._command
        command = JobSubmitted(run="", script=script, args=tuple(args), slots=slots)
        last = RunRecords.at(root, job.job).latest()
        if not last or not last.completed or last.seed != seed or last.difference_from(command):
            return None
        # A script that writes its own checkpoints may exit with code 0 and expect the next job to
        # continue. A run therefore counts as completed only if reknit has saved a checkpoint of it.
        saved_runs = map(run_of_listed, list_checkpoints(root, job.job))
        return last if set(saved_runs).intersection(last.runs) else None

    def configure(self) -> Settings:
        """Return the user's settings with Slurm's defaults, and warn about what will not work."""
        settings, size = self._settings, self._job.size
        # Count the GPUs that Slurm has assigned. On a broken node, torch would find fewer, or would
        # raise an error before the membership service could judge the node.
        gpus = os.getenv("SLURM_GPUS_ON_NODE") and os.getenv("CUDA_VISIBLE_DEVICES")
        if gpus and settings.job.nproc_per_node == "gpu":
            settings = settings.with_value("nproc_per_node", len(gpus.split(",")), "--slurm")
        defaults: dict[str, Any] = {
            "nnodes": NodeSpan(size, size),
            "node": name_from(self._node),
            "exit_on_bad_node": self._facts.can_replace_node and not self._obstacle(),
        }
        if notice := self._facts.notice:
            defaults["grace"] = float(max(notice - _REQUEUE_SECONDS, notice / 2))
        if settings.mode == "ring":
            defaults["data_dir"] = tempfile.gettempdir()  # The state directory is usually shared.
            if 1 < (nodes := settings.job.nnodes.maximum) < size:
                defaults["spares"] = (size - nodes) * count_workers(settings.job.nproc_per_node)

        conf = []
        has_address = any(map(settings.given, ("nats", "rdzv_endpoint", "master_addr")))
        if size > 1 and not has_address:
            defaults |= {"rdzv_backend": "c10d", "rdzv_endpoint": self._endpoint()}
            conf.append(f"is_host={self.is_first:d}")
        elif not has_address:
            defaults["standalone"] = True
        if not self._has_join_timeout:
            conf.append(f"join_timeout={JOIN_TIMEOUT:g}")
        conf.append(settings.torchrun.rdzv_conf)  # A later key takes precedence.
        settings = settings.with_value("rdzv_conf", ",".join(filter(None, conf)), "--slurm")
        for name, value in defaults.items():
            if not settings.given(name) and settings.mode in SETTINGS[name].modes:
                settings = settings.with_value(name, value, "--slurm")

        if self.is_first:
            self._open_allocation(settings)
        return settings

    def _open_allocation(self, settings: Settings) -> None:
        # Print the cause of the requeue. If the first node has died, the job's output does not show
        # the cause yet, because srun has died with that node.
        if self._job.restarts and not self._unrecorded:
            output.note(
                f"Slurm job {self._job.id} has been requeued (cause: {self._previous.cause})"
            )
        for warning in self._warnings(settings):
            output.warn(warning)
        # Slurm reuses job IDs, so an earlier job may have written a record at this path.
        with contextlib.suppress(ReknitError, OSError):
            self._records.path().unlink(missing_ok=True)

    def describe_run(self, spec: JobSubmitted) -> JobSubmitted:
        """Add the allocation's size, the earlier faults and the timeouts of `--slurm` to a run.

        These timeouts interrupt the script, so they apply only once it is known to resume.
        """
        spec = replace(spec, allocated_nodes=self._job.size, node_faults=self._previous.node_faults)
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
        if not self._facts.notice and self._job.fields.get("TimeLimit") != "UNLIMITED":
            yield (
                "this job will not be requeued at its time limit; add `#SBATCH --signal=TERM@120`, "
                + unless
            )
        if settings.job.nnodes.minimum < self._job.size and not self._facts.has_no_kill:
            yield (
                "Slurm will end this job when a node dies, although the job can run without it; "
                f"add `#SBATCH --no-kill` and `srun --no-kill`, {unless}"
            )

    def _obstacle(self) -> str | None:
        """Return why this job cannot be requeued at all, with the remedy."""
        if not self._job.fields:
            return (
                "scontrol is missing or has failed; in a container, mount Slurm's commands, "
                "libraries, configuration and munge socket, or else remove `--no-kill`"
            )
        if not self._is_batch:
            return "it is interactive; submit it with sbatch"
        if self._job.fields["Requeue"] == "0":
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
        is_open = self._job.is_running() and not run.is_leaving
        lacks_nodes = self._job.size - len(self._job.removed) < run.spec.min_nodes
        lacks_broker = self._job.has_lost_first_node and not self._settings.given("nats")
        if is_open and self._job.removed and (lacks_nodes or lacks_broker):
            # Unlike an event, a signal also reaches the nodes that have lost their broker.
            self._job.terminate_step()
        with contextlib.suppress(ReknitError, OSError):
            _, leases = read_leases(run.spec.checkpoint_dir, run.job)
            self._lease_readings.update(leases.values())

    async def finish_in_time(self, run: Participation, grace: float) -> None:
        """Requeue at the end of a signal's grace period, if the first node has not exited by then.

        Ranks that wait for hanging storage cannot be killed, and delay the exit beyond the notice.
        """
        await run.stop.requested.wait()
        if self.is_first and run.stop.signal:
            self._records.deadline = time.monotonic() + grace
            await asyncio.sleep(grace)
            if not run.status.finished:
                self.finish(run, 0)

    def _is_void(self, lease: LauncherLease) -> bool:
        """Return whether a lease can be ignored, because it has expired or its node was removed."""
        has_expired = self._lease_readings[lease] > EXPIRY_SECONDS / RENEW_SECONDS
        return has_expired or lease.node in map(name_from, self._job.removed)

    # --- The end ---

    def record_final(self, cause: Cause) -> bool:
        """Keep the other nodes from requeueing the job. Return whether this node was the first."""
        return self._records.claim(replace(self._previous, cause=cause, writer=self._node))

    def finish_without_rendezvous(self) -> int:
        """Like `finish`, for a node that has failed before it has joined a run."""
        # If the first node is alive, it needs time to fail in the same way, or to take its lease.
        while time.monotonic() < self._started_at + JOIN_TIMEOUT and not self._records.read():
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
                if not (can_skip and self._job.requeue()):
                    self._job.cancel()
            return code
        if not cause and (not run or run.stop.signal) and self._is_batch and self._turn < _WATCHERS:
            if not self._job.is_running():  # After a plain `scancel`, or if Slurm requeues the job.
                return code
            # Slurm does not reveal a `--signal` on the command line of sbatch, so the notice of the
            # time limit can arrive at any time. Any signal without another cause counts as that
            # notice.
            cause = "lost node" if self._job.removed else "time limit"
            if self._job.fields.get("PreemptTime", "None") != "None":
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
        job = self._job
        seconds = time.monotonic() - self._started_at
        record = record_of_end(self._previous, cause, status, self._node, seconds)
        # The components of a heterogeneous job need different nodes, so an exclusion could leave
        # one of them without any.
        if status.spec and status.mode == "restart" and "HetJobId" not in job.fields:
            record = with_bad_nodes(record, status, expand(job.hosts), job.size, time.time())
        is_open = not self._records.read() and job.is_running()
        is_recorded = is_open and self._records.claim(record)
        if not is_recorded and (decided := self._records.read()):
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
            excluded = ",".join(job.exclusions(record.bad_nodes, self._previous.bad_nodes))
            without = f" without {excluded}" if excluded else ""
            output.warn(f"requeueing Slurm job {job.id}{without} (cause: {cause})")
            if job.requeue():
                if record.bad_nodes or self._previous.bad_nodes:
                    job.exclude(excluded)
                return code
            refusal = "scontrol has failed"

        output.warn(f"Slurm job {job.id} is not requeued (cause: {cause}), because {refusal}")
        # Slurm takes longer than the join timeout to notice the first node's death, so the loss of
        # the broker counts as evidence of that death.
        if self._is_orphaned(has_lost_broker=cause == "lost node" and not status.finished):
            job.cancel()
        return code

    def _is_orphaned(self, *, has_lost_broker: bool = False) -> bool:
        """Return whether the batch script has died, while `--no-kill` keeps the job running."""
        if self.is_first or not self._spans_job or not self._is_batch:
            return False
        return self._job.is_running() and (has_lost_broker or self._job.has_lost_first_node)

    def _wait_for_peers(self, status: Status) -> bool:
        """Wait while other nodes save, or train because only this node has lost its connection.

        Return False if this node cannot observe them, because it does not share their storage.
        """
        while time.monotonic() < self._records.deadline and not self._records.read():
            # A storage outage does not show that the other nodes have stopped, so keep waiting.
            with contextlib.suppress(ReknitError, OSError):
                announced = self._records.read_announcement()
                if not announced:
                    # If this node has seen no run either, the first node has died before the run
                    # started. Otherwise, this node does not share the first node's storage.
                    return self.is_first or not status.spec
                checkpoint_dir, job = announced
                if not self._records.access(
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
            self._records.announce(checkpoint_dir, job)

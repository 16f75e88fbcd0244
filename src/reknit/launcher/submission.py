"""Requests a new run from the membership service, or joins the job's current run.

If several nodes request a run at the same time, the service opens one of them, and all nodes join
it. `join_policy` has the rules, and this module supplies the facts from pings and the storage.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import time
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace

from reknit._utils import log
from reknit._utils.errors import (
    CheckpointError,
    ControlPlaneUnreachable,
    LogReplaced,
    StoreUnreachable,
    UsageError,
)
from reknit._utils.kept_output import KeptOutput
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.carried_records import has_lease_results
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.input_records import InputRecords
from reknit.checkpoint.lineage import RunSelection, candidates, readable_manifests
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.storage import call_with_retries, call_within, in_thread
from reknit.deploy.control_plane import Notify
from reknit.deploy.service_health import (
    ACTIVE_RUN,
    SCRIPT_REQUEST,
    check_service_versions,
    count_leaving_nodes,
    responding_nodes,
    run_service,
)
from reknit.events import (
    JobFinished,
    JobScaled,
    JobSubmitted,
    MilestoneReached,
    RunRequested,
    WorkerRegistered,
    subscriptions,
)
from reknit.job.leases.progress import progress_of, summary_lines
from reknit.job.leases.state import LEASE_AREAS, Leases
from reknit.job.leases.stored import first_lease_term
from reknit.job.run.history import format_flags, has_same_options
from reknit.job.run.inputs import RESUME_HINT, Changes, Inputs, decide
from reknit.job.run.join_policy import (
    ExitDecision,
    JoinDecision,
    JoiningNode,
    StartDecision,
    decide_join,
    is_log_outdated,
    is_requeue_of,
    previous_run,
)
from reknit.job.run.lifecycle import RunState, apply_event
from reknit.job.run.terms import RunRecord
from reknit.job.status.text import format_worker_counts

from .repeated_command import (
    compare_files,
    read_inputs,
    read_latest_record,
    refuse_if_changed,
    skip_if_completed,
)
from .run_spec import LaunchSpec, check_torch_connections
from .starting_point import (
    FRESH_START_HINT,
    check_previous_directory,
    choose_starting_point,
    describe_edits,
    describe_size,
    inherit_retention,
)
from .storage_checks import probe_lasting_fault, wait_for_checkpoint_dir
from .term_lease import wait_for_next_term

_RETRY_INTERVAL = 0.2
_RECONSIDER_INTERVAL = 2.0  # Seconds after which a waiting launcher decides again.
_LIVENESS_TIMEOUT = 3.0  # Seconds that a run's launchers have to reply before it is replaced.
_NOTICE_DELAY = 3.0
_REPLAY_TIMEOUT = 600.0  # A lease can have millions of shards.
_JOIN_HINT = (
    "mount the job's directory at that path on this node, or stop the job, and start it with a "
    "--checkpoint-dir that all nodes share or with --no-checkpoints; if the directory was deleted, "
    "add --resume never"
)

_T = TypeVar("_T")


class JoinedRun(NamedTuple):
    """The run to which this node belongs."""

    spec: JobSubmitted
    node: str
    event_log: str  # The ID of the event log that has opened the run.
    finished: JobFinished | None = None  # Set if the run finished before this node could join.
    checkpoint_fault: str = ""  # Why this node cannot save, which makes `State` an error on it.


@dataclasses.dataclass
class Submission:
    """Enters one launcher into a run. A decision is valid until a run opens or the log is lost."""

    bus: Bus
    launch: LaunchSpec
    notify: Notify
    name_lock: contextlib.ExitStack  # Receives the lock on this node's name.
    broker: str  # The result of `broker_key`.
    hosts_broker: bool
    displaced_run: str = ""  # See `JoiningNode`.

    def __post_init__(self) -> None:
        self._run = RunState()
        self._outdated = asyncio.Event()
        self._slow_work: dict[object, asyncio.Task[Any]] = {}
        self._starting_point_notice = ""
        self._resumed_inputs: Inputs | None = None
        self.kept_output: KeptOutput | None = None  # Set if this node resumes a Trainer.
        self._name_notice_at: float | None = time.monotonic() + _NOTICE_DELAY

    async def enter(self) -> JoinedRun:
        """Decide and act repeatedly, until this node belongs to a run."""
        bus, launch = self.bus, self.launch
        bus.add_new_log_callback(self._on_new_log)
        areas = subscriptions.for_submission()
        subscription = await bus.follow(self._on_event, job=launch.job, areas=areas, abridged=True)
        try:
            while True:
                self.name_lock.close()  # The previous attempt may have reserved a name.
                await subscription.caught_up.wait()
                self._outdated.clear()
                run, event_log = self._run, bus.event_log_id
                decision = await self._decide(run)
                if not self.hosts_broker:
                    await check_service_versions(bus)
                if self._outdated.is_set():
                    continue
                match decision:
                    case StartDecision():
                        if await self._lock_name(launch.node):
                            await self._request(run, decision)
                    case JoinDecision():
                        # A ring may only look interrupted, because it can train without a broker.
                        if decision.interrupted and not await self._poll(self._next_term):
                            continue
                        if await self._lock_name(decision.node):
                            fault = await self._join(run, decision)
                            return JoinedRun(decision.spec, decision.node, event_log, None, fault)
                    case ExitDecision():
                        assert run.spec
                        await self._check_completed(run.spec, decision.end)
                        return JoinedRun(run.spec, launch.node, event_log, decision.end)
        finally:
            bus.remove_new_log_callback(self._on_new_log)
            self._invalidate()
            await subscription.stop()

    def _on_event(self, received: Received) -> None:
        self._run = apply_event(self._run, received.event, received.seq)
        if isinstance(received.event, JobSubmitted):
            self._invalidate()

    def _on_new_log(self) -> None:
        self._run = RunState()
        self._invalidate()

    def _invalidate(self) -> None:
        self._outdated.set()
        for task in self._slow_work.values():
            task.cancel()
        self._slow_work.clear()

    async def _poll(self, work: Callable[..., Coroutine[Any, Any, _T]], *args: object) -> _T | None:
        """Wait briefly for work that spans several attempts, and return None if it is not done.

        The next attempt can thus join another node's run, even while this node's storage hangs.
        """
        if work not in self._slow_work:
            self._slow_work[work] = asyncio.create_task(work(*args))
        task: asyncio.Task[_T] = self._slow_work[work]
        await asyncio.wait({task}, timeout=_RECONSIDER_INTERVAL)
        return task.result() if work in self._slow_work and task.done() else None

    async def _decide(self, run: RunState) -> StartDecision | JoinDecision | ExitDecision:
        bus, launch, job, spec = self.bus, self.launch, self.launch.job, self.launch.spec
        if run.spec and run.run == spec.run:  # The service has opened the requested run.
            return JoinDecision(run.spec, launch.node, interrupted=False)

        has_launcher = True
        alive: set[str] = set()
        if run.open:
            has_launcher = run.can_be_rejoined or await has_live_launcher(
                bus, job, launch.node, run
            )
        if run.open or run.awaited_node:
            alive = await responding_nodes(bus, job, run.nodes)
        leaving_nodes = await count_leaving_nodes(bus, job, alive)
        # After a requeue with a new secret or version, the names belong to peers that also replace
        # the run.
        if not run.spec or run.spec.secret_check in ("", spec.secret_check):
            alive |= launch.directory.claimed()
        role = launch.rendezvous
        is_at_endpoint = bool(role and role.rendezvous and role.may_host)
        node = JoiningNode(
            spec,
            launch.node,
            is_name_explicit=bool(launch.settings.node.node),
            identity=launch.rejoined_run or launch.identity,
            rendezvous=bool(role and role.rendezvous),
            hosts_broker=self.hosts_broker or is_at_endpoint,
            displaced_run=self.displaced_run,
            leaving_nodes=leaving_nodes,
        )
        decision: StartDecision | JoinDecision | ExitDecision
        if run.open and run.participants and not alive and await self._is_obsolete(run):
            decision = StartDecision(spec, run.seq, canceled_run=run.run)
        else:
            decision = decide_join(job, run, node, alive, has_launcher=has_launcher)

        if isinstance(decision, StartDecision) and decision.canceled_run and has_launcher:
            # A busy launcher may have missed the first ping. The leases do not protect its run if
            # this node uses a different checkpoint directory.
            alive = await responding_nodes(bus, job, run.nodes, timeout=_LIVENESS_TIMEOUT)
            if alive:
                return decide_join(job, run, node, alive, has_launcher=True)
        return decision

    async def _is_obsolete(self, run: RunState) -> bool:
        """Return whether the storage records a completed run, or a later one than the event log."""
        if not run.spec or run.spec.checkpoint_dir != self.launch.spec.checkpoint_dir:
            return False
        record = await in_thread(read_latest_record, self.launch)
        return record is not None and (record.has_succeeded or is_log_outdated(run, record))

    async def _lock_name(self, node: str) -> bool:
        """Lock a node name. If another launcher on this machine has it, pause and return False."""
        if self.name_lock.enter_context(self.launch.directory.lock_node_name(node)):
            return True
        await asyncio.sleep(_RETRY_INTERVAL)
        if self._name_notice_at and time.monotonic() > self._name_notice_at:
            self._name_notice_at = None
            self.notify(f"waiting for the previous launcher of node {node} to exit")
        return False

    async def _next_term(self, *, is_optional: bool = False) -> int | None:
        return await wait_for_next_term(
            self.launch.spec, self.launch.job, self.broker, self.notify, is_optional=is_optional
        )

    async def _request(self, run: RunState, decision: StartDecision) -> None:
        if prepared := await self._poll(self._prepare, run, decision):
            spec, self._starting_point_notice = prepared
            request = RunRequested(spec=spec, after=decision.expect_last)
            with contextlib.suppress(LogReplaced, TimeoutError):
                await self.bus.publish(self.launch.job, request)
                await asyncio.wait_for(self._outdated.wait(), _RECONSIDER_INTERVAL)

    async def _prepare(self, run: RunState, decision: StartDecision) -> tuple[JobSubmitted, str]:
        """Return the run to request, and a notice about its starting point."""
        launch, job = self.launch, self.launch.job
        await in_thread(wait_for_checkpoint_dir, launch.spec.checkpoint_dir, job)
        needs_term = launch.auto_resume or launch.spec.resume or decision.canceled_run
        term = await self._next_term(is_optional=not needs_term)
        await in_thread(skip_if_completed, launch)

        # The previous run may commit checkpoints during that wait, so they are read only now.
        last = previous_run(run, await in_thread(read_latest_record, launch))
        # `--resume never` applies only to a command's first start, and not after a requeue.
        is_requeued = decision.is_fresh_already_applied or is_requeue_of(last, decision.spec)
        automatic = launch.auto_resume and (is_requeued or not decision.spec.fresh)
        may_resume_leases = decision.spec.mode == "ring" and decision.spec.explicit_resume
        files = Changes()
        if last and (decision.spec.resume or (automatic and not last.completed)):
            self._resumed_inputs = await in_thread(
                read_inputs, decision.spec.checkpoint_dir, job, *last.runs
            )
            files = await in_thread(compare_files, launch.script, launch.job, self._resumed_inputs)
        spec, notice = await in_thread(
            choose_starting_point,
            decision.spec,
            job,
            last,
            automatic=automatic,
            has_leases=may_resume_leases and await self._has_leases(last),
            files=files,
        )
        if spec.resume_run:
            spec, inherited = await in_thread(inherit_retention, spec, job, last, launch.settings)
            notice += inherited
        logged = previous_run(run, None)
        if run.spec and logged and not logged.completed:
            moved = await in_thread(
                check_previous_directory, spec, job, run.spec, automatic=automatic
            )
            notice = moved or notice

        def mark() -> None:
            RunRecords.of(spec, job).mark(spec.run, has_term=term is not None)

        with contextlib.suppress(OSError):  # The renewal of the lease retries, and reports it.
            await in_thread(call_with_retries, mark, spec.checkpoint_dir)
        spec = replace(spec, term=term)
        return replace(spec, first_lease_term=first_lease_term(spec, last)), notice

    async def _has_leases(self, last: RunRecord | None) -> bool:
        spec, job = self.launch.spec, self.launch.job
        if spec.fails_over and await in_thread(has_lease_results, spec.checkpoint_dir, job, last):
            return True
        return bool((await self._read_leases()).leases)

    async def _read_leases(self) -> Leases:
        leases = Leases()
        await self.bus.read(
            lambda received: leases.apply(received.event),
            job=self.launch.job,
            areas=LEASE_AREAS,
            timeout=_REPLAY_TIMEOUT,
        )
        return leases

    async def _join(self, run: RunState, decision: JoinDecision) -> str:
        """Check that this node can join the run, and print what that means for its command.

        Return why this node cannot save checkpoints, or an empty string if it can.
        """
        launch, job, spec, notify = self.launch, self.launch.job, decision.spec, self.notify
        if spec.run == launch.spec.run:
            notify(f"job {job}: {describe_size(spec)}")
            if self._starting_point_notice:
                notify(self._starting_point_notice, warning=True)
            if spec.resume:
                await self._keep_output(spec, self._resumed_inputs)
            return ""

        files = await self._check_files(decision)
        if launch.secured:
            check_torch_connections(launch.settings.node, spec)
        fault = await in_thread(joining_checkpoint_fault, spec, job)
        if fault and await self._holds_state(spec):  # This node's workers would disrupt the others.
            raise UsageError(fault, hint=_JOIN_HINT)
        if decision.interrupted:
            notice = await self._describe_rejoin(spec, describe_edits(files))
            if workers := decision.scale:
                await self.bus.publish(job, JobScaled(workers=workers))
                notice += f"; using {format_worker_counts(workers)}, as this command requests"
            elif requested := run.requested_workers:
                notice += f"; using {format_worker_counts(requested)}, as set by `reknit scale`"
            notify(notice, warning=True)
        else:
            notify(f"node {decision.node} is joining job {job}")
        request = launch.spec.history_request
        if request and not has_same_options(request, spec.history_request):
            flags = format_flags(request)
            notify(
                f"ignoring {flags}, because the job is already running; use `reknit restart --job "
                f"{job} {flags}`",
                warning=True,
            )
        return fault

    async def _check_files(self, decision: JoinDecision) -> Changes:
        """Return this node's edits to the files of the open run, or raise `UsageError` for them."""
        launch, job, spec = self.launch, self.launch.job, decision.spec
        role = launch.rendezvous
        is_like_torchrun = spec.mode == "restart" and role and role.rendezvous
        if is_like_torchrun or not launch.auto_resume or launch.rejoined_run:
            return Changes()
        # Until its first step, a run that has accepted edits has no record of its own.
        runs = (spec.run, spec.resume_run) if decision.interrupted else (spec.run,)
        recorded = await self._read_inputs(spec, *runs)
        files = await in_thread(compare_files, launch.script, launch.job, recorded)
        if decision.interrupted:
            if decide("unfinished", files) == "refuse":
                problem = f"job {job!r} has an interrupted run with {files}"
                raise UsageError(problem, hint=RESUME_HINT)
            await self._keep_output(spec, recorded)
            return files

        if not recorded and spec.script_digest and await self._has_other_script():
            files = Changes(code=[launch.script.typed])
        if decide("running", files) == "refuse":
            restart = f"`reknit restart --job {job}` loads edited code, and "
            raise UsageError(
                f"job {job!r} is already running with {files}",
                hint=f"give this node the same files; {restart if spec.mode == 'restart' else ''}"
                f"`reknit stop --job {job}` lets all nodes start again with the new ones",
            )
        return files

    async def _read_inputs(self, spec: JobSubmitted, *runs: str) -> Inputs | None:
        """Return the record of a run, but do not wait for the end of a storage outage."""
        directory = spec.checkpoint_dir
        try:
            records = InputRecords(directory, self.launch.job)
            return await in_thread(call_within, lambda: records.read(*runs), directory)
        except (StoreUnreachable, CheckpointError, OSError):
            return None

    async def _has_other_script(self) -> bool:
        """Compare the script with the file on a running node, which a restart may have loaded."""
        launch, job = self.launch, self.launch.job
        digest = b""
        with contextlib.suppress(ControlPlaneUnreachable):
            digest = await self.bus.request(run_service(job), ACTIVE_RUN, SCRIPT_REQUEST)
        return digest.decode() not in ("", await in_thread(launch.script.digest))

    async def _check_completed(self, spec: JobSubmitted, end: JobFinished) -> None:
        """Raise `UsageError` if a node that would exit without training has edited files."""
        launch = self.launch
        # A requeued batch script must pass its completed commands, even after an edit.
        is_requeued = launch.identity and not launch.settings.job.run_id
        if end.outcome == "completed" and not is_requeued and not launch.rejoined_run:
            recorded = await self._read_inputs(spec, spec.run)
            files = await in_thread(compare_files, launch.script, launch.job, recorded)
            refuse_if_changed(launch.job, RunRecord.of(spec), files)

    async def _keep_output(self, spec: JobSubmitted, resumed: Inputs | None) -> None:
        if resumed and resumed.output_dir:
            self.kept_output = KeptOutput(resumed.output_dir, spec.first_run or spec.run)
            if warning := await in_thread(self.kept_output.keep):
                self.notify(warning, warning=True)

    async def _holds_state(self, spec: JobSubmitted) -> bool:
        """Return whether the run's script has already given its state to reknit."""
        reports: list[Received] = []
        kinds = ("job.milestone", "worker.registered")
        await self.bus.read(reports.append, job=self.launch.job, areas=kinds, abridged=True)
        events = (received.event for received in reports)
        return spec.resume or any(
            isinstance(event, MilestoneReached | WorkerRegistered) and event.run == spec.run
            for event in events
        )

    async def _describe_rejoin(self, spec: JobSubmitted, edits: str) -> str:
        job, directory = self.launch.job, spec.checkpoint_dir
        message = f"job {job} was interrupted; resuming run {spec.run}{edits}{',' if edits else ''}"
        try:
            listed = await in_thread(list_within, directory, job) if directory else []
        except StoreUnreachable:
            return message  # The worker that restores the checkpoint reports the error.
        usable = readable_manifests(candidates(listed, RunSelection.of(spec)))
        if usable and usable[0].step:
            return f"{message} from step {usable[0].step}; {FRESH_START_HINT}"
        if shards := summary_lines(progress_of(await self._read_leases())):
            return f"{message} ({'; '.join(shards)})"
        return f"{message} from step 0, because it has no checkpoint"


async def has_live_launcher(bus: Bus, job: str, node: str, run: RunState) -> bool:
    """Return whether any launcher takes part in the run, even if its node has not joined yet.

    A launcher cannot reply just after it has submitted the run, or while it reconnects. The request
    is therefore repeated, unless the event log shows that all other nodes have left.
    """
    have_peers_left = run.participants and set(run.nodes) <= {node}
    deadline = time.monotonic() + _LIVENESS_TIMEOUT
    # This error means that a launcher is subscribed, but did not reply in time.
    with contextlib.suppress(ControlPlaneUnreachable):
        # Another node may replace the run in the meantime, so launchers of other runs do not count.
        while await bus.request_once(run_service(job), ACTIVE_RUN) != run.run.encode():
            if have_peers_left or time.monotonic() >= deadline:
                return False
            await asyncio.sleep(_RETRY_INTERVAL)
    return True


def joining_checkpoint_fault(spec: JobSubmitted, job: str) -> str:
    """Return why a joining node cannot write its share of the checkpoints, or an empty string."""
    directory = spec.checkpoint_dir
    if not directory or not spec.checkpoints:
        return ""

    def is_shared() -> bool:
        records = RunRecords.of(spec, job)
        records.refresh_marks()
        return records.is_marked(spec.run, has_term=spec.term is not None)

    try:
        if fault := probe_lasting_fault(directory, job):
            return (
                f"this node cannot write to {directory}, the checkpoint directory of job {job}: "
                f"{fault}"
            )
        has_peers = max(spec.max_nodes, spec.allocated_nodes) > 1
        if has_peers and not call_within(is_shared, directory):
            return (
                f"this node does not share the checkpoint directory {directory} with the node "
                "that submitted the job, so no checkpoint could be saved"
            )
    except (StoreUnreachable, OSError) as error:
        log.get("launcher").warning(
            "the checkpoint directory is unavailable; joining without checking it", error=str(error)
        )
    return ""

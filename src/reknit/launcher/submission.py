"""Requests a new run of a job from the membership service, or joins the current run.

If several nodes request a run at the same time, the service opens one of them, and the other nodes
join it.

Only one run at a time may write a job's checkpoints, and that period is its *term*. Its launchers
keep the term alive by renewing *lease* files, so a new run must wait for those to expire. See
`term_lease`.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import enum
import time
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

import msgspec

from reknit._utils import log
from reknit._utils.errors import (
    CheckpointError,
    ControlPlaneUnreachable,
    LogReplaced,
    StoreUnreachable,
    UsageError,
)
from reknit._utils.output import Screen
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.deadline import call_with_retries, call_within, in_thread, list_within
from reknit.checkpoint.latest import RunSelection, candidates
from reknit.checkpoint.run_record import RunRecords
from reknit.config.home import JobDirectory
from reknit.deploy.job_reader import ACTIVE_RUN, responding_nodes, run_service
from reknit.events import JobFinished, JobScaled, JobSubmitted, RunRequested, subscriptions
from reknit.job.run import history, join_policy, lifecycle, resume
from reknit.job.run.join_policy import ExitDecision, JoinDecision, JoiningNode, StartDecision
from reknit.job.run.resume import RunRecord
from reknit.job.status.worker_counts import format_worker_counts

from .preflight import probe_lasting_fault, wait_for_checkpoint_dir
from .run_spec import LaunchSpec, check_torch_connections
from .starting_point import FRESH_START_HINT, choose_starting_point, describe_size, with_weights
from .term_lease import wait_for_next_term

_RETRY_INTERVAL = 0.2
# Seconds that an unfinished run's launchers have to reply before the run is replaced.
_LIVENESS_TIMEOUT = 3.0
# Seconds after which a launcher that waits for a new run checks the old one again.
_RECONSIDER_INTERVAL = 2.0
# Seconds of waiting for another launcher after which a notice is printed.
_NOTICE_DELAY = 3.0

_log = log.get("launcher")
_T = TypeVar("_T")


class _Retry(enum.Enum):
    """Why an attempt to enter a run must be repeated."""

    OUTDATED = enum.auto()  # A run has opened, or the event log was replaced, during the decision.
    LEASES_ALIVE = enum.auto()  # The interrupted run may still be training.
    NAME_IN_USE = enum.auto()  # Another local launcher holds this node's name.
    REQUESTING = enum.auto()  # A new run is being prepared, or has been requested.


class _SlowTask(Generic[_T]):
    """A task that spans several attempts, and keeps its result until it is reset."""

    def __init__(self) -> None:
        self._task: asyncio.Task[_T] | None = None

    async def poll(self, start: Callable[[], Coroutine[Any, Any, _T]]) -> _T | None:
        """Start the task if necessary, and wait briefly for its result.

        Returns None if the task is still running, or was reset during the wait.
        """
        if self._task is None:
            self._task = asyncio.create_task(start())
        task = self._task
        await asyncio.wait({task}, timeout=_RECONSIDER_INTERVAL)
        if self._task is not task or not task.done():
            return None
        return task.result()

    def reset(self) -> None:
        """Cancel the task, and discard its result."""
        if self._task is not None:
            self._task.cancel()
        self._task = None


@dataclasses.dataclass(frozen=True, slots=True)
class JoinedRun:
    """The run that this launcher belongs to, and its node name.

    Attributes:
        spec: The event that opened the run, which another node may have requested.
        node: This node's name in the run.
        event_log: The ID of the event log that has opened the run.
        finished: The run's final event, if it finished before this node could join.
    """

    spec: JobSubmitted
    node: str
    event_log: str
    finished: JobFinished | None = None


class Submission:
    """Enters one launcher into a run, which it either requests or joins.

    `enter` follows the job's events, and repeatedly decides whether to start a run, join the
    current one, or exit. Starting only publishes a request. A later attempt then finds the run that
    the membership service has opened, and joins it, whichever node requested it.

    Work that depends on the checkpoint storage can be slow, so preparing a request and waiting for
    leases are tasks that span several attempts. Both are canceled when a run opens or the event
    log is replaced, because the decision that started them is then outdated.

    Args:
        bus: The connection to the job's broker.
        launch: This launcher's command.
        directory: The job's local state directory.
        node_name_lock: Receives the file lock that reserves this node's name, which outlives
            `enter`.
        screen: Prints notices.
        broker: The result of `term_lease.broker_key`.
        hosts_broker: Whether this launcher runs the broker.
    """

    def __init__(
        self,
        bus: Bus,
        launch: LaunchSpec,
        directory: JobDirectory,
        node_name_lock: contextlib.ExitStack,
        screen: Screen,
        *,
        broker: str,
        hosts_broker: bool,
    ) -> None:
        self._bus = bus
        self._launch = launch
        self._directory = directory
        self._node_name_lock = node_name_lock
        self._screen = screen
        self._broker = broker
        self._joining = JoiningNode(
            launch.spec,
            launch.node,
            bool(launch.node_settings.node),
            launch.identity,
            launch.rendezvous,
            hosts_broker,
        )
        self._run_state = lifecycle.RunState()
        # Set when a run is opened, or the event log is replaced.
        self._decision_outdated = asyncio.Event()
        self._preparation: _SlowTask[tuple[JobSubmitted, str]] = _SlowTask()
        self._lease_expiry: _SlowTask[int | None] = _SlowTask()
        # Describes the starting point of the requested run.
        self._starting_point_notice: str | None = None

    async def enter(self) -> JoinedRun:
        """Wait until this node belongs to a run."""
        self._bus.add_new_log_callback(self._on_new_log)
        subscription = await self._bus.follow(
            self._on_event,
            job=self._launch.job,
            areas=subscriptions.for_submission(),
            abridged=True,
        )
        started = time.monotonic()
        has_notified = False
        try:
            while True:
                self._node_name_lock.close()  # The previous attempt may have reserved a name.
                await subscription.caught_up.wait()
                self._decision_outdated.clear()
                entry = await self._try_to_enter()
                if isinstance(entry, JoinedRun):
                    return entry

                is_notice_due = time.monotonic() - started > _NOTICE_DELAY
                if entry is _Retry.NAME_IN_USE and is_notice_due and not has_notified:
                    self._screen.note(
                        f"waiting for the previous launcher of node {self._launch.node} to exit"
                    )
                    has_notified = True
        finally:
            self._bus.remove_new_log_callback(self._on_new_log)
            self._invalidate()
            await subscription.stop()

    def _on_event(self, received: Received) -> None:
        self._run_state = lifecycle.apply_event(self._run_state, received.event, received.seq)
        if isinstance(received.event, JobSubmitted):
            self._invalidate()

    def _on_new_log(self) -> None:
        self._run_state = lifecycle.RunState()
        self._invalidate()

    def _invalidate(self) -> None:
        """Mark the current decision as outdated, and cancel the tasks that depend on it."""
        self._decision_outdated.set()
        self._preparation.reset()
        self._lease_expiry.reset()

    async def _try_to_enter(self) -> JoinedRun | _Retry:
        """Make one decision and act on it. Return the run, or the reason for another attempt."""
        run_state = self._run_state
        event_log = self._bus.event_log_id
        decision = await self._decide(run_state)
        if self._decision_outdated.is_set():
            return _Retry.OUTDATED
        match decision:
            case StartDecision():
                return await self._try_to_start(run_state, decision)
            case JoinDecision():
                return await self._try_to_join(run_state, decision, event_log)
            case ExitDecision():
                assert run_state.spec is not None
                return JoinedRun(run_state.spec, self._launch.node, event_log, decision.end)

    async def _try_to_start(self, run_state: lifecycle.RunState, decision: StartDecision) -> _Retry:
        if not await self._lock_name_or_back_off(self._launch.node):
            return _Retry.NAME_IN_USE
        await self._request(run_state, decision)
        return _Retry.REQUESTING

    async def _try_to_join(
        self, run_state: lifecycle.RunState, decision: JoinDecision, event_log: str
    ) -> JoinedRun | _Retry:
        if decision.interrupted and not await self._wait_for_lease_expiry():
            return _Retry.LEASES_ALIVE
        if not await self._lock_name_or_back_off(decision.node):
            return _Retry.NAME_IN_USE

        launch = self._launch
        if decision.spec.run == launch.spec.run:
            self._screen.note(f"job {launch.job}: {describe_size(decision.spec)}")
            if self._starting_point_notice:
                self._screen.note(self._starting_point_notice, "yellow")
        else:
            await self._join_existing_run(run_state, decision)
        return JoinedRun(decision.spec, decision.node, event_log)

    async def _lock_name_or_back_off(self, node: str) -> bool:
        """Lock a node name on this machine. If it is taken, pause and return False."""
        if self._node_name_lock.enter_context(self._directory.lock_node_name(node)):
            return True
        # Another local launcher holds this node name for a run that is starting or stopping.
        await asyncio.sleep(_RETRY_INTERVAL)
        return False

    async def _decide(
        self, run_state: lifecycle.RunState
    ) -> StartDecision | JoinDecision | ExitDecision:
        """Find out which launchers of the current run are alive, and decide how to enter."""
        bus = self._bus
        launch = self._launch
        if run_state.spec is not None and run_state.run == launch.spec.run:
            # The membership service has opened the run that this launcher requested.
            return JoinDecision(run_state.spec, launch.node, interrupted=False)

        # In ring mode, an interrupted run can be rejoined even if all of its launchers have exited.
        # Only a run that cannot be rejoined is checked for abandonment.
        is_known_abandoned = False
        alive: set[str] = set()
        if run_state.open:
            if not run_state.can_be_rejoined:
                is_known_abandoned = not await has_live_launcher(
                    bus, launch.job, launch.node, run_state
                )
            alive = await responding_nodes(bus, launch.job, run_state.nodes)

        decision = await _decide_with_record(
            launch,
            run_state,
            self._joining,
            alive | self._directory.claimed(),
            has_launcher=not is_known_abandoned,
        )
        if isinstance(decision, StartDecision) and decision.canceled_run and not is_known_abandoned:
            # A busy launcher may have missed the first ping, so ping with a longer timeout before
            # replacing its run. The run's lease files are not a sufficient protection, because
            # this node may use a different checkpoint directory.
            alive = await responding_nodes(
                bus, launch.job, run_state.nodes, timeout=_LIVENESS_TIMEOUT
            )
            if alive:
                return await _decide_with_record(
                    launch, run_state, self._joining, alive, has_launcher=True
                )
        return decision

    async def _wait_for_lease_expiry(self) -> bool:
        """Wait briefly for the leases of an interrupted ring, and return whether they expired.

        The ring may only look interrupted, because it can train without the broker.
        """
        # Without `is_independent`, the task either returns a term or raises an error.
        term = await self._lease_expiry.poll(
            lambda: wait_for_next_term(
                self._launch, self._broker, self._screen.note, is_independent=False
            )
        )
        return term is not None

    async def _join_existing_run(
        self, run_state: lifecycle.RunState, decision: JoinDecision
    ) -> None:
        """Check that this node can join another command's run, and print the notices for it.

        When it resumes an interrupted run, also request the size that `decision` specifies.
        """
        launch = self._launch
        if launch.secured:
            check_torch_connections(launch.node_settings, decision.spec)
        warning = await in_thread(check_shared_checkpoint_dir, decision.spec, launch.job)
        if decision.interrupted:
            notice = await in_thread(resume_message, decision.spec, launch.job)
            if decision.scale:
                await self._bus.publish(launch.job, JobScaled(workers=decision.scale))
                workers = format_worker_counts(decision.scale)
                notice += f"; using {workers}, as this command requests"
            elif run_state.requested_workers:
                workers = format_worker_counts(run_state.requested_workers)
                notice += f"; using {workers}, as set by `reknit scale`"
            self._screen.note(notice, "yellow")
        else:
            self._screen.note(f"node {decision.node} is joining job {launch.job}")

        request = launch.spec.history_request
        active_request = decision.spec.history_request
        if request is not None and not history.has_same_options(request, active_request):
            flags = history.format_flags(request)
            command = f"reknit restart --job {launch.job} {flags}"
            self._screen.note(
                f"ignoring {flags}, because the job is already running; use `{command}`", "yellow"
            )
        if warning:
            self._screen.note(warning, "yellow")

    async def _request(self, run_state: lifecycle.RunState, decision: StartDecision) -> None:
        """Request a new run, and wait briefly for it.

        If the preparation is not done, return without a request. The next attempt can then join
        another node's run, even while this node's storage hangs.
        """
        prepared = await self._preparation.poll(lambda: self._prepare(run_state, decision))
        if prepared is None:
            return
        spec, self._starting_point_notice = prepared
        with contextlib.suppress(LogReplaced, TimeoutError):
            await self._bus.publish(
                self._launch.job, RunRequested(spec=spec, after=decision.expect_last)
            )
            await asyncio.wait_for(self._decision_outdated.wait(), _RECONSIDER_INTERVAL)

    async def _prepare(
        self, run_state: lifecycle.RunState, decision: StartDecision
    ) -> tuple[JobSubmitted, str]:
        """Wait for the next term, and return the run to request and its starting point's notice.

        The run is also marked in the checkpoint directory, so that joining nodes can check that
        they share that directory.
        """
        launch = self._launch
        await in_thread(wait_for_checkpoint_dir, launch.spec.checkpoint_dir, launch.job)
        # If another run holds the term, a run that neither resumes nor replaces any run starts
        # without a term, instead of being refused.
        is_independent = not (launch.auto_resume or launch.spec.resume or decision.canceled_run)
        term = await wait_for_next_term(
            launch, self._broker, self._screen.note, is_independent=is_independent
        )
        spec, notice = await in_thread(_build_submission, launch, run_state, decision)

        def mark() -> None:
            RunRecords.of(spec, launch.job).mark(spec.run, has_term=term is not None)

        with contextlib.suppress(OSError):  # `TermLease` tries again, and reports the cause.
            await in_thread(call_with_retries, mark, spec.checkpoint_dir)
        return msgspec.structs.replace(spec, term=term), notice


async def _decide_with_record(
    launch: LaunchSpec,
    run_state: lifecycle.RunState,
    joining: JoiningNode,
    alive: set[str],
    *,
    has_launcher: bool,
) -> StartDecision | JoinDecision | ExitDecision:
    """Decide whether this node starts a run, joins the current one, or has arrived too late.

    An interrupted run is replaced with a new one if another machine has since started a later run
    of the job.
    """
    same_directory = (
        run_state.spec is not None and run_state.spec.checkpoint_dir == launch.spec.checkpoint_dir
    )
    interrupted = run_state.open and bool(run_state.participants) and not alive
    if interrupted and same_directory and await _is_obsolete(launch, run_state):
        return StartDecision(launch.spec, run_state.seq, canceled_run=run_state.run)
    return join_policy.decide_join(launch.job, run_state, joining, alive, has_launcher=has_launcher)


async def _is_obsolete(launch: LaunchSpec, run_state: lifecycle.RunState) -> bool:
    """Return whether the storage records a completed run, or a later one than the event log."""
    record = await in_thread(_read_latest_record, launch)
    if record is None:
        return False
    return bool(record.completed or resume.is_outdated(run_state, record))


async def has_live_launcher(bus: Bus, job: str, node: str, run_state: lifecycle.RunState) -> bool:
    """Return whether any `reknit run` process is still taking part in the job's unfinished run.

    A launcher cannot reply just after it has submitted the run, or while it reconnects to a
    restarted broker. The request is therefore repeated for a few seconds, unless the event log
    shows that all other nodes have left. Another node may replace the run in the meantime, so
    launchers of other runs do not count.
    """
    have_peers_left = bool(run_state.participants) and set(run_state.nodes) <= {node}
    timeout = 0.0 if have_peers_left else _LIVENESS_TIMEOUT
    deadline = time.monotonic() + timeout
    while not await _has_active_run(bus, job, run_state.run):
        if time.monotonic() >= deadline:
            return False
        await asyncio.sleep(_RETRY_INTERVAL)
    return True


async def _has_active_run(bus: Bus, job: str, run: str) -> bool:
    """Return True if a launcher reports that `run` is active, regardless of the event log."""
    try:
        reply = await bus.request_once(run_service(job), ACTIVE_RUN)
    except ControlPlaneUnreachable:
        return True  # A launcher is subscribed, but did not reply in time.
    return reply == run.encode()


def resume_message(spec: JobSubmitted, job: str) -> str:
    """Return a message that names the step from which an interrupted run resumes."""
    message = f"job {job} was interrupted; resuming run {spec.run}"
    try:
        listed = list_within(spec.checkpoint_dir, job) if spec.checkpoint_dir else []
    except StoreUnreachable:
        return message  # The worker that restores the checkpoint reports the error.

    usable = candidates(listed, RunSelection.of(spec))
    steps = [checkpoint.manifest.step for checkpoint in usable if checkpoint.manifest is not None]
    if steps and steps[0] > 0:
        return f"{message} from step {steps[0]}; {FRESH_START_HINT}"
    return f"{message} from step 0, because it has no checkpoint"


def check_shared_checkpoint_dir(spec: JobSubmitted, job: str) -> str | None:
    """Return a warning if a joining node cannot write the run's checkpoints.

    Raises:
        UsageError: If the directory is not writable and the run saves checkpoints regularly.
    """
    directory = spec.checkpoint_dir
    if not directory:
        return None
    try:
        fault = probe_lasting_fault(directory, job)
        if fault is None:
            has_term = spec.term is not None
            is_shared = call_within(
                lambda: RunRecords.of(spec, job).is_marked(spec.run, has_term=has_term), directory
            )
            if is_shared:
                return None
            return (
                f"this node does not share the checkpoint directory {directory} with the node "
                "that submitted the job, so reknit.State cannot save checkpoints; set "
                "--checkpoint-dir to a directory that all nodes mount, or to an object store"
            )
    except (StoreUnreachable, OSError) as error:
        _log.warning(
            "the checkpoint directory is unavailable; joining without checking it", error=str(error)
        )
        return None

    message = (
        f"this node cannot write to {directory}, the checkpoint directory of job {job}: "
        f"{fault.problem}"
    )
    if spec.checkpoint_every_steps or spec.checkpoint_every_seconds or spec.keep_best:
        raise UsageError(message, hint="mount the same directory at that path on all nodes")
    return f"{message}; a graceful stop will not save a final checkpoint"


def _build_submission(
    launch: LaunchSpec, run_state: lifecycle.RunState, decision: StartDecision
) -> tuple[JobSubmitted, str]:
    """Return the `JobSubmitted` event for a new run, and a message about its starting point."""
    previous = resume.previous_run(run_state, _read_latest_record(launch))
    may_resume = decision.is_fresh_already_applied or not decision.spec.fresh
    automatic = launch.auto_resume and may_resume
    spec, notice = choose_starting_point(decision.spec, launch.job, previous, automatic=automatic)
    return with_weights(spec), notice


def _read_latest_record(launch: LaunchSpec) -> RunRecord | None:
    """Read the record of the job's latest run from the checkpoint directory, if there is one.

    A damaged file raises an error only if it is needed to decide whether to resume.
    """
    try:
        return call_with_retries(
            lambda: RunRecords.of(launch.spec, launch.job).latest(), launch.spec.checkpoint_dir
        )
    except CheckpointError:
        has_explicit_start = launch.spec.fresh or launch.spec.resume
        if launch.auto_resume and not has_explicit_start:
            raise
        return None

"""Requests a new run of a job from the membership service, or joins the current run.

If several nodes request a run at the same time, the service opens one of them, and the other nodes
join it. A run is *interrupted* if it has not finished but has no nodes left. Joining resumes it.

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

from reknit._utils import log
from reknit._utils.errors import LogReplaced, StoreUnreachable, UsageError
from reknit._utils.output import Screen
from reknit.bus.bus import Bus, Received
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.lineage import RunSelection, candidates
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.storage import call_within, in_thread
from reknit.config.home import JobDirectory
from reknit.events import JobFinished, JobScaled, JobSubmitted, RunRequested, subscriptions
from reknit.job.run import history, lifecycle
from reknit.job.run.join_policy import ExitDecision, JoinDecision, StartDecision
from reknit.job.status.text import format_worker_counts

from .entry_decision import EntryDecider
from .run_preparation import PreparedRun, prepare_run
from .run_spec import LaunchSpec, check_torch_connections
from .starting_point import FRESH_START_HINT, describe_size
from .storage_checks import probe_lasting_fault
from .term_lease import wait_for_next_term

_RETRY_INTERVAL = 0.2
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
        broker: A hash of the broker's location, which is equal for all launchers that use it.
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
        self._decider = EntryDecider(bus, launch, directory, hosts_broker=hosts_broker)
        self._run_state = lifecycle.RunState()
        # Set when a run is opened, or the event log is replaced.
        self._decision_outdated = asyncio.Event()
        self._preparation: _SlowTask[PreparedRun] = _SlowTask()
        self._lease_expiry: _SlowTask[int | None] = _SlowTask()
        # Describes the starting point of the requested run. It outlives `_preparation`, which is
        # reset when that run opens.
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
        """Make one decision and act on it. Return the run, or the reason for another attempt.

        The caller may retry immediately, because each reason except `OUTDATED` follows a wait.
        """
        run_state = self._run_state
        event_log = self._bus.event_log_id
        decision = await self._decider.decide(run_state)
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

    async def _wait_for_lease_expiry(self) -> bool:
        """Wait briefly for the leases of an interrupted ring, and return whether they expired.

        The ring may only look interrupted, because it can train without the broker.
        """
        # Only an independent command, which resumes nothing, may run without a term. This task thus
        # returns a term or raises an error, and None means that it has not finished.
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
        prepared = await self._preparation.poll(
            lambda: prepare_run(
                self._launch, run_state, decision, broker=self._broker, notify=self._screen.note
            )
        )
        if prepared is None:
            return
        self._starting_point_notice = prepared.notice
        with contextlib.suppress(LogReplaced, TimeoutError):
            await self._bus.publish(
                self._launch.job, RunRequested(spec=prepared.spec, after=decision.expect_last)
            )
            await asyncio.wait_for(self._decision_outdated.wait(), _RECONSIDER_INTERVAL)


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
            return _unshared_directory_warning(spec, job, directory)
    except (StoreUnreachable, OSError) as error:
        _log.warning(
            "the checkpoint directory is unavailable; joining without checking it", error=str(error)
        )
        return None

    message = (
        f"this node cannot write to {directory}, the checkpoint directory of job {job}: "
        f"{fault.problem}"
    )
    if spec.checkpoint_every_steps or spec.checkpoint_every_seconds:
        raise UsageError(message, hint="mount the same directory at that path on all nodes")
    return f"{message}; a graceful stop will not save a final checkpoint"


def _unshared_directory_warning(spec: JobSubmitted, job: str, directory: str) -> str | None:
    """Return a warning if this node cannot see the record that the submitting node has written."""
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

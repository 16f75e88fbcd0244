"""Determines a run's outcome and the root cause of a failure, and verifies its sample ledger.

A broken all-reduce connection is never reported as the root cause, because it only results from a
neighbor's exit.
"""

from __future__ import annotations

import asyncio
import dataclasses
import functools
import signal
from typing import Literal, NamedTuple

from reknit._utils.errors import ReknitError
from reknit.bus.bus import Bus
from reknit.deploy.control_plane import Notify
from reknit.events import (
    AgentLeft,
    Event,
    JobFinished,
    JobSubmitted,
    Mode,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerRefused,
)
from reknit.job.ledger.exactly_once import Proof, prove
from reknit.job.ledger.history import LEDGER_AREAS, read_history
from reknit.job.run import lifecycle
from reknit.job.status.model import Status
from reknit.job.status.text import exit_line, failure_line

_LEDGER_TIMEOUT = 30.0


@dataclasses.dataclass(frozen=True, slots=True)
class WorkerFailure:
    """One failure of a worker.

    Attributes:
        worker: The worker's name.
        incarnation: Distinguishes the processes that have run under that name.
        description: One line that describes the exception or the exit status.
        reason_text: The text by which `JobFinished.reason` would quote this failure.
        node: The worker's node, which is known once its exit has been reported.
        traceback: The script's traceback or the last lines of stderr; may be empty.
        log: The path of the worker's log file on its node.
        step: The step in which the worker failed, if it is known.
    """

    worker: str
    incarnation: int
    description: str
    reason_text: str
    node: str | None = None
    traceback: str = ""
    log: str | None = None
    step: int | None = None

    @property
    def process(self) -> tuple[str, int]:
        """The worker's name and incarnation, which identify one process."""
        return self.worker, self.incarnation


def _known_step(step: int) -> int | None:
    """Convert the step of an event, in which a negative number means that it is unknown."""
    return step if step >= 0 else None


class Failures:
    """Collects the worker failures of a job's latest run from its events.

    Pass every event to `observe` in order. The start of a new run discards the earlier failures.

    Attributes:
        all: The failures in the order in which they were reported.
        finished: The event that ended the run, or None while the run is open.
        nan_parameter: A trained parameter that contained NaN when a worker finished.
    """

    def __init__(self) -> None:
        self.all: list[WorkerFailure] = []
        self.finished: JobFinished | None = None
        self.nan_parameter: str | None = None
        self._run = ""
        self._mode: Mode = "ring"
        # The workers that have left their training loop, keyed like `WorkerFailure.process`.
        self._finished_workers: dict[tuple[str, int], WorkerFinished] = {}

    def observe(self, event: Event) -> None:
        """Update the list of worker failures with the job's next event."""
        is_over = self.finished is not None
        match event:
            case JobSubmitted() if lifecycle.is_run_start(event, self._run, over=is_over):
                self._run = event.run
                self.finished = None
                self.nan_parameter = None
                self._mode = event.mode
                self.all.clear()
                self._finished_workers.clear()
            case JobFinished() if lifecycle.is_run_end(event, self._run, over=is_over):
                self.finished = event
            case WorkerFinished():
                self._finished_workers[event.worker, event.incarnation] = event
                if event.nan_parameter and self.nan_parameter is None:
                    self.nan_parameter = event.nan_parameter
            case WorkerFailed():
                failure = WorkerFailure(
                    event.worker,
                    event.incarnation,
                    event.error,
                    reason_text=failure_line(event) if self._mode == "ring" else event.error,
                    traceback=event.traceback,
                    step=_known_step(event.step),
                )
                self.all.append(failure)
            # In restart mode, one failure makes all ranks exit, and `worker.failed` names the
            # cause. An exit therefore counts only while no failure is known.
            case WorkerExited() if self._mode == "ring" or not self.all:
                self._record_exit(event)
            case WorkerRefused() if event.final:
                self.all.append(
                    WorkerFailure(
                        event.worker,
                        event.incarnation,
                        f"rejected: {event.reason}",
                        reason_text=event.reason,
                    )
                )
            case _:
                pass

    def _record_exit(self, event: WorkerExited) -> None:
        """Add an exit to the known failure of its process, or record it if it was unexpected."""
        last_step = _known_step(event.last_step)
        for index, failure in enumerate(self.all):
            if failure.process == (event.worker, event.incarnation):
                # An exit after an exception is the same failure. It only adds the location of the
                # log file.
                step = last_step if failure.step is None else failure.step
                self.all[index] = dataclasses.replace(
                    failure, node=event.node, log=event.log, step=step
                )
                return
        if event.expected or event.code == 0:
            return

        if event.code < 0:
            description = f"killed by signal {-event.code} ({event.signal})"
        else:
            description = f"exit code {event.code}"
        if event.out_of_memory:
            description += ": out of memory"
        # A process cannot write anything about SIGKILL, so its latest output is unrelated.
        output = "" if event.code == -signal.SIGKILL else event.stderr_tail
        self.all.append(
            WorkerFailure(
                event.worker,
                event.incarnation,
                description,
                reason_text=exit_line(event),
                node=event.node,
                traceback=output,
                log=event.log,
                step=last_step,
            )
        )

    @property
    def unsaved_result(self) -> str | None:
        """The reason for failing a fully trained run whose final checkpoint was not saved."""
        errors = [
            event.save_error for event in self._finished_workers.values() if not event.interrupted
        ]
        return lifecycle.describe_unsaved_result(errors)

    @property
    def root(self) -> WorkerFailure | None:
        """The worker failure that is reported as the run's root cause, or None if there is none.

        This is the failure that the `job.finished` event names, or else the earliest one. If
        training has reached its end, only a failure after the last training step counts.
        """
        is_completed = self.finished is not None and self.finished.outcome == "completed"
        if is_completed or self.nan_parameter or self.unsaved_result:
            return next(
                (failure for failure in self.all if failure.process in self._finished_workers), None
            )

        if self.finished is not None:
            named = [failure for failure in self.all if failure.worker == self.finished.root_worker]
            # The worker may have recovered from earlier failures. The event has no incarnation,
            # but its reason quotes the fatal error. The longest match is used, because
            # "exit code 1" also occurs in "exit code 12".
            quoted = [failure for failure in named if failure.reason_text in self.finished.reason]
            if quoted:
                return max(quoted, key=lambda failure: len(failure.reason_text))
            if named:
                return named[0]
        return self.all[0] if self.all else None

    @property
    def other_failures(self) -> list[WorkerFailure]:
        """All worker failures of the run except the root cause, in chronological order."""
        root = self.root
        return [failure for failure in self.all if failure is not root]


class LocalOutcome(NamedTuple):
    """What the last node reports if it has not seen the end of its run.

    This does not end the run.
    """

    outcome: Literal["completed", "failed", "stopped"]
    reason: str


def local_outcome(
    status: Status,
    failures: Failures,
    *,
    node: str,
    code: int,
    stop_reason: str | None = None,
    fatal_error: str | None = None,
    agent_left: AgentLeft | None = None,
) -> LocalOutcome:
    """Derive the outcome from this node's view of the run.

    Args:
        status: The job's status.
        failures: The worker failures of the run.
        node: The name of this node.
        code: The exit code of this node's agent.
        stop_reason: The signal name or preemption notice that stopped this launcher.
        fatal_error: The description of a fatal error in the launcher.
        agent_left: The event with which the agent left.
    """
    if stop_reason:
        return LocalOutcome("stopped", stop_reason)
    if reason := _failure_reason(status, failures, code, fatal_error):
        return LocalOutcome("failed", reason)
    # In restart mode, only the membership service knows if all ranks finished.
    if code == 0 and status.mode == "ring" and _has_finished_work(status, failures, node):
        return LocalOutcome("completed", "all scripts exited")
    detail = f": {agent_left.reason}" if agent_left is not None else ""
    return LocalOutcome("stopped", f"the last node has left{detail}")


def _failure_reason(
    status: Status, failures: Failures, code: int, fatal_error: str | None
) -> str | None:
    """Return the most specific reason why the run has failed on this node, or None."""
    if failures.nan_parameter:
        return lifecycle.describe_nan_weights(failures.nan_parameter)
    if fatal_error:
        return fatal_error
    if failures.unsaved_result and not status.stop_reason:
        return failures.unsaved_result

    was_signaled = code > 128  # A stop signal made the agent exit without a grace period.
    if code == 0 or was_signaled:
        return None
    if root := failures.root:
        return f"{root.worker}: {root.description}"
    return f"the agent exited with code {code}"


def _has_finished_work(status: Status, failures: Failures, node: str) -> bool:
    """Return whether all workers of a node have exited cleanly, with no work left to do."""
    workers = [worker for worker in status.workers.values() if worker.node == node]
    exits = [worker.exit for worker in workers if worker.exit is not None]
    if not workers or len(exits) < len(workers):
        return False
    if not all(_succeeded_or_left(exit_) for exit_ in exits):
        return False
    if status.terms is None:
        # The script never joined a ring, so there is no step count to compare. It is done if a
        # worker exited without a request to leave.
        return any(not exit_.asked_to_leave for exit_ in exits)
    return 0 < status.steps <= status.committed and failures.unsaved_result is None


def _succeeded_or_left(exit_: WorkerExited) -> bool:
    """Return whether a worker exited with code 0, or left on request before it had registered."""
    if exit_.code == 0:
        return True
    return exit_.asked_to_leave and exit_.code == 128 + signal.SIGTERM


def nodes_that_may_continue(status: Status, end: LocalOutcome, node: str) -> list[str]:
    """Return the other nodes that may continue the run, so that `end` applies only to `node`.

    A node that misses a ping may only be busy or reconnecting, so it counts until the event log
    shows that it has left. The result is empty if `end` is reported for the whole run: after a
    stop, or after the completion of work that all nodes share (ring steps or leased work items).
    """
    has_shared_work = status.terms is not None or bool(status.leases.current_leases)
    is_work_done = end.outcome == "completed" and has_shared_work
    if end.outcome == "stopped" or is_work_done:
        return []
    return sorted(name for name, other in status.nodes.items() if other.up and name != node)


async def verify_ledger(bus: Bus, job: str, notify: Notify) -> Proof | None:
    """Verify from the event log that the run used each sample exactly once per epoch.

    Returns None if the event log is unreadable or the check times out.
    """
    try:
        async with asyncio.timeout(_LEDGER_TIMEOUT):
            log = functools.partial(bus.read, job=job, areas=LEDGER_AREAS)
            return await asyncio.to_thread(prove, await read_history(log))
    except TimeoutError:
        notify(
            "skipped verifying the sample ledger because the event log is long; run `reknit "
            f"ledger verify --job {job}`"
        )
    except ReknitError:
        pass
    return None

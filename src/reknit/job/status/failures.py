"""The worker failures of a run: its root cause, and the failures that are not resolved yet."""

from __future__ import annotations

import signal
from dataclasses import dataclass

from reknit._utils.errors import EXTERNAL_EXIT_CODES, ControlPlaneUnreachable, UsageError
from reknit._utils.formatting import format_count
from reknit.events import (
    Event,
    JobFinished,
    LeaseLoopChanged,
    WorkerCaughtUp,
    WorkerDiverged,
    WorkerExited,
    WorkerFailed,
    WorkerFinished,
    WorkerRefused,
    WorkerRegistered,
    WorkerStarted,
    WorldChanged,
)
from reknit.job.run import lifecycle

from .cluster import Cluster
from .text import describe_exit_code, exit_line, failure_line

MAX_FAILURES = 1000


@dataclass(slots=True)
class WorkerFailure:
    """One failure of a worker process."""

    worker: str
    incarnation: int
    description: str  # One line that describes the exception or the exit status.
    reason_text: str  # The text by which `JobFinished.reason` would quote this failure.
    traceback: str = ""  # The script's traceback or the last lines of stderr.
    step: int | None = None
    node: str | None = None  # This and `log` are known once the exit has been reported.
    log: str | None = None
    is_printed: bool = False  # The process has written `traceback` to its own output.

    @property
    def process(self) -> tuple[str, int]:
        """The worker's name and incarnation."""
        return self.worker, self.incarnation


@dataclass(slots=True)
class SetupFailure:
    """The latest error with which a ring worker's new processes have ended before they joined."""

    worker: str
    error: str
    log: str = ""
    count: int = 0

    def __str__(self) -> str:
        """Describe it in one line."""
        return (
            f"{self.worker} could not join the running job, because it failed in the script's "
            f"setup ({format_count(self.count, 'time')}): {self.error}"
        )

    @property
    def hint(self) -> str:
        """The user's next step."""
        log = f"; the traceback is in {self.log}" if self.log else ""
        return (
            "a new worker runs the script from its first line, so that code must accept the files "
            f"that the job has written{log}"
        )


class Failures:
    """The failures of one run. A broken connection is only a consequence, and does not count."""

    def __init__(self) -> None:
        self.all: list[WorkerFailure] = []  # The earliest and the latest ones, in order.
        self.finished: JobFinished | None = None
        self.nan_parameter: str | None = None  # It contained NaN when a worker finished.
        self.unverified: list[WorkerDiverged] = []  # Replacing the worker does not resolve these.
        self._finished_workers: dict[tuple[str, int], WorkerFinished] = {}

        # The events of the workers that have not been replaced or resynced yet.
        self.failed: dict[str, WorkerFailed] = {}
        self.exited: dict[str, WorkerExited] = {}
        self.diverged: dict[str, WorkerDiverged] = {}
        self.nodes_diverged: dict[str, list[WorkerDiverged]] = {}

        # These remain after the run, unless the worker has passed the setup in the meantime.
        self.in_setup: dict[str, SetupFailure] = {}
        self._joining: dict[str, int] = {}  # The incarnations that a running ring still awaits.

    def apply(self, event: Event, cluster: Cluster) -> None:  # noqa: C901, PLR0912
        """Apply an event that `cluster` already includes."""
        is_ring = cluster.mode == "ring"
        if is_ring:
            self._track_setup(event, cluster)
        match event:
            case WorkerFailed():
                self.failed[event.worker] = event
                failure = self._add(
                    event, event.error, failure_line(event) if is_ring else event.error
                )
                failure.traceback = event.traceback
                failure.step = event.step if event.step >= 0 else None
            case WorkerExited():
                if not event.expected:
                    self.exited[event.worker] = event
                # In restart mode, one failure makes all ranks exit, and `worker.failed` names the
                # cause. An exit therefore counts only while no failure is known.
                if is_ring or not self.all:
                    self._on_exit(event)
            case WorkerRefused(final=True):
                self._add(event, f"rejected: {event.reason}", event.reason)
            case WorkerDiverged():
                self.diverged[event.worker] = event
                if event.unverified_steps:
                    self.unverified.append(event)
                # A divergence that the script may have caused does not count against the node.
                # Gradients also differ if the script depends on untracked state.
                if event.attribution != "script" and event.quantity != "gradient":
                    self.nodes_diverged.setdefault(event.node, []).append(event)
            case WorkerCaughtUp():
                self.diverged.pop(event.worker, None)
            case WorkerFinished():
                self._finished_workers[event.worker, event.incarnation] = event
                self.nan_parameter = self.nan_parameter or event.nan_parameter or None
            case JobFinished():
                self.finished = event
                if event.outcome != "failed":
                    for events in (self.failed, self.exited, self.diverged, self.nodes_diverged):
                        events.clear()
            case WorldChanged():
                for name in [*self.failed, *self.exited, *self.diverged]:
                    self._resolve_if_replaced(name, cluster)
        if is_ring and (name := getattr(event, "worker", "")) in cluster.workers:
            self._resolve_if_replaced(name, cluster)

    def _track_setup(self, event: Event, cluster: Cluster) -> None:
        match event:
            case WorkerStarted() if cluster.terms is not None:
                self._joining[event.worker] = event.incarnation
            case WorkerRegistered() | LeaseLoopChanged():
                self._joining.pop(event.worker, None)
                self.in_setup.pop(event.worker, None)
            case WorkerFailed() if self._joining.get(event.worker) == event.incarnation:
                has_members = cluster.world and cluster.world.members
                if event.error_type == UsageError.__name__ and not has_members:
                    del self._joining[event.worker]  # A resume was refused, with its own hint.
                elif event.error_type != ControlPlaneUnreachable.__name__:
                    self._add_setup_failure(event.worker, failure_line(event))
            case WorkerExited() if not event.expected and event.code > 0:
                is_joining = self._joining.get(event.worker) == event.incarnation
                if is_joining and event.code not in EXTERNAL_EXIT_CODES:
                    self._add_setup_failure(event.worker, exit_line(event))
                if event.worker in self.in_setup:
                    self.in_setup[event.worker].log = event.log

    def _add_setup_failure(self, worker: str, error: str) -> None:
        del self._joining[worker]
        failure = self.in_setup.setdefault(worker, SetupFailure(worker, error))
        failure.error = error
        failure.count += 1

    def _resolve_if_replaced(self, name: str, cluster: Cluster) -> None:
        worker = cluster.workers.get(name)
        if worker is not None and worker.state not in ("active", "spare"):
            return
        for events in (self.failed, self.exited, self.diverged):
            if name in events and (worker is None or worker.incarnation > events[name].incarnation):
                del events[name]

    def _add(
        self, event: WorkerFailed | WorkerExited | WorkerRefused, description: str, reason_text: str
    ) -> WorkerFailure:
        if len(self.all) >= MAX_FAILURES:
            del self.all[MAX_FAILURES // 2]
        self.all.append(WorkerFailure(event.worker, event.incarnation, description, reason_text))
        return self.all[-1]

    def _on_exit(self, event: WorkerExited) -> None:
        # An exit after an exception is the same failure, and only adds its location.
        process = (event.worker, event.incarnation)
        failure = next((failure for failure in self.all if failure.process == process), None)
        # A signal can end a process between the publication of its exception and the traceback.
        is_printed = failure is None or event.code == 1
        if failure is None:
            if event.expected or event.code == 0:
                return
            description = f"exit code {event.code}"
            if event.code < 0:
                description = describe_exit_code(event.code, out_of_memory=event.out_of_memory)
            failure = self._add(event, description, exit_line(event))
            # A process cannot write anything about SIGKILL, so its latest output is unrelated.
            if event.code != -signal.SIGKILL:
                failure.traceback = event.stderr_tail
        failure.node = event.node
        failure.log = event.log
        failure.is_printed = is_printed
        if failure.step is None and event.last_step >= 0:
            failure.step = event.last_step

    @property
    def unsaved_result(self) -> str | None:
        """The reason for failing a fully trained run whose final checkpoint was not saved."""
        errors = [
            event.save_error for event in self._finished_workers.values() if not event.interrupted
        ]
        return lifecycle.describe_unsaved_result(errors)

    @property
    def root(self) -> WorkerFailure | None:
        """The failure that `job.finished` names, or else the earliest one.

        If training has reached its end, only a failure after the last step counts.
        """
        end = self.finished
        candidates = self.all
        if (end and end.outcome == "completed") or self.nan_parameter or self.unsaved_result:
            candidates = [
                failure for failure in self.all if failure.process in self._finished_workers
            ]
        elif end is not None:
            named = [failure for failure in self.all if failure.worker == end.root_worker]
            # The worker may have recovered from earlier failures. The event has no incarnation,
            # but its reason quotes the fatal error. The longest match is used, because
            # "exit code 1" also occurs in "exit code 12".
            if quoted := [failure for failure in named if failure.reason_text in end.reason]:
                return max(quoted, key=lambda failure: len(failure.reason_text))
            candidates = named or self.all
        return candidates[0] if candidates else None

    @property
    def other_failures(self) -> list[WorkerFailure]:
        """All failures except the root cause."""
        root = self.root
        return [failure for failure in self.all if failure is not root]

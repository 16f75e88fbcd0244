"""The state of a run that outlives its ranks, and that `reknit.State` receives when it attaches."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import msgspec

from reknit.events import (
    Event,
    JobSubmitted,
    NumericalChecks,
    ReductionServerJoined,
    ReductionServerLeft,
)
from reknit.worker.process import agent_channel

from .decision.state import NO_ATTEMPT
from .rank_events import RankEvents
from .run_progress import RunProgress
from .snapshot_store import SnapshotStore


@dataclasses.dataclass(slots=True)
class LocalAttempt:
    """An attempt whose ranks this node has started."""

    events: RankEvents
    spec: JobSubmitted
    generation: int
    node_of_rank: Sequence[str]
    local_workers: Sequence[str]  # In rank order.
    rank_zero_worker: str
    numerical_checks: NumericalChecks
    snapshot_spares: tuple[tuple[str, str], ...]
    is_resize_deferred: bool = False

    @property
    def stall_after(self) -> float:
        """The seconds without progress after which a rank reports a stall."""
        # Reporting a stall is slow, so a rank waits for half of the shortest hang timeout before it
        # reports one.
        timeout = self.spec.hang_alert_after
        if self.spec.stuck_after:
            timeout = min(timeout, self.spec.stuck_after)
        return timeout / 2


class AttachmentState:
    """Collects the content of the `Attached` message for the ranks and savers of this node."""

    def __init__(self, run: str, snapshots: SnapshotStore) -> None:
        self._run = run
        self._snapshots = snapshots
        self._run_progress = RunProgress(run)
        self._event_log = ""
        self._servers: dict[str, ReductionServerJoined] = {}
        self._resume_tests: dict[str, agent_channel.ResumeTestProgress] = {}  # By worker.

    def on_event(self, event: Event) -> None:
        """Track the progress of the run and its reduction servers."""
        self._run_progress.on_event(event)
        match event:
            case ReductionServerJoined(run=self._run):
                self._servers[event.server] = event
            case ReductionServerLeft(run=self._run):
                joined = self._servers.get(event.server)
                if joined is not None and joined.address == event.address:
                    del self._servers[event.server]

    def use_event_log(self, event_log: str) -> None:
        """Set the event log on whose behalf the ranks commit checkpoints."""
        self._event_log = event_log

    def record_resume_tests(self, worker: str, progress: agent_channel.ResumeTestProgress) -> None:
        """Keep the progress of `--test-resume` for the worker's next process."""
        self._resume_tests[worker] = progress

    def for_node(self, attempt: LocalAttempt | None, address: str) -> agent_channel.Attached:
        """Build the message without the fields that only a rank needs.

        Args:
            attempt: The latest attempt, or None if this node has not started one.
            address: The address at which this node serves its snapshots.
        """
        attached = agent_channel.Attached(
            generation=NO_ATTEMPT,
            files=self._snapshots.paths(),
            address=address,
            checkpoint_steps=0,
            checkpoint_seconds=0.0,
            servers=tuple(self._servers.values()),
            reached_step=self._run_progress.reached_step,
            event_log=self._event_log,
            latest_checkpoint=self._run_progress.latest_checkpoint,
            history=self._run_progress.history,
        )
        if attempt is None:
            return attached
        return msgspec.structs.replace(
            attached,
            generation=attempt.generation,
            checkpoint_steps=attempt.spec.checkpoint_every_steps,
            checkpoint_seconds=attempt.spec.checkpoint_every_seconds,
            on_resume_mismatch=attempt.spec.on_resume_mismatch,
            test_resume=attempt.spec.test_resume,
            test_resume_at=attempt.spec.test_resume_at or None,
            allow_dataset_change=attempt.spec.allow_dataset_change,
            on_numerical_fault=attempt.spec.on_numerical_fault,
            numerical_checks=attempt.numerical_checks,
        )

    def for_rank(self, worker: str, attempt: LocalAttempt, address: str) -> agent_channel.Attached:
        """Build the message for one rank of an attempt."""
        progress = self._resume_tests.get(worker, agent_channel.ResumeTestProgress())
        return msgspec.structs.replace(
            self.for_node(attempt, address),
            resume_tests=progress,
            snapshot_spares=attempt.snapshot_spares,
        )

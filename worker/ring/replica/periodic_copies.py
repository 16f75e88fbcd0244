"""Schedules the periodic checkpoints of a ring, and copies this worker's share of each."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable
from concurrent.futures import Future

from reknit._utils.errors import StateError
from reknit.checkpoint.manifest import checkpoint_id
from reknit.events import CheckpointFailed
from reknit.worker.ring.collective.step_agreement import Committed, SaveActivity
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.state.checkpoints.committer import Committer

from .checkpoint_shares import ShareBuilder
from .periodic_writes import PeriodicWrites
from .snapshot_contents import Snapshot


@dataclasses.dataclass(slots=True)
class _ScheduledCheckpoint:
    """The training thread's record of a periodic checkpoint."""

    after: Committed  # The last step that the checkpoint includes.
    is_due: bool = True  # `start_if_due` has neither started nor skipped it yet.
    stall_seconds: float = 0.0  # The CPU time that the training thread has spent on it.

    @property
    def step(self) -> int:
        """The step before which the state is copied."""
        return self.after.step + 1

    @property
    def owners(self) -> list[str]:
        """The workers that have computed the last step, from which the writers are chosen."""
        return [owner.worker for owner in self.after.owners]


class PeriodicCopies:
    """Takes the latest periodic checkpoint from its scheduling to its verification.

    The training thread calls `apply_decision` after step N - 1, `start_if_due` before step N, and
    `verify` after step N. Only `_write` normally runs on the copying thread.

    Args:
        export_script: Returns the serialized ``DatasetPosition``.
        announce: Publishes the failure of a copy.
    """

    def __init__(
        self,
        driver: RingDriver,
        committer: Committer,
        shares: ShareBuilder,
        writes: PeriodicWrites,
        *,
        export_script: Callable[[], bytes],
        announce: Callable[[CheckpointFailed], None],
    ) -> None:
        self._worker = driver.context.worker
        self._driver = driver
        self._committer = committer
        self._shares = shares
        self._writes = writes
        self._export_script = export_script
        self._announce = announce
        self._latest: _ScheduledCheckpoint | None = None

    @property
    def step(self) -> int | None:
        """The step of the latest scheduled checkpoint, even if this worker does not write it."""
        return None if self._latest is None else self._latest.step

    def apply_decision(self, committed: Committed) -> None:
        """Schedule the checkpoint that the ring has decided to take after a step, if any.

        If the decision shows that no member is still writing, the earlier checkpoints stop waiting
        for further files. Otherwise they would keep waiting for a writer that has failed.
        """
        if committed.decision.saving.activity is not SaveActivity.WRITING:
            for pending in self._committer.unfinished:
                # A peer may still have been copying this step's checkpoint when it reported.
                if pending.step < committed.step:
                    self._committer.expect_no_more_reports(pending)
        if committed.decision.checkpoint:
            self._latest = _ScheduledCheckpoint(committed)

    def start_if_due(self, step: int) -> None:
        """Start the copy that is scheduled for ``step``. A copy for another step is skipped."""
        scheduled = self._latest
        if scheduled is None or not scheduled.is_due:
            return
        scheduled.is_due = False
        if scheduled.step == step and self._should_write(scheduled):
            self._start_copy(scheduled)

    def add_stall(self, seconds: float) -> None:
        """Add CPU time of the training thread to the cost of the latest checkpoint."""
        if self._latest is not None:
            self._latest.stall_seconds += seconds

    def verify(self, step: int, weights_digest: int, optimizer_digest: int) -> None:
        """Allow or fail the commit of the state before ``step``, given the agreed digests."""
        if self._latest is not None:
            self._writes.verify(
                step, (weights_digest, optimizer_digest), stall_seconds=self._latest.stall_seconds
            )

    def _should_write(self, scheduled: _ScheduledCheckpoint) -> bool:
        state = self._driver.state
        if scheduled.step >= state.total:
            return False  # `Checkpointer.save_final` saves this state.
        # A replacement that replays the step may have the name of an owner, but has not entered
        # that step's generation.
        return self._worker in scheduled.owners and state.generation >= scheduled.after.generation

    def _start_copy(self, scheduled: _ScheduledCheckpoint) -> None:
        committed = scheduled.after
        step = scheduled.step
        checkpoint = checkpoint_id(self._driver.context.run, committed.generation, step)
        holding_memory = [pending for pending in self._committer.unfinished if pending.shares]
        # This bounds the memory of an outage. Slow storage still completes the oldest checkpoint.
        for pending in holding_memory[1:]:
            self._committer.cancel(pending)
        cpu_start = time.thread_time()
        try:
            future = self._shares.copy(committed, scheduled.owners)
        except StateError as error:
            self._report_failure(checkpoint, step, error)
            return
        script = self._export_script()
        scheduled.stall_seconds = time.thread_time() - cpu_start
        # `Checkpointer.wait` joins the copying thread, so it also waits for this callback.
        future.add_done_callback(
            lambda finished: self._write(finished, scheduled, checkpoint, script)
        )

    def _write(
        self,
        finished: Future[Snapshot],
        scheduled: _ScheduledCheckpoint,
        checkpoint: str,
        script: bytes,
    ) -> None:
        """Start to write a copy while the step that verifies it is computed."""
        if (error := finished.exception()) is not None:
            self._report_failure(checkpoint, scheduled.step, error)
            return

        snapshot = finished.result()
        assignment = self._shares.assignment(scheduled.owners, snapshot.layout.total)
        if self._worker in assignment.writers:
            pending = self._shares.make_pending(
                snapshot, scheduled.after, checkpoint, assignment, script
            )
            self._writes.start(pending, snapshot.digests)

    def _report_failure(self, checkpoint: str, step: int, error: BaseException) -> None:
        self._announce(
            CheckpointFailed(
                checkpoint=checkpoint, reason=str(error), step=step, worker=self._worker
            )
        )

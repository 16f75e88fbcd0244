"""Selects the steps whose digests are computed, and stores the digests for a later resume.

The *digests* of a step are hashes of its batch, weights and random generators. A *snapshot* is a
copy of the training state in memory, and a *checkpoint* is one in storage.
"""

from __future__ import annotations

import dataclasses
import time

from reknit._utils import log
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.snapshots.replicated import ReplicatedSnapshots
from reknit.worker.state.steps import Steps

from . import step_digests
from .checkpoint_record import CheckpointRecord
from .resume_check import ResumeCheck

_log = log.get("state")

_NO_BATCH = 0
"""The batch digest of a step that has fetched no batch."""


@dataclasses.dataclass(slots=True)
class _RecordingCost:
    """The timings of the latest recorded step, from which the caller chooses the interval."""

    # The time to hash the current batch, until it is added to `digest_seconds` after the step.
    batch_seconds: float = 0.0
    # The time to compute all digests of the step.
    digest_seconds: float = 0.0
    # The monotonic time since which recording has left the accelerator idle, if it is still idle.
    idle_since: float | None = None
    # The length of the latest such period. It overlaps `digest_seconds`, so they are not added.
    idle_seconds: float = 0.0


class StepRecorder:
    """Records the digests of a sample of the steps with the latest snapshot and checkpoint.

    A resume compares these digests with those of the steps that it repeats. Hashing the weights is
    expensive, so with a snapshot after step 100 and an interval of 20, only steps 101, 121, 141 and
    so on are recorded, plus any step that ``check`` needs.

    Call :meth:`set_items` before the first step. The calls for step ``n`` are::

        recorder.end_idle_period(n - 1)
        recorder.record_batch(n, batch)
        ...  # The script runs the step.
        digests = recorder.record_step(n)
        if recorder.needs_confirmation(n):  # This implies that `digests` is not None.
            ...  # A collective confirms that all ranks have completed the step.
            recorder.store_confirmed(n, digests)

    The ranks must agree on :meth:`needs_confirmation`, or the collective would hang. They must
    therefore all call :meth:`configure`, :meth:`on_snapshot`, :meth:`on_checkpoint`,
    :meth:`detach_checkpoint` and :meth:`discard_after` at the same steps.

    Args:
        check: Receives the digests of the steps that it compares.
        memory: Stores the digests with the latest snapshot.
        queue: The steps that the accelerator has not completed yet.
        rank: This rank, for the log.
    """

    def __init__(
        self, check: ResumeCheck, memory: ReplicatedSnapshots, queue: Steps, *, rank: int
    ) -> None:
        self._check = check
        self._memory = memory
        self._queue = queue
        self._rank = rank
        self._items = Items({})
        # This passes the digest of the current batch from `record_batch` to `record_step`.
        self._batch_digest = _NO_BATCH
        self._cost = _RecordingCost()

        # These fields determine `needs_confirmation`, and must agree on all ranks.
        self._interval = 1
        self._snapshot_step = 0
        self._any_rank_has_accelerator = False
        self._checkpoint_record: CheckpointRecord | None = None

    def set_items(self, items: Items) -> None:
        """Set the models, optimizers and generators that are hashed after a step."""
        self._items = items

    def configure(self, interval: int, *, has_accelerator: bool) -> None:
        """Set the schedule. All ranks must pass the same values.

        Args:
            interval: The number of steps from one recorded step to the next, at least 1.
            has_accelerator: Whether any rank has an accelerator.
        """
        self._interval = interval
        self._any_rank_has_accelerator = has_accelerator

    def on_snapshot(self, step: int) -> None:
        """Count the interval from a state that was saved or resumed after ``step``."""
        self._snapshot_step = step

    def on_checkpoint(self, record: CheckpointRecord) -> None:
        """Add the following digests to the record of a new checkpoint too."""
        self._checkpoint_record = record

    def detach_checkpoint(self) -> None:
        """Add no further digests to the record of the latest checkpoint."""
        self._checkpoint_record = None

    def discard_after(self, step: int) -> None:
        """Remove the digests of the steps after ``step`` from the latest checkpoint's record."""
        if self._checkpoint_record is not None:
            self._checkpoint_record.discard_after(step)

    @property
    def seconds(self) -> float:
        """The training time that the latest recorded step has cost."""
        return max(self._cost.digest_seconds, self._cost.idle_seconds)

    def end_idle_period(self, step: int) -> None:
        """Measure for how long the digests of ``step``, if any, have left the accelerator idle.

        :meth:`record_step` waits for all queued kernels, so the device has no work until the next
        step starts. That time can exceed the time for hashing, and counts toward :attr:`seconds`.
        """
        # The time for a snapshot counts toward a separate budget.
        if self._cost.idle_since is not None and step != self._snapshot_step:
            self._cost.idle_seconds = time.monotonic() - self._cost.idle_since
        self._cost.idle_since = None

    def record_batch(self, step: int, batch: object) -> None:
        """Compute the digest of a batch, if its step will be recorded."""
        if self._should_record(step):
            # Earlier steps must not count as the cost of reading a batch from the device.
            self._queue.wait()
            start_time = time.monotonic()
            self._batch_digest = step_digests.of_batch(batch)
            self._cost.batch_seconds = time.monotonic() - start_time

    def record_step(self, step: int) -> StepDigests | None:
        """Return the digests of the step that has just ended, or None if they are not needed.

        If all ranks train on CPUs, this also stores the digests with the latest snapshot.
        Otherwise, :meth:`store_confirmed` does so.
        """
        if not self._should_record(step):
            return None

        self._queue.wait()
        if self._queue.device is not None:
            self._cost.idle_since = time.monotonic()
            _log.debug("step recorded", step=step, rank=self._rank)
        digests = self._compute_digests()
        self._check.add_digests(step, digests)
        if not self._any_rank_has_accelerator:
            self._memory.journal.record(step, digests)
        return digests

    def needs_confirmation(self, step: int) -> bool:
        """Return whether the digests of a step may be stored only once all ranks have completed it.

        An accelerator runs collectives asynchronously, so the result of a collective that has
        failed on another rank can reach this rank through a second process group. The digests would
        then describe corrupt weights, and a correct resume would be reported as different. On CPUs,
        the other rank raises first, so only the digests for a checkpoint's record are confirmed.
        """
        # Unlike `_should_record`, this is equal on all ranks, as the collective requires.
        if not self._is_due(step):
            return False
        return self._any_rank_has_accelerator or self._incomplete_record() is not None

    def store_confirmed(self, step: int, digests: StepDigests) -> None:
        """Store the digests of a step that all ranks have completed. This is collective."""
        if self._any_rank_has_accelerator:
            self._memory.journal.record(step, digests)
        record = self._incomplete_record()
        if record is not None:
            record.add(step, digests)

    def _compute_digests(self) -> StepDigests:
        start_time = time.monotonic()
        digests = step_digests.of_step(self._items, self._batch_digest)
        self._cost.digest_seconds = time.monotonic() - start_time + self._cost.batch_seconds
        # A step that fetches no batch must not depend on which earlier steps were recorded.
        self._batch_digest = _NO_BATCH
        self._cost.batch_seconds = 0.0
        return digests

    def _incomplete_record(self) -> CheckpointRecord | None:
        if self._checkpoint_record is None or self._checkpoint_record.is_complete:
            return None
        return self._checkpoint_record

    def _should_record(self, step: int) -> bool:
        return self._is_due(step) or self._check.needs_digests(step)

    def _is_due(self, step: int) -> bool:
        # The first step after a snapshot is always due, because every resume that repeats a step
        # repeats this one.
        return (step - self._snapshot_step - 1) % self._interval == 0

"""Records the digests of some steps, with which a resume is compared."""

from __future__ import annotations

import time

from reknit._utils import log
from reknit.worker.restart.snapshots.replicated import ReplicatedSnapshots
from reknit.worker.restart.steps import Steps
from reknit.worker.state.checkpoints.step_record import CheckpointRecord
from reknit.worker.state.checks.projections import has_deterministic_kernels
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.parts import StepDigests

from .resume_check import ResumeCheck
from .step_digests import StepStart, of_step, of_value

_log = log.get("state")


class StepRecorder:
    """Stores the digests of a sample of the steps with the latest snapshot and checkpoint.

    Hashing the weights is expensive, so with a snapshot after step 100 and an interval of 20, only
    steps 101, 121, 141 and so on are recorded, plus any step that ``check`` needs. Every resume
    that repeats a step repeats the first of them. With an accelerator, the first update is recorded
    too, because the comparison of later steps cannot allow for rounding.

    The caller sets the attributes. They decide on a collective, so they must agree on all ranks.

    Attributes:
        interval: The number of steps from one recorded step to the next.
        update_interval: The number of steps in a gradient accumulation.
        snapshot_step: The step of the state that was last saved or resumed.
        has_accelerator: Whether any rank has an accelerator.
        record: The record of the latest checkpoint, if it should receive digests.
    """

    def __init__(self, check: ResumeCheck, memory: ReplicatedSnapshots, steps: Steps) -> None:
        self._check = check
        self._memory = memory
        self._steps = steps
        self.interval = self.update_interval = 1
        self.snapshot_step = 0
        self.has_accelerator = False
        self.record: CheckpointRecord | None = None

        self._batch_digest = 0
        self._start: StepStart | None = None
        self._batch_seconds = self._start_seconds = self._digest_seconds = 0.0
        # Recording waits for all queued kernels, so the device has no work until the next step
        # starts. That time overlaps the time for hashing, and can exceed it.
        self._idle_since: float | None = None
        self._idle_seconds = 0.0

    @property
    def seconds(self) -> float:
        """The training time that the latest recorded step has cost."""
        return max(self._digest_seconds, self._idle_seconds)

    def record_batch(self, step: int, batch: object) -> None:
        """Hash the batch of a step that is about to start, if the step will be recorded."""
        # The time for a snapshot counts toward a separate budget.
        if self._idle_since is not None and step - 1 != self.snapshot_step:
            self._idle_seconds = time.monotonic() - self._idle_since
        self._idle_since = None

        if self._is_recorded(step):
            self._steps.wait()  # Earlier steps must not count as the cost of reading the batch.
            started = time.monotonic()
            self._batch_digest = of_value(batch)
            self._batch_seconds = time.monotonic() - started

    def step_starts(self, step: int) -> None:
        """Project the weights, if the step will be recorded and its kernels may round randomly."""
        self._start = None
        items = self._check.items
        if self._is_recorded(step) and not has_deterministic_kernels(on_cpu=items.device() is None):
            # After a snapshot, only its download is running, which must overlap this step.
            if step - 1 != self.snapshot_step:
                self._steps.wait_for_device()
            started = time.monotonic()
            self._start = StepStart(items)
            self._start_seconds = time.monotonic() - started

    def record_step(self, step: int) -> StepDigests | None:
        """Record the step that has just ended, if it is due or compared.

        Returns:
            On all ranks or on none: digests for :meth:`store_confirmed`, which the caller must call
            after a collective has confirmed that all ranks have completed the step.
        """
        if not self._is_recorded(step):
            return None

        # If another stream were still updating the state, the digests would depend on the timing.
        self._steps.wait_for_device()
        started = time.monotonic()
        if self._steps.device is not None:
            self._idle_since = started
            _log.debug("step recorded", step=step)
        digests = self._read_step()
        self._digest_seconds = time.monotonic() - started
        self._digest_seconds += self._batch_seconds + self._start_seconds
        # A step that fetches no batch must not depend on which earlier steps were recorded.
        self._batch_digest = 0
        self._batch_seconds = self._start_seconds = 0.0
        self._check.add_digests(step, digests)

        # An accelerator runs collectives asynchronously, so the result of one that has failed on
        # another rank can reach this rank through a second process group. Unconfirmed digests could
        # then describe corrupt weights. On CPUs, the other rank raises first.
        if not self.has_accelerator:
            self._memory.record_step(step, digests)
            if self.record is None or self.record.is_complete:
                return None
        return digests if self._is_due(step) else None

    def store_confirmed(self, step: int, digests: StepDigests) -> None:
        """Store the digests of a step that all ranks have completed. This is collective."""
        if self.has_accelerator:
            self._memory.record_step(step, digests)
        if self.record and not self.record.is_complete:
            self.record.add(step, digests)

    def record_next_batch(self, saved_step: int, digest: int) -> None:
        """Store the digest of the batch after a planned stop. This is collective."""
        self._store_after_stop(saved_step, StepDigests(digest))

    def record_step_after_stop(self, step: int, group: Group) -> None:
        """Store the digests of the step that has followed a planned stop. This is collective."""
        self._steps.wait_for_device()
        digests = self._read_step()
        group.barrier()  # The step is valid only if all ranks have completed it.
        self._store_after_stop(step, digests)
        group.barrier()

    def end_training(self) -> None:
        """Release the weights of a step that the script has left."""
        self._start = None

    def _read_step(self) -> StepDigests:
        start, self._start = self._start, None
        digests = of_step(self._check.items, self._batch_digest)
        return start.complete(digests) if start else digests

    def _store_after_stop(self, step: int, digests: StepDigests) -> None:
        if self._memory.fits:  # Otherwise, the journal belongs to an earlier snapshot.
            self._memory.record_step(step, digests)
        if self.record:
            self.record.add_and_wait(step, digests)

    def _is_recorded(self, step: int) -> bool:
        return self._is_due(step) or self._check.needs_digests(step)

    def _is_due(self, step: int) -> bool:
        elapsed = step - self.snapshot_step
        is_first_update = self.has_accelerator and elapsed == self.update_interval
        return is_first_update or (elapsed - 1) % self.interval == 0

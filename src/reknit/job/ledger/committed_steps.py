"""The history of one run: its schedule, its committed steps, and its restores.

Workers report committed steps in `shards.committed` events, which this module calls records. The
`run_histories` module describes how records are combined.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Iterable

from reknit._utils.errors import UsageError
from reknit.events import (
    CheckpointRestored,
    JobFinished,
    OrderDrawn,
    RunConfiguration,
    StepsCommitted,
)
from reknit.job.sampling.sample_order import SampleSchedule, schedule_of

from .records import record_fault
from .span_store import LedgerRollback, SpanStore


def end_after_restores(record: StepsCommitted, restores: Iterable[LedgerRollback]) -> int:
    """Return the end of a record's steps, without those that rollbacks have discarded."""
    end = record.last + 1
    for restore in restores:
        if record.generation < restore.generation:
            end = min(end, restore.step)
    return end


@dataclasses.dataclass(slots=True)
class LedgerCounts:
    """The statistics of a run."""

    rollbacks: int = 0  # Restores after the run had committed steps.
    lost_steps: int = 0  # Recorded steps that rollbacks have discarded.
    computed_again: int = 0  # Micro-batches that were recomputed because their worker failed.
    compared: int = 0  # Micro-batches that two workers computed with equal results.


class StepHistory:
    """A run's committed training steps, including which workers computed which micro-batches.

    `run_histories.Ledger` builds the history in log order. It calls `configure` when a worker
    registers, calls `inherit` if the run resumes an earlier one, and then calls `commit` for each
    record and `restore` for each restore. Invalid records are added to `problems` permanently,
    whereas a later rollback can remove an entry from `steps.contradictions`.

    Args:
        run: The ID of the run.
        unmerged_spans: The number of latest step ranges that keep each step's rolling hash. Older
            ranges are merged to save memory.
        protected_ranges: The steps `[first, end)` that keep their hashes regardless of their age.
    """

    def __init__(
        self,
        run: str,
        unmerged_spans: int = sys.maxsize,
        protected_ranges: Iterable[tuple[int, int]] = (),
    ) -> None:
        self.run = run
        self.schedule: SampleSchedule | None = None
        self.finished: JobFinished | None = None
        # True in restart mode, which does not track samples.
        self.is_restart_mode = False
        # The order that the script's sampler drew, by epoch.
        self.orders: dict[int, OrderDrawn] = {}

        self.steps = SpanStore(unmerged_spans, protected_ranges)
        self._restores: list[LedgerRollback] = []
        # Whether this run has committed a step itself.
        self._has_own_steps = False

        # The origin of the steps that precede this run.
        self._has_inherited = False
        # Number of steps in a state that the script loaded itself. Their samples are unknown.
        self.script_loaded_steps = 0
        # Number of steps, from step 0 on, whose sample use was already checked when the restored
        # checkpoint was written. These steps need no records in this event log.
        self.verified_steps = 0

        # The findings.
        self.counts = LedgerCounts()
        self.problems: list[str] = []

    @property
    def has_had_steps(self) -> bool:
        """Whether the run has ever committed or inherited steps."""
        return self._has_own_steps or self._has_inherited

    def configure(self, terms: RunConfiguration) -> None:
        """Replace the sample schedule. An invalid configuration is reported in `problems`."""
        try:
            self.schedule = schedule_of(terms)
        except UsageError as error:
            self.schedule = None
            self.problems.append(f"the run configuration is invalid: {error}")

    def commit(self, record: StepsCommitted, seq: int) -> None:
        """Add the steps of a `StepsCommitted` event to the run's history.

        An invalid event is reported in `problems`.
        """
        if self.schedule is None:
            self.problems.append(f"record {seq} precedes the first worker's run configuration")
            return
        fault = record_fault(record, self.schedule)
        if fault:
            steps = str(record.first)
            if record.last != record.first:
                steps += f"..{record.last}"
            self.problems.append(
                f"record {seq} (step {steps}, generation {record.generation}): {fault}"
            )
            return
        for order in record.orders:
            self._record_order(order, seq)
        end = end_after_restores(record, self._restores)
        if end <= record.first:
            return  # A rollback has discarded these steps.
        if self.steps.add(record, seq, end=end):
            self._has_own_steps = True
            self.counts.computed_again += record.computed_again
            self.counts.compared += record.compared

    def _record_order(self, event: OrderDrawn, seq: int) -> None:
        """Record the order that a sampler produced for an epoch, and check that workers agree."""
        first_order = self.orders.setdefault(event.epoch, event)
        if first_order.digest != event.digest:
            self.problems.append(
                f"record {seq}: the samplers of {event.worker} and {first_order.worker} produced "
                f"different orders for epoch {event.epoch + 1}"
            )

    def restore(self, event: CheckpointRestored, seq: int) -> None:
        """Record that training resumed from a checkpoint, and discard the steps after it.

        If generation 3 restores step 100, the steps from 100 on that generations 1 and 2 committed
        are discarded. Steps of generation 3 are kept, even if their record precedes this event.
        """
        restore = LedgerRollback(event.generation, event.step)
        self._restores.append(restore)
        still_verified = min(self.verified_steps, event.step)  # Later steps are computed again.
        self.verified_steps = max(still_verified, event.verified_steps)
        self.counts.lost_steps += self.steps.roll_back(restore)
        if self._has_own_steps:
            self.counts.rollbacks += 1
        if event.chain:
            self._check_restored_hash(event, seq)

    def _check_restored_hash(self, event: CheckpointRestored, seq: int) -> None:
        recorded_chain = self.steps.request_hash_before(event.step)
        last = self.steps.span_at(event.step - 1)
        if last is not None and recorded_chain and recorded_chain != event.chain:
            self.problems.append(
                f"restore {seq} loaded checkpoint {event.checkpoint} at step {event.step} with "
                f"rolling hash {event.chain:016x}, but record {last.last_seq} has "
                f"{recorded_chain:016x} for that step"
            )

    def inherit(self, earlier: StepHistory, step: int, original_step: int) -> None:
        """Copy the steps of the earlier run from whose checkpoint this run resumed.

        `original_step` is the checkpoint's step number in the earlier run, and `step` is the
        corresponding step number in this run. The two can differ if the global batch size has
        changed.
        """
        self._has_inherited = True
        self.orders = earlier.orders | self.orders
        self.steps.copy_from(earlier.steps, end=original_step)

        schedules = (self.schedule, earlier.schedule)
        batches = {schedule.global_batch_size for schedule in schedules if schedule is not None}
        if step == original_step and len(batches) == 1:
            self.script_loaded_steps = min(earlier.script_loaded_steps, step)
        else:
            self._renumber_inherited(earlier, step, original_step)

    def _renumber_inherited(self, earlier: StepHistory, step: int, original_step: int) -> None:
        """Convert the copied steps to a new batch size, or discard them if that is impossible.

        For example, 100 steps of 32 samples become a single span of 50 steps of 64 samples. That
        span claims all of those samples, so each old step must have been recorded or verified.
        """
        first_needing_record = max(earlier.script_loaded_steps, earlier.verified_steps)
        if not self.steps.covers(first_needing_record, original_step):
            self.steps.discard_spans()  # Steps with gaps cannot be renumbered.
        elif earlier.script_loaded_steps:
            # The loaded state may end within a new step, so treat all inherited steps as loaded.
            self.script_loaded_steps = step
            self.steps.discard_spans()
        elif self.steps.spans:
            self.steps.renumber(new_end=step)

"""Converts numbers of batches between the current world size and the one that defines the run.

A *planned* batch is one batch of all ranks at the size that defines the run. If a run of 4 ranks
continues on 2, each with 8 samples per batch, then a planned batch has 32 samples and a current
one 16. An epoch of 3200 samples has 100 planned batches and 200 current ones, and a validation
interval of 10 planned batches ends after every 20 current ones.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from typing import Any

from reknit.worker.state.batch_plan import BatchPlan, ends_interval
from reknit.worker.state.loops import skipping

from . import _compat


@dataclasses.dataclass(frozen=True)
class BatchUnits:
    """Converts between planned batches and batches at the current world size.

    Attributes:
        run_plan: The world size and the batch settings that define the run and its planned batches.
        script_plan: The script's settings at the current world size.
    """

    run_plan: BatchPlan
    script_plan: BatchPlan

    def is_converted_by_script(self, name: str) -> bool:
        """Return whether the script has adapted a setting to the world size by itself.

        For example, a script keeps its global batch with ``accumulate_grad_batches=8 // ranks``,
        and passes ``limit_train_batches=400 // ranks``. That limit must not be converted again.
        """
        adapts = self.script_plan.global_batch_size == self.run_plan.global_batch_size
        has_changed = self.script_plan.batch_counts.get(name) != self.run_plan.batch_counts.get(
            name
        )
        return adapts and has_changed

    def to_planned(self, batches: int) -> int:
        """Convert a number of current batches to planned ones, rounding down."""
        return batches * self.script_plan.samples_per_batch // self.run_plan.samples_per_batch

    def planned_length(self, loader: Any) -> int | None:
        """Return the length of a loader in planned batches, if it has one."""
        if not skipping.can_redistribute(loader):
            length = skipping.length(loader)
            return None if length is None else self.to_planned(length)
        plan = self.run_plan
        replicas = plan.world_size // plan.model_parallel_size
        share = _divide(len(loader.sampler.dataset), replicas, drop_last=loader.sampler.drop_last)
        # A reloaded loader may have another batch size than the first one.
        batch_size = loader.batch_size * plan.micro_batch_size // self.script_plan.micro_batch_size
        return _divide(share, max(1, batch_size), drop_last=loader.drop_last)


@dataclasses.dataclass(frozen=True)
class ValidationSchedule:
    """Validates after the same samples at any world size.

    ``interval`` and ``epoch_length`` count planned batches. An unknown length is None.
    """

    units: BatchUnits
    interval: int
    epoch_length: int | None

    def apply(self, trainer: Any) -> None:
        """Make Lightning validate after the next batch if it completes an interval's samples."""
        before, after = self._planned_batches_around_next(trainer)
        is_due = ends_interval(self.interval, before=before, after=after)
        # Lightning validates when the batch number is a multiple of this: always, or never.
        trainer.val_check_batch = 1 if is_due else sys.maxsize

    def _planned_batches_around_next(self, trainer: Any) -> tuple[int, int]:
        """Return the number of planned batches before and after the trainer's next batch."""
        started = _compat.started_batches(trainer)
        # With `check_val_every_n_epoch=None`, Lightning counts the interval across epochs.
        spans_epochs = trainer.check_val_every_n_epoch is None
        epoch_length = None
        if math.isfinite(trainer.num_training_batches):
            epoch_length = self.epoch_length
        if spans_epochs and epoch_length is None:
            started = _compat.total_started_batches(trainer)

        before = self.units.to_planned(started)
        after = self.units.to_planned(started + 1)
        if epoch_length is not None:
            # The padding of the last batch depends on the world size.
            if started + 1 == trainer.num_training_batches:
                after = epoch_length
            if spans_epochs:
                before += trainer.current_epoch * epoch_length
                after += trainer.current_epoch * epoch_length
        return before, after


def _divide(count: int, divisor: int, *, drop_last: bool) -> int:
    return count // divisor if drop_last else math.ceil(count / divisor)

"""Computes the converted batch settings of a ``Trainer``, which `resizing` applies.

A run's *planned* world size is the size for which its batch settings were written. ``run_plan``
holds the settings at that size, and ``script_plan`` those that the script has passed at the current
size.
"""

from __future__ import annotations

import dataclasses
import math
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.accumulation import declared_batch
from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.batch_plan import Constraints
from reknit.worker.state.loops import skipping

from . import _compat
from .batch_units import BatchUnits, ValidationSchedule

LIMIT_TRAIN_BATCHES = "limit_train_batches"
VAL_CHECK_INTERVAL = "val_check_interval"
CHANGING_ACCUMULATION = "a callback or hook changes accumulate_grad_batches during training"


@dataclasses.dataclass(frozen=True, slots=True)
class PlannedEpoch:
    """The length of an epoch at the planned world size."""

    batches: int | None  # None if the length is unknown.
    samples_per_batch: int
    may_omit_samples: bool  # Because of `drop_last` or `limit_train_batches`.

    @property
    def sample_limit(self) -> int | None:
        """The samples after which the epoch must end, or None to exhaust the loader.

        For example, 100 samples in batches of 8 with ``drop_last`` have a limit of 96. Without that
        limit, batches of 4 would train on four more samples.
        """
        if self.batches is None or not self.may_omit_samples:
            return None
        return self.batches * self.samples_per_batch


class Adaptation:
    """Computes the converted settings, and tracks the constraints on the world size.

    It needs the batch size of the first loader. It reads the Trainer, but never modifies it.
    """

    def __init__(self, trainer: Any, handle: TrainerHandle, units: BatchUnits, loader: Any) -> None:
        self._trainer = trainer
        self._planner = handle.batch_planner
        self._is_resizable = bool(handle.resizable)
        self._units = units
        self._constraints = Constraints()
        self._has_batch_size = isinstance(loader, DataLoader) and loader.batch_size is not None

    @property
    def changes_batch_counts(self) -> bool:
        """Whether a batch of all ranks has a different size than planned."""
        return self._units.run_plan.samples_per_batch != self._units.script_plan.samples_per_batch

    def plan_epoch(self, loader: Any) -> PlannedEpoch:
        """Return the epoch that a loader would have at the planned world size."""
        length = self._units.planned_length(loader)
        batches = self._limited_length(length)
        drops_last = skipping.can_redistribute(loader) and loader.drop_last
        return PlannedEpoch(
            batches,
            self._units.run_plan.samples_per_batch,
            may_omit_samples=drops_last or batches != length,
        )

    def batch_limit(self, epoch: PlannedEpoch) -> int | None:
        """Return the converted ``limit_train_batches``, or None to keep the script's."""
        if epoch.sample_limit is None or self._units.is_converted_by_script(LIMIT_TRAIN_BATCHES):
            return None
        return math.ceil(epoch.sample_limit / self._units.script_plan.samples_per_batch)

    def validation_schedule(self, epoch: PlannedEpoch) -> ValidationSchedule | None:
        """Return the converted schedule of the validation, or None to keep Lightning's."""
        interval = self._planned_validation_interval(epoch.batches)
        if interval is None:
            return None
        return ValidationSchedule(self._units, interval, epoch.batches)

    def constrain_to_loader(self, loader: Any, epoch: PlannedEpoch) -> None:
        """Record the constraints of a new loader. An earlier reason for a fixed size remains."""
        reason = self._constraints.fixed_size_reason
        if reason is None:
            reason = self._fixed_size_reason(loader)
        self._constraints = dataclasses.replace(
            self._constraints, fixed_size_reason=reason, epoch_samples=epoch.sample_limit
        )

    def require_planned_size(self, reason: str) -> None:
        """Forbid any other world size from now on, and enforce that."""
        if self._constraints.fixed_size_reason is None:
            self._constraints = dataclasses.replace(self._constraints, fixed_size_reason=reason)
            self.enforce_constraints()

    def enforce_constraints(self) -> int:
        """Report the usable world sizes, and end the attempt unless the current one is among them.

        Returns:
            The accumulation that keeps the global batch at the current size.
        """
        constraints = dataclasses.replace(
            self._constraints, fixed_accumulation_reason=self._fixed_accumulation_reason()
        )
        return self._planner.apply(self._units.run_plan, self._units.script_plan, constraints)

    def _fixed_size_reason(self, loader: Any) -> str | None:
        trainer = self._trainer
        package = _compat.package_of(trainer)
        if isinstance(trainer.strategy, package.strategies.SingleDeviceStrategy):
            return (
                'the strategy of the Trainer is for a single device; pass strategy="ddp" to permit '
                "a resize"
            )
        for callback in trainer.callbacks:
            if isinstance(callback, package.callbacks.GradientAccumulationScheduler):
                return CHANGING_ACCUMULATION
        if self._is_resizable:
            return None
        if skipping.is_indexed(loader) and not skipping.can_redistribute(loader):
            return (
                "the training loader is not a DataLoader with a batch_size and a plain "
                "DistributedSampler"
            )
        return None

    def _fixed_accumulation_reason(self) -> str | None:
        if not self._trainer.lightning_module.automatic_optimization:
            return (
                "Lightning cannot accumulate gradients with manual optimization, so the global "
                "batch would change"
            )
        if not self._has_batch_size and declared_batch() is None:
            return (
                "the training loader has no batch_size, so reknit cannot determine the global "
                "batch (to declare it, pass the result of reknit.accumulation_steps() as "
                "accumulate_grad_batches)"
            )
        schedulers = self._trainer.lr_scheduler_configs
        if any(config.interval == "step" and config.frequency != 1 for config in schedulers):
            return (
                "the frequency of a learning rate scheduler counts batches, so the schedule "
                "would change"
            )
        return None

    def _limited_length(self, length: int | None) -> int | None:
        """Apply ``limit_train_batches``, a count or a fraction, to a planned epoch length."""
        limit = self._trainer.limit_train_batches
        if not isinstance(limit, int):
            return None if length is None else int(length * limit)
        if self._units.is_converted_by_script(LIMIT_TRAIN_BATCHES):
            limit = self._units.to_planned(limit)
        return limit if length is None else min(length, limit)

    def _planned_validation_interval(self, planned_batches: int | None) -> int | None:
        """Return the interval in planned batches, or ``None`` if it needs no conversion."""
        if _compat.validates_by_time(self._trainer) or self._units.is_converted_by_script(
            VAL_CHECK_INTERVAL
        ):
            return None
        interval = self._trainer.val_check_interval
        if isinstance(interval, int):
            return interval
        if interval == 1.0 or planned_batches is None:
            return None
        return max(1, int(planned_batches * interval))

"""Converts the settings of a ``Trainer`` that count batches to the current world size.

See docs/design/resizing.md. `batch_units` defines *planned* batches, with an example.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.accumulation import declared_batch
from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.batch_plan import BatchPlan, Constraints
from reknit.worker.state.loops import skipping

from . import _compat
from .batch_units import BatchUnits, ValidationSchedule

_ACCUMULATION = "accumulate_grad_batches"
_LIMIT_TRAIN_BATCHES = "limit_train_batches"
_VAL_CHECK_INTERVAL = "val_check_interval"
_CHANGING_ACCUMULATION = "a callback or hook changes accumulate_grad_batches during training"


class _Overrides:
    """The settings of a ``Trainer`` that reknit has temporarily replaced."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        # The script's value of a setting, and its replacement.
        self._replaced_settings: dict[str, tuple[Any, Any]] = {}

    def replace(self, name: str, value: int) -> None:
        """Replace a setting that currently has the script's value."""
        self._replaced_settings[name] = getattr(self._trainer, name), value
        setattr(self._trainer, name, value)

    def restore(self, name: str) -> None:
        """Undo the replacement of a setting, unless the script has since assigned a new value."""
        if name in self._replaced_settings:
            original, replacement = self._replaced_settings.pop(name)
            if getattr(self._trainer, name) == replacement:
                setattr(self._trainer, name, original)

    def restore_all(self) -> None:
        """Return all settings to the script's values."""
        for name in list(self._replaced_settings):
            self.restore(name)


class BatchSettings:
    """Keeps the samples of each optimizer step during one call of ``fit``.

    :meth:`estimate_accumulation` runs before the ``setup`` hooks, and :meth:`adapt_to` for each new
    training loader. Both override settings of the Trainer. :meth:`check_accumulation` and
    :meth:`schedule_validation` run before each batch, and :meth:`restore` runs after ``fit``.

    Args:
        trainer: The ``Trainer``, before its ``setup`` hooks.
        handle: Its ``State``, which has read the saved plan of the training.
        declared_world_size: The world size that the script's ``num_nodes`` and ``devices``
            describe, if it differs.
    """

    def __init__(
        self, trainer: Any, handle: TrainerHandle, declared_world_size: int | None
    ) -> None:
        self._trainer = trainer
        self._handle = handle
        self._declared_world_size = declared_world_size
        self._overrides = _Overrides(trainer)
        self._adaptation: _Adaptation | None = None  # None until the first loader exists.

        # The script's batch size is unknown until then.
        planner = handle.batch_planner
        micro_batch_size = 1 if planner.saved is None else planner.saved.micro_batch_size
        self._estimate = self._choose_units(micro_batch_size)
        self.is_resized = self._estimate.run_plan.world_size != trainer.world_size

    def estimate_accumulation(self) -> None:
        """Set a preliminary accumulation, from which the ``setup`` hooks may compute a schedule."""
        plan = self._estimate.run_plan
        script = self._estimate.script_plan
        steps, remainder = divmod(plan.global_batch_size, script.samples_per_batch)
        is_unadapted = script.accumulation_steps == plan.accumulation_steps
        if is_unadapted and not remainder and self._trainer.lightning_module.automatic_optimization:
            self._overrides.replace(_ACCUMULATION, steps)

    def restore(self) -> None:
        """Return all settings to the script's values."""
        self._overrides.restore_all()

    @contextmanager
    def creating_loader(self) -> Iterator[None]:
        """Enclose Lightning's preparation of the training loader, which calls :meth:`adapt_to`."""
        try:
            yield
        finally:
            self._overrides.restore(_VAL_CHECK_INTERVAL)

    def adapt_to(self, loader: Any) -> None:
        """Convert the settings for a new training loader.

        At an unusable world size, this ends the attempt.
        """
        self._overrides.restore(_LIMIT_TRAIN_BATCHES)
        if self._adaptation is None:
            self._overrides.restore(_ACCUMULATION)
            units = self._choose_units(_batch_size(loader))
            self._adaptation = _Adaptation(
                self._trainer, self._handle, self._overrides, units, loader
            )
        else:
            self._adaptation.adapt_to(loader)

    def start_training(self) -> None:
        """Report the usable sizes again, now that the schedulers exist."""
        if self._adaptation is not None:
            self._adaptation.apply_constraints()

    def check_accumulation(self) -> None:
        """Restrict the job to the planned world size if the script has changed the accumulation."""
        assert self._adaptation is not None
        self._adaptation.check_accumulation()

    def schedule_validation(self) -> None:
        """Make Lightning validate after the next batch if it completes an interval's samples."""
        if self._adaptation is not None and self._adaptation.validation is not None:
            self._adaptation.validation.apply(self._trainer)

    def _choose_units(self, micro_batch_size: int) -> BatchUnits:
        script = self._read_script(micro_batch_size)
        plan = self._handle.batch_planner.choose(script, self._declared_world_size)
        return BatchUnits(run_plan=plan, script_plan=script)

    def _read_script(self, micro_batch_size: int) -> BatchPlan:
        trainer = self._trainer
        settings = {
            name: getattr(trainer, name, None)
            for name in (_LIMIT_TRAIN_BATCHES, _VAL_CHECK_INTERVAL)
        }
        counts = {name: value for name, value in settings.items() if isinstance(value, int)}
        model_parallel = max(1, trainer.world_size // _replicas(trainer))
        # Lightning also accepts 4.0 or a NumPy integer.
        accumulation = int(trainer.accumulate_grad_batches)
        return BatchPlan(trainer.world_size, micro_batch_size, accumulation, model_parallel, counts)


class _Adaptation:
    """The conversion of the settings, once the first loader has determined the batch size.

    The constructor adapts the Trainer to that loader, and overrides the accumulation.

    Attributes:
        validation: The schedule of the validation, or None if Lightning's own is correct.
    """

    def __init__(
        self,
        trainer: Any,
        handle: TrainerHandle,
        overrides: _Overrides,
        units: BatchUnits,
        loader: Any,
    ) -> None:
        self._trainer = trainer
        self._planner = handle.batch_planner
        self._is_resizable = bool(handle.resizable)
        self._overrides = overrides
        self._units = units
        self._constraints = Constraints()
        self._has_batch_size = isinstance(loader, DataLoader) and loader.batch_size is not None
        self.validation: ValidationSchedule | None = None
        self._accumulation = self.adapt_to(loader)
        overrides.replace(_ACCUMULATION, self._accumulation)

    def adapt_to(self, loader: Any) -> int:
        """Convert the settings that depend on a loader's length, and return the accumulation."""
        length = self._units.planned_length(loader)
        planned_batches = self._apply_batch_limit(length)
        drops_last = skipping.can_redistribute(loader) and loader.drop_last
        omits_samples = drops_last or planned_batches != length
        samples = None
        if planned_batches is not None and omits_samples:
            samples = planned_batches * self._units.run_plan.samples_per_batch

        fixed_size_reason = self._constraints.fixed_size_reason
        if fixed_size_reason is None:
            fixed_size_reason = self._fixed_size_reason(loader)
        steps = self.apply_constraints(fixed_size_reason=fixed_size_reason, epoch_samples=samples)
        if self._units.run_plan.samples_per_batch != self._units.script_plan.samples_per_batch:
            self._convert_batch_counts(samples, planned_batches)
        return steps

    def _convert_batch_counts(self, samples: int | None, planned_batches: int | None) -> None:
        """Limit each epoch to ``samples``, if given, and convert the validation interval."""
        if samples is not None and not self._units.is_converted_by_script(_LIMIT_TRAIN_BATCHES):
            self._overrides.replace(
                _LIMIT_TRAIN_BATCHES, math.ceil(samples / self._units.script_plan.samples_per_batch)
            )
        interval = self._validation_interval(planned_batches)
        self.validation = None
        if interval is not None:
            self.validation = ValidationSchedule(self._units, interval, planned_batches)
            # Lightning would reject an interval that exceeds the shorter epoch.
            self._overrides.replace(_VAL_CHECK_INTERVAL, 1)

    def check_accumulation(self) -> None:
        """See :meth:`BatchSettings.check_accumulation`."""
        has_changed = self._trainer.accumulate_grad_batches != self._accumulation
        if has_changed and self._constraints.fixed_size_reason is None:
            self.apply_constraints(fixed_size_reason=_CHANGING_ACCUMULATION)

    def apply_constraints(self, **changes: Any) -> int:
        """Update the constraints, report the usable sizes, and return the accumulation.

        This ends the attempt if the current world size is not usable.
        """
        reason = self._fixed_accumulation_reason()
        self._constraints = dataclasses.replace(
            self._constraints, fixed_accumulation_reason=reason, **changes
        )
        return self._planner.apply(self._units.run_plan, self._units.script_plan, self._constraints)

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
                return _CHANGING_ACCUMULATION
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

    def _apply_batch_limit(self, length: int | None) -> int | None:
        """Apply ``limit_train_batches``, a count or a fraction, to a planned epoch length."""
        limit = self._trainer.limit_train_batches
        if not isinstance(limit, int):
            return None if length is None else int(length * limit)
        if self._units.is_converted_by_script(_LIMIT_TRAIN_BATCHES):
            limit = self._units.to_planned(limit)
        return limit if length is None else min(length, limit)

    def _validation_interval(self, planned_batches: int | None) -> int | None:
        """Return the interval in planned batches, or ``None`` if it needs no conversion."""
        if _compat.validates_by_time(self._trainer) or self._units.is_converted_by_script(
            _VAL_CHECK_INTERVAL
        ):
            return None
        interval = self._trainer.val_check_interval
        if isinstance(interval, int):
            return interval
        if interval == 1.0 or planned_batches is None:
            return None
        return max(1, int(planned_batches * interval))


def samples_per_batch(trainer: Any, loader: Any) -> int:
    """Return the number of samples in one batch of all ranks.

    A batch of unknown size counts as one sample.
    """
    return _batch_size(loader) * _replicas(trainer)


def _batch_size(loader: Any) -> int:
    if isinstance(loader, DataLoader) and loader.batch_size:
        return loader.batch_size
    return 1


def _replicas(trainer: Any) -> int:
    sampler_arguments = trainer.distributed_sampler_kwargs or {}
    return int(sampler_arguments.get("num_replicas", trainer.world_size))

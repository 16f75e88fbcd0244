"""Converts the settings of a ``Trainer`` that count batches to the current world size.

See docs/design/resizing.md.
"""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.accumulation import declared_batch
from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.batch_plan import BatchPlan, Constraints, ends_interval
from reknit.worker.state.loops import skipping

from . import _compat

_ACCUMULATION = "accumulate_grad_batches"
_LIMIT_TRAIN_BATCHES = "limit_train_batches"
_VAL_CHECK_INTERVAL = "val_check_interval"
_CHANGING_ACCUMULATION = "a callback or hook changes accumulate_grad_batches during training"


class BatchSettings:
    """Keeps the samples of each optimizer step during one call of ``fit``.

    ``_run_plan`` has the world size and the batch settings that define the steps of the run, and
    ``_script_plan`` has the script's settings at the current size. A *planned* number counts
    batches of the plan.

    The constructor estimates the accumulation. :meth:`adapt_to` sets both plans once the first
    loader exists, and overrides the Trainer's settings. :meth:`check_accumulation` and
    :meth:`schedule_validation` run before each batch, and :meth:`restore` runs after ``fit``.

    Args:
        trainer: The ``Trainer``, before its ``setup`` hooks.
        handle: Its ``State``, which has read the saved plan of the training.
        declared_world_size: The world size that the script's ``num_nodes`` and ``devices``
            describe, if it differs.
    """

    _run_plan: BatchPlan
    _script_plan: BatchPlan

    def __init__(
        self, trainer: Any, handle: TrainerHandle, declared_world_size: int | None
    ) -> None:
        self._trainer = trainer
        planner = handle.batch_planner
        self._planner = planner
        self._is_resizable = bool(handle.resizable)
        self._declared_world_size = declared_world_size
        # The script's value of a setting, and its replacement.
        self._replaced_settings: dict[str, tuple[Any, Any]] = {}
        self._constraints = Constraints()
        self._has_batch_size = False
        # The accumulation at the current world size, or `None` until the first loader exists.
        self._accumulation: int | None = None
        # The length of an epoch at the world size of the plan.
        self._planned_batches: int | None = None
        # The validation interval at that size, if it needs a conversion.
        self._planned_interval: int | None = None

        # The `setup` hooks may compute a schedule from the accumulation, but the batch size is only
        # known after them.
        micro_batch_size = 1 if planner.saved is None else planner.saved.micro_batch_size
        script = self._read_script(micro_batch_size)
        plan = planner.choose(script, declared_world_size)
        self.is_resized = plan.world_size != script.world_size
        steps, remainder = divmod(plan.global_batch_size, script.samples_per_batch)
        is_unadapted = script.accumulation_steps == plan.accumulation_steps
        if is_unadapted and not remainder and trainer.lightning_module.automatic_optimization:
            self._replace(_ACCUMULATION, steps)

    def restore(self) -> None:
        """Return all settings to the script's values."""
        for name in list(self._replaced_settings):
            self._restore(name)

    @contextmanager
    def creating_loader(self) -> Iterator[None]:
        """Enclose Lightning's preparation of the training loader, which calls :meth:`adapt_to`."""
        yield
        self._restore(_VAL_CHECK_INTERVAL)

    def adapt_to(self, loader: Any) -> None:
        """Convert the settings for a new training loader.

        At an unusable world size, this ends the attempt.
        """
        self._restore(_LIMIT_TRAIN_BATCHES)
        if self._accumulation is None:
            self._restore(_ACCUMULATION)
            self._script_plan = self._read_script(_batch_size(loader))
            self._has_batch_size = isinstance(loader, DataLoader) and loader.batch_size is not None
            self._run_plan = self._planner.choose(self._script_plan, self._declared_world_size)

        length = self._planned_length(loader)
        self._planned_batches = self._apply_batch_limit(length)
        drops_last = skipping.can_redistribute(loader) and loader.drop_last
        omits_samples = drops_last or self._planned_batches != length
        samples = None
        if self._planned_batches is not None and omits_samples:
            samples = self._planned_batches * self._run_plan.samples_per_batch

        fixed_size_reason = self._constraints.fixed_size_reason
        if fixed_size_reason is None:
            fixed_size_reason = self._fixed_size_reason(loader)
        steps = self._apply_constraints(fixed_size_reason=fixed_size_reason, epoch_samples=samples)
        if self._accumulation is None:
            self._accumulation = steps
            self._replace(_ACCUMULATION, steps)
        if self._run_plan.samples_per_batch != self._script_plan.samples_per_batch:
            self._convert_batch_counts(samples)

    def _convert_batch_counts(self, samples: int | None) -> None:
        """Limit each epoch to ``samples``, if given, and convert the validation interval."""
        if samples is not None and not self._is_converted_by_script(_LIMIT_TRAIN_BATCHES):
            self._replace(
                _LIMIT_TRAIN_BATCHES, math.ceil(samples / self._script_plan.samples_per_batch)
            )
        self._planned_interval = self._validation_interval()
        if self._planned_interval is not None:
            # Lightning would reject an interval that exceeds the shorter epoch.
            self._replace(_VAL_CHECK_INTERVAL, 1)

    def start_training(self) -> None:
        """Report the usable sizes again, now that the schedulers exist."""
        if self._accumulation is not None:
            self._apply_constraints()

    def check_accumulation(self) -> None:
        """Restrict the job to the planned world size if the script has changed the accumulation."""
        has_changed = self._trainer.accumulate_grad_batches != self._accumulation
        if has_changed and self._constraints.fixed_size_reason is None:
            self._apply_constraints(fixed_size_reason=_CHANGING_ACCUMULATION)

    def schedule_validation(self) -> None:
        """Make Lightning validate after the next batch if it completes an interval's samples."""
        if self._planned_interval is None:
            return

        trainer = self._trainer
        started = _compat.started_batches(trainer)
        spans_epochs = trainer.check_val_every_n_epoch is None
        epoch_length = None
        if math.isfinite(trainer.num_training_batches):
            epoch_length = self._planned_batches
        if spans_epochs and epoch_length is None:
            started = _compat.total_started_batches(trainer)

        before = self._to_planned(started)
        after = self._to_planned(started + 1)
        if epoch_length is not None:
            # The padding of the last batch depends on the world size.
            if started + 1 == trainer.num_training_batches:
                after = epoch_length
            if spans_epochs:
                before += trainer.current_epoch * epoch_length
                after += trainer.current_epoch * epoch_length

        is_due = ends_interval(self._planned_interval, before=before, after=after)
        # Lightning validates when the batch number is a multiple of this: always, or never.
        trainer.val_check_batch = 1 if is_due else sys.maxsize

    def _apply_constraints(self, **changes: Any) -> int:
        """Update the constraints, report the usable sizes, and return the accumulation.

        This ends the attempt if the current world size is not usable.
        """
        reason = self._fixed_accumulation_reason()
        self._constraints = dataclasses.replace(
            self._constraints, fixed_accumulation_reason=reason, **changes
        )
        return self._planner.apply(self._run_plan, self._script_plan, self._constraints)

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

    def _is_converted_by_script(self, name: str) -> bool:
        """Return whether the script has adapted a setting to the world size by itself."""
        adapts = self._script_plan.global_batch_size == self._run_plan.global_batch_size
        return adapts and self._script_plan.batch_counts.get(
            name
        ) != self._run_plan.batch_counts.get(name)

    def _to_planned(self, batches: int) -> int:
        return batches * self._script_plan.samples_per_batch // self._run_plan.samples_per_batch

    def _planned_length(self, loader: Any) -> int | None:
        """Return the length that a loader has at the world size of the plan."""
        if not skipping.can_redistribute(loader):
            length = skipping.length(loader)
            return None if length is None else self._to_planned(length)
        plan = self._run_plan
        replicas = plan.world_size // plan.model_parallel_size
        share = _divide(len(loader.sampler.dataset), replicas, drop_last=loader.sampler.drop_last)
        # A reloaded loader may have another batch size than the first one.
        batch_size = loader.batch_size * plan.micro_batch_size // self._script_plan.micro_batch_size
        return _divide(share, max(1, batch_size), drop_last=loader.drop_last)

    def _apply_batch_limit(self, length: int | None) -> int | None:
        """Apply ``limit_train_batches``, a count or a fraction, to a planned epoch length."""
        limit = self._trainer.limit_train_batches
        if not isinstance(limit, int):
            return None if length is None else int(length * limit)
        if self._is_converted_by_script(_LIMIT_TRAIN_BATCHES):
            limit = self._to_planned(limit)
        return limit if length is None else min(length, limit)

    def _validation_interval(self) -> int | None:
        """Return the interval in planned batches, or ``None`` if it needs no conversion."""
        if _compat.validates_by_time(self._trainer) or self._is_converted_by_script(
            _VAL_CHECK_INTERVAL
        ):
            return None
        interval = self._trainer.val_check_interval
        if isinstance(interval, int):
            return interval
        if interval == 1.0 or self._planned_batches is None:
            return None
        return max(1, int(self._planned_batches * interval))

    def _replace(self, name: str, value: int) -> None:
        self._replaced_settings[name] = getattr(self._trainer, name), value
        setattr(self._trainer, name, value)

    def _restore(self, name: str) -> None:
        """Undo the replacement of a setting, unless the script has since assigned a new value."""
        if name in self._replaced_settings:
            original, replacement = self._replaced_settings.pop(name)
            if getattr(self._trainer, name) == replacement:
                setattr(self._trainer, name, original)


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


def _divide(count: int, divisor: int, *, drop_last: bool) -> int:
    return count // divisor if drop_last else math.ceil(count / divisor)

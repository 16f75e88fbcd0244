"""Converts the settings of a ``Trainer`` that count batches to the current world size.

A run's *planned* world size is the size for which its batch settings were written. Suppose that a
run of 4 ranks continues on 2. A batch of all ranks now has half as many samples, so each setting
that counts batches must double::

                              4 ranks (planned)   2 ranks
    accumulate_grad_batches   2                   4
    limit_train_batches       100                 200
    batches per validation    10                  20

``run_plan`` holds the left column. ``script_plan`` holds the settings that the script has passed at
the current world size, before any conversion.

Some scripts cannot be converted, such as those with manual optimization. The ranks then report
which world sizes are usable. See `batch_units` and docs/design/resizing.md.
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


class _Override:
    """A temporary replacement of one setting of a ``Trainer``."""

    def __init__(self, trainer: Any, name: str) -> None:
        self._trainer = trainer
        self._name = name
        self._original: Any = None
        self._replacement: int | None = None

    def apply(self, value: int) -> None:
        """Replace the script's value."""
        assert self._replacement is None, f"{self._name} is already overridden"
        self._original = getattr(self._trainer, self._name)
        self._replacement = value
        setattr(self._trainer, self._name, value)

    def restore(self) -> None:
        """Undo any replacement, unless the script has since assigned a new value."""
        if self._replacement is None:
            return
        if getattr(self._trainer, self._name) == self._replacement:
            setattr(self._trainer, self._name, self._original)
        self._replacement = None


class BatchSettings:
    """Overrides a Trainer's settings during one ``fit``, so that each step keeps its samples.

    The methods are called in this order:

    1. :meth:`estimate_accumulation`, before the ``setup`` hooks.
    2. :meth:`adapt_to` inside :meth:`creating_loader`, and again for each new training loader.
    3. :meth:`start_training`, once the schedulers exist.
    4. :meth:`check_accumulation` and :meth:`schedule_validation`, before each batch.
    5. :meth:`restore`, after ``fit``.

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
        # The accumulation is an estimate until the first loader exists.
        self._accumulation_override = _Override(trainer, _ACCUMULATION)
        # The batch limit is computed again for each new loader.
        self._batch_limit_override = _Override(trainer, _LIMIT_TRAIN_BATCHES)
        # The validation interval is overridden only inside `creating_loader`.
        self._validation_interval_override = _Override(trainer, _VAL_CHECK_INTERVAL)
        self._validation: ValidationSchedule | None = None  # None if Lightning's own is correct.
        self._expected_accumulation: int | None = None  # The value for the first loader.
        self._adaptation: _Adaptation | None = None  # None until the first loader exists.

        # The batch size is unknown until a loader exists, so the estimate assumes the saved size.
        planner = handle.batch_planner
        micro_batch_size = 1 if planner.saved is None else planner.saved.micro_batch_size
        self._estimate = self._choose_units(micro_batch_size)
        self.is_resized = self._estimate.run_plan.world_size != trainer.world_size

    def estimate_accumulation(self) -> None:
        """Set a preliminary accumulation, from which the ``setup`` hooks may compute a schedule."""
        plan = self._estimate.run_plan
        script = self._estimate.script_plan
        steps, remainder = divmod(plan.global_batch_size, script.samples_per_batch)
        keeps_global_batch = remainder == 0
        is_adapted_by_script = script.accumulation_steps != plan.accumulation_steps
        if is_adapted_by_script or not keeps_global_batch:
            return
        # Lightning rejects accumulation with manual optimization.
        if self._trainer.lightning_module.automatic_optimization:
            self._accumulation_override.apply(steps)

    def restore(self) -> None:
        """Return all settings to the script's values."""
        self._accumulation_override.restore()
        self._batch_limit_override.restore()

    @contextmanager
    def creating_loader(self) -> Iterator[None]:
        """Enclose Lightning's preparation of the training loader, which calls :meth:`adapt_to`."""
        try:
            yield
        finally:
            self._validation_interval_override.restore()

    def adapt_to(self, loader: Any) -> None:
        """Convert the settings for a new training loader.

        If they cannot be converted for the current world size, this call does not return: the rank
        reports the usable sizes, and its agent stops it.
        """
        self._batch_limit_override.restore()
        if self._adaptation is None:
            self._accumulation_override.restore()
            units = self._choose_units(_batch_size(loader))
            self._adaptation = _Adaptation(self._trainer, self._handle, units, loader)

        adaptation = self._adaptation
        epoch = adaptation.plan_epoch(loader)
        adaptation.constrain_to_loader(loader, epoch)
        accumulation = adaptation.enforce_constraints()
        if adaptation.changes_batch_counts:
            self._convert_batch_counts(adaptation, epoch)
        if self._expected_accumulation is None:
            self._expected_accumulation = accumulation
            self._accumulation_override.apply(accumulation)

    def _convert_batch_counts(self, adaptation: _Adaptation, epoch: _PlannedEpoch) -> None:
        limit = adaptation.batch_limit(epoch)
        if limit is not None:
            self._batch_limit_override.apply(limit)
        self._validation = adaptation.validation_schedule(epoch)
        if self._validation is not None:
            # Lightning would reject an interval that exceeds the shorter epoch.
            self._validation_interval_override.apply(1)

    def start_training(self) -> None:
        """Report the usable sizes again, now that the schedulers exist."""
        if self._adaptation is not None:
            self._adaptation.enforce_constraints()

    def check_accumulation(self) -> None:
        """Restrict the job to the planned world size if the script has changed the accumulation."""
        assert self._adaptation is not None
        if self._trainer.accumulate_grad_batches != self._expected_accumulation:
            self._adaptation.require_planned_size(_CHANGING_ACCUMULATION)

    def schedule_validation(self) -> None:
        """Make Lightning validate after the next batch if it completes an interval's samples."""
        if self._validation is not None:
            self._validation.apply(self._trainer)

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


@dataclasses.dataclass(frozen=True, slots=True)
class _PlannedEpoch:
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


class _Adaptation:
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

    def plan_epoch(self, loader: Any) -> _PlannedEpoch:
        """Return the epoch that a loader would have at the planned world size."""
        length = self._units.planned_length(loader)
        batches = self._limited_length(length)
        drops_last = skipping.can_redistribute(loader) and loader.drop_last
        return _PlannedEpoch(
            batches,
            self._units.run_plan.samples_per_batch,
            may_omit_samples=drops_last or batches != length,
        )

    def batch_limit(self, epoch: _PlannedEpoch) -> int | None:
        """Return the converted ``limit_train_batches``, or None to keep the script's."""
        if epoch.sample_limit is None or self._units.is_converted_by_script(_LIMIT_TRAIN_BATCHES):
            return None
        return math.ceil(epoch.sample_limit / self._units.script_plan.samples_per_batch)

    def validation_schedule(self, epoch: _PlannedEpoch) -> ValidationSchedule | None:
        """Return the converted schedule of the validation, or None to keep Lightning's."""
        interval = self._planned_validation_interval(epoch.batches)
        if interval is None:
            return None
        return ValidationSchedule(self._units, interval, epoch.batches)

    def constrain_to_loader(self, loader: Any, epoch: _PlannedEpoch) -> None:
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

    def _limited_length(self, length: int | None) -> int | None:
        """Apply ``limit_train_batches``, a count or a fraction, to a planned epoch length."""
        limit = self._trainer.limit_train_batches
        if not isinstance(limit, int):
            return None if length is None else int(length * limit)
        if self._units.is_converted_by_script(_LIMIT_TRAIN_BATCHES):
            limit = self._units.to_planned(limit)
        return limit if length is None else min(length, limit)

    def _planned_validation_interval(self, planned_batches: int | None) -> int | None:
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

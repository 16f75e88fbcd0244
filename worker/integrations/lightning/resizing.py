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

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from torch.utils.data import DataLoader

from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.batch_plan import BatchPlan

from .adaptation import (
    CHANGING_ACCUMULATION,
    LIMIT_TRAIN_BATCHES,
    VAL_CHECK_INTERVAL,
    Adaptation,
    PlannedEpoch,
)
from .batch_units import BatchUnits, ValidationSchedule

_ACCUMULATION = "accumulate_grad_batches"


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
            describe, if it differs from the current world size.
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
        self._batch_limit_override = _Override(trainer, LIMIT_TRAIN_BATCHES)
        # The validation interval is overridden only inside `creating_loader`.
        self._validation_interval_override = _Override(trainer, VAL_CHECK_INTERVAL)
        self._validation: ValidationSchedule | None = None  # None if Lightning's own is correct.
        self._expected_accumulation: int | None = None  # The value for the first loader.
        self._adaptation: Adaptation | None = None  # None until the first loader exists.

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
        """Return the accumulation and the batch limit to the script's values."""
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
        # The conversion reads the script's values, so the earlier overrides are undone first.
        self._batch_limit_override.restore()
        if self._adaptation is None:
            self._adapt_to_first(loader)
        else:
            self._convert(self._adaptation, loader)

    def _adapt_to_first(self, loader: Any) -> None:
        """Convert the settings, and replace the estimated accumulation for the rest of ``fit``."""
        self._accumulation_override.restore()
        units = self._choose_units(_batch_size(loader))
        self._adaptation = Adaptation(self._trainer, self._handle, units, loader)
        accumulation = self._convert(self._adaptation, loader)
        self._expected_accumulation = accumulation
        self._accumulation_override.apply(accumulation)

    def _convert(self, adaptation: Adaptation, loader: Any) -> int:
        """Convert the settings that depend on a loader, and return the required accumulation."""
        epoch = adaptation.plan_epoch(loader)
        adaptation.constrain_to_loader(loader, epoch)
        accumulation = adaptation.enforce_constraints()
        if adaptation.changes_batch_counts:
            self._convert_batch_counts(adaptation, epoch)
        return accumulation

    def _convert_batch_counts(self, adaptation: Adaptation, epoch: PlannedEpoch) -> None:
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
            self._adaptation.require_planned_size(CHANGING_ACCUMULATION)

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
            name: getattr(trainer, name, None) for name in (LIMIT_TRAIN_BATCHES, VAL_CHECK_INTERVAL)
        }
        counts = {name: value for name, value in settings.items() if isinstance(value, int)}
        model_parallel = max(1, trainer.world_size // _replicas(trainer))
        # Lightning also accepts 4.0 or a NumPy integer.
        accumulation = int(trainer.accumulate_grad_batches)
        return BatchPlan(trainer.world_size, micro_batch_size, accumulation, model_parallel, counts)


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

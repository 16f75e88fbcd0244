"""Derives the optimizer steps of a ``fit`` from its batches."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from reknit._utils.errors import UsageError
from reknit.worker.state.loops.trainer_loops import TrainerLoops

from . import _compat


class StepReporter:
    """Reports each step to ``State`` once the step's validation and saves are complete."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._optimizers: list[Any] = []
        # A step is counted only when the next one starts, so one is uncounted once this is True.
        self._has_run_batch = False
        self._has_saved = False

    def save_checkpoint(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Wrap ``Trainer.save_checkpoint``, which is collective, so that a snapshot follows."""
        original(*args, **kwargs)
        self._has_saved = True

    def record_optimizers(self) -> dict[str, Any]:
        """Remember the optimizers that all steps must use, and return them by item name."""
        self._optimizers = list(self._trainer.optimizers)
        optimizers = {}
        for index, optimizer in enumerate(self._optimizers):
            name = f"optimizer_{index}" if index else "optimizer"
            optimizers[name] = optimizer
        return optimizers

    def start_batch(self, loops: TrainerLoops) -> None:
        """Count the previous step if this batch starts a new one. That may take a snapshot."""
        trainer = self._trainer
        started = _compat.started_batches(trainer)
        starts_step = started % trainer.accumulate_grad_batches == 0
        if starts_step and self._has_run_batch:
            self._reject_replaced_optimizers()
            # The end of an epoch, with its hooks and validation, makes a step unusually long.
            has_ended_epoch = started == 0
            if self._has_saved:
                loops.mark_save()
            loops.step_completed(irregular=has_ended_epoch or self._has_saved)
            self._has_saved = False

        self._has_run_batch = True
        loops.start_step()

    def finish(self, loops: TrainerLoops) -> None:
        """Count the last step, and write the final checkpoint unless the fit stops early."""
        if self._trainer.should_stop and self._has_run_batch:
            # A callback may have stopped for a time limit, and expect to continue later.
            loops.stop_early(has_uncounted_step=True)
        else:
            loops.finish(has_uncounted_step=self._has_run_batch)

    def _reject_replaced_optimizers(self) -> None:
        if self._trainer.optimizers != self._optimizers:
            raise UsageError(
                "reknit.lightning.attach does not support replacing the optimizers during training",
                hint=(
                    "create all optimizers in configure_optimizers, or call fit once for each stage"
                ),
            )

"""A Lightning Trainer whose `fit` method trains in ring mode.

Use it by replacing `from lightning import Trainer` with `from reknit.lightning import Trainer`.
"""

from __future__ import annotations

import os
from typing import Any

import lightning

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.integrations.accumulation_steps import processes
from reknit.worker.integrations.coordinated_saves import CoordinatedSaves
from reknit.worker.process import script_misuse
from reknit.worker.ring.training.ring_api import join

from . import _compat, csv_writer, unsupported_options
from .epoch_loop import RingEpochLoop, Stopped
from .strategy import RingStrategy


class RingTrainer(lightning.Trainer):  # type: ignore[misc]
    """A `lightning.Trainer` for ring mode. `accumulate_grad_batches` limits how many workers can share a step."""

    accumulate_grad_batches: int

    @property
    def received_sigterm(self) -> bool:
        """Whether SIGTERM was received. Always False during `fit` under `reknit run`, which handles the signal."""
        in_ring = bool(os.environ.get(WORKER)) and self.state.fn == "fit"
        return not in_ring and super().received_sigterm

    def fit(self, model: lightning.LightningModule, *args: Any, **options: Any) -> None:
        """Train in ring mode, with the arguments of `lightning.Trainer.fit`. A script can call this only once.

        Raises:
            UnsupportedInRingMode: If the script uses a feature that ring mode does not support.
        """
        unsupported_options.check(self, model)
        before = self.fit_loop.epoch_loop
        loop = self.fit_loop.epoch_loop = RingEpochLoop(self, before.min_steps, before.max_steps)
        strategy = RingStrategy.take(self.strategy)
        context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
        if context is not None:
            self._scale_batch_counts(processes(context))
            strategy.set_main_process(is_main=False)  # There is no main process before the first step.
        if context is not None and context.keep_best:
            script_misuse.warn_once(
                "keep_best",
                "--keep-best has no effect with Lightning, because it requires ring.evaluate; use "
                "ModelCheckpoint(monitor=…)",
            )
        with join() as ring:
            loop.ring = ring
            if not any(map(_compat.saves_by_time, self.callbacks)):  # Workers would disagree on time-based saves.
                strategy.saves = CoordinatedSaves(ring._session)  # noqa: SLF001 - Internal to reknit.
            for logger in self.loggers if context is not None else ():
                _compat.set_default_version(logger, ring.run)  # Otherwise each worker takes the next free number.
            csv_writer.enable_append(self.loggers if context is not None else ())
            try:
                super().fit(model, *args, **options)
            except Stopped as error:
                raise error.__cause__ or error from None
            loop.end()

    def _scale_batch_counts(self, times: int) -> None:
        """Multiply the Trainer options that count batches by `times`, the emulated world size."""
        self.accumulate_grad_batches *= times
        for name in ("val_check_interval", "limit_train_batches"):
            if isinstance(getattr(self, name), int) and not isinstance(getattr(self, name), bool):
                setattr(self, name, getattr(self, name) * times)

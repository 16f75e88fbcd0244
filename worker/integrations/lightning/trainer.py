"""Lightning's Trainer whose `fit` trains in a ring.

from reknit.lightning import Trainer  # in place of `from lightning import Trainer`
"""

from __future__ import annotations

import os
from typing import Any

import lightning

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.worker.integrations.accumulation_steps import processes
from reknit.worker.integrations.lead_saves import LeadSaves
from reknit.worker.process import script_misuse
from reknit.worker.training.ring_api import join

from . import _compat, csv_writer, unsupported_options
from .epoch_loop import RingEpochLoop, Stopped
from .strategy import RingStrategy


class RingTrainer(lightning.Trainer):  # type: ignore[misc]
    """As `lightning.Trainer`; `accumulate_grad_batches` says how many workers can take part."""

    accumulate_grad_batches: int

    @property
    def received_sigterm(self) -> bool:
        """The ring lets a worker go at a step's end; Lightning would break off a validation that the others finish."""
        in_ring = bool(os.environ.get(WORKER)) and self.state.fn == "fit"
        return not in_ring and super().received_sigterm

    def fit(self, model: lightning.LightningModule, *args: Any, **options: Any) -> None:
        """Train, as `lightning.Trainer.fit`; once in a script.

        Raises:
            UnsupportedInRingMode: If the script uses a feature that ring mode does not support.
        """
        unsupported_options.check(self, model)
        before = self.fit_loop.epoch_loop
        loop = self.fit_loop.epoch_loop = RingEpochLoop(self, before.min_steps, before.max_steps)
        strategy = RingStrategy.take(self.strategy)
        context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
        if context is not None:
            self._stand_for(processes(context))
            strategy.be_lead(lead=False)  # nobody is before the first step
        if context is not None and context.keep_best:
            script_misuse.tell(
                "keep_best", "--keep-best goes by ring.evaluate and does nothing here: use ModelCheckpoint(monitor=…)"
            )
        with join() as ring:
            loop.ring = ring
            if not any(map(_compat.saves_by_time, self.callbacks)):  # each has its own clock
                strategy.saves = LeadSaves(ring._session)  # noqa: SLF001 - ours
            for logger in self.loggers if context is not None else ():
                _compat.set_default_version(logger, ring.run)  # Otherwise each worker takes the next free number.
            csv_writer.keep_rows(self.loggers if context is not None else ())
            try:
                super().fit(model, *args, **options)
            except Stopped as error:
                raise error.__cause__ or error from None
            loop.end()

    def _stand_for(self, times: int) -> None:
        """A step has the batches of so many processes; what counts batches was meant for each of them."""
        self.accumulate_grad_batches *= times
        for name in ("val_check_interval", "limit_train_batches"):
            if isinstance(getattr(self, name), int) and not isinstance(getattr(self, name), bool):
                setattr(self, name, getattr(self, name) * times)

"""Lightning's loop over the batches of an epoch, as a loop over the steps of the ring.

The run is the one that a single process would do with `accumulate_grad_batches` batches a step. Lightning's counters
count batches as ever; here they go on by a whole step at once. `on_train_batch_start` and `on_train_batch_end` are
called once a step.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import torch
from lightning.pytorch.callbacks import ModelCheckpoint, ProgressBar
from lightning.pytorch.loops.optimization.automatic import ClosureResult

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.data import content_digest
from reknit.worker.integrations.accumulation_steps import MicroBatches
from reknit.worker.integrations.loader import first_batch, ring_loader
from reknit.worker.integrations.user_attributes import AttributeCheck, named_callbacks
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import Interrupted
from reknit.worker.training.ring_api import Ring
from reknit.worker.training.step_api import Step

from . import _compat, csv_writer, unsupported_options
from .logged_values import LoggedValues
from .metric_buffers import MetricBuffers
from .strategy import RingStrategy
from .trainer_state import SAVE_HINT, Progress, saved_names


class Stopped(Exception):
    """The run was stopped: Lightning takes a KeyboardInterrupt for a reason to end the process with an error."""


class RingEpochLoop(_compat.TrainingEpochLoop):  # type: ignore[misc]
    """See the module."""

    ring: Ring  # set before `Trainer.fit` begins
    _steps: Iterator[Step] | None = None
    _last: Step | None = None
    _total = 0
    _batches: MicroBatches
    _logged: LoggedValues
    _metrics: MetricBuffers
    _attribute_check: AttributeCheck
    _batch: Any = None  # for hooks: the newest that this worker has computed, or some other one

    def on_run_start(self, data_fetcher: Any) -> None:
        """An epoch begins: its batches come by the ring, and not from processes that Lightning has begun already."""
        _compat.stop_loader(data_fetcher)

    def advance(self, data_fetcher: Any) -> None:  # noqa: ARG002 - as in the library
        """Train one step."""
        trainer = self.trainer
        step = self._next()
        index = self._enter(step)
        self._attribute_check.before_step()
        connector = _compat.logger_connector(trainer)
        connector.on_batch_start(self._batch)
        before = content_digest.digest(self._batch) if step.index < script_misuse.EARLY else 0
        if _compat.call_hook(trainer, "on_train_batch_start", self._batch, index) == -1:
            raise UnsupportedInRingMode(
                f"on_train_batch_start has ended epoch {step.epoch + 1} in step {step.index}: here it uses each sample",
                hint="set trainer.should_stop to end the run, or train on fewer samples",
            )
        if before and content_digest.digest(self._batch) != before:
            raise UnsupportedInRingMode(
                "on_train_batch_start changes the batch, and is called once a step here, not for each batch",
                hint="change it in on_after_batch_transfer, which returns it, or in training_step",
            )
        found: list[torch.Tensor] = []

        def closure() -> torch.Tensor:
            found[:] = [self._accumulate(step, index)]
            return found[0]

        _compat.optimizer_step(self, index, closure)
        self.update_lr_schedulers("step", update_plateau_schedulers=False)
        if step.ends_epoch:
            self.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        outputs, index = {"loss": found[0]} if found else {}, self.batch_idx
        _compat.call_hook(trainer, "on_train_batch_end", outputs, self._batch, index)
        connector.on_batch_end()
        connector.update_train_step_metrics()

    def _accumulate(self, step: Step, index: int) -> torch.Tensor:
        """Compute this worker's micro-batches; afterwards the gradient is there, on each worker."""
        trainer, module = self.trainer, self.trainer.lightning_module
        _compat.zero_grad(self, trainer.optimizers[0], index)
        begun = step.index
        self._metrics.begin()
        with self._logged.taken(step):
            for raw in step:
                batch = trainer.precision_plugin.convert_input(raw)
                batch = _compat.before_batch_transfer(module, batch)
                self._batch = batch = _compat.batch_to_device(trainer, batch)
                self._logged.begin(batch)
                number = self._batches.before(step.index) + self.ring._session.slot  # noqa: SLF001 - reknit's own
                kept = unsupported_options.lengths(module)
                output = _compat.training_step(self, batch, number)
                unsupported_options.check_kept(module, kept, step.index)
                loss = ClosureResult.from_training_step_output(output).closure_loss
                if loss is None:
                    raise UnsupportedInRingMode(
                        f"training_step returned None for batch {number}: a step is made of as many batches each time",
                        hint="return a loss of zero, such as 0 * loss, or leave out such samples in the dataset",
                    )
                _compat.call_hook(trainer, "on_before_backward", loss)
                # the library divides each by `accumulate_grad_batches`, also in a last step that has fewer
                used = self._batches.of(step.index)
                share = loss if used == self._batches.slots else loss * (used / self._batches.slots)
                step.backward(share, weight=1, scaler=getattr(trainer.precision_plugin, "scaler", None))
        if step.index != begun:  # this worker was left out for a while, and is in a later step now
            self._enter(step)
            self.automatic_optimization.optim_progress.optimizer.step.total.ready += 1
        used = self._batches.of(step.index)
        self._metrics.end(step.index)
        if not step.passes:
            with _compat.in_hook(module, "training_step"):
                self._logged.tell(step, used)
        _compat.call_hook(trainer, "on_after_backward")
        return torch.tensor((step.loss or 0.0) * self._batches.slots / used, device=module.device)

    # -------------------------------------------------------------------------------------------- the place in the run

    def _next(self) -> Step:
        if self._steps is None:
            self._begin()
        assert self._steps is not None
        try:
            step = next(self._steps)
        except StopIteration:  # a run that is over already
            self.trainer.fit_loop.epoch_progress.current.processed = self.trainer.max_epochs
            raise
        except Interrupted as error:
            raise Stopped from error
        if self._last is None:
            self._batches.say(self.ring, "accumulate_grad_batches")
        self._last = step
        strategy = self.trainer.strategy
        if strategy.lead != self.ring.lead:
            strategy.be_lead(lead=self.ring.lead)
            self._show_progress()
            if strategy.lead and step.index == 0:
                csv_writer.begin_run(self.trainer.loggers)
        return step

    def _begin(self) -> None:
        """Take part in the ring: optimizer, schedules and callbacks are there."""
        trainer, module = self.trainer, self.trainer.lightning_module
        strategy: RingStrategy = trainer.strategy
        loader = trainer.train_dataloader
        unsupported_options.check_loader(trainer, loader)
        self._batches = MicroBatches(trainer.accumulate_grad_batches, int(trainer.num_training_batches))
        loader = ring_loader(loader, self._batches.epoch)
        self._batch = _compat.batch_to_device(trainer, first_batch(loader))
        self._logged = LoggedValues(module)
        for callback in trainer.callbacks:
            if isinstance(callback, ModelCheckpoint):
                strategy.look_at(callback)
        schedulers = {f"scheduler{n}": config.scheduler for n, config in enumerate(trainer.lr_scheduler_configs)}
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        tracked = {"model": module, "optimizer": trainer.optimizers[0], **schedulers}
        tracked |= {"scaler": scaler} if scaler is not None else {}
        state = self.ring._session.tracked  # noqa: SLF001 - reknit's own
        saved = functools.partial(saved_names, state)
        self._attribute_check = AttributeCheck(self._users_objects, saved, state, SAVE_HINT)
        self.ring.track(**tracked, progress=Progress(trainer), own=self._attribute_check)
        self._metrics = MetricBuffers(self.ring, module)
        done = self.global_step  # not 0 with `ckpt_path`
        epochs = trainer.max_epochs if trainer.max_epochs > 0 else -(-trainer.max_steps // self._batches.steps)
        self._total = epochs * self._batches.steps
        seed = torch.initial_seed() & 0x7FFFFFFF
        self._steps = self._batches.ring_steps(self.ring, loader, epochs=epochs, seed=seed, done=done)

    def _users_objects(self) -> dict[str, Any]:
        """What may be of a class of the user's, by name."""
        parts = {"module": self.trainer.lightning_module, "datamodule": self.trainer.datamodule}
        found = {**parts, **named_callbacks(self.trainer.callbacks)}
        return {name: one for name, one in found.items() if one is not None}

    def _enter(self, step: Step) -> int:
        """Put the library's counters where the ring is; returns the number of the step's last batch in its epoch."""
        trainer, batches = self.trainer, self.batch_progress
        before, used = self._batches.before(step.index), self._batches.of(step.index)
        done = step.epoch * self._batches.epoch + before + used
        for counts, value in ((batches.current, before + used), (batches.total, done)):
            counts.ready = counts.started = counts.processed = counts.completed = value
        batches.is_last_batch = step.ends_epoch
        epochs = trainer.fit_loop.epoch_progress
        for counts in (epochs.current, epochs.total):
            counts.ready = counts.started = step.epoch + 1
            counts.processed = counts.completed = step.epoch
        steps = self.automatic_optimization.optim_progress.optimizer.step.total
        steps.ready = steps.completed = step.index
        _compat.set_logged_step(self, step.index)
        if before:  # The values that this epoch has logged so far came with the state.
            _compat.keep_epoch_results(trainer)
        return before + used - 1

    def _show_progress(self) -> None:
        """The bar is the lead's."""
        if self.trainer.strategy.lead:
            for callback in self.trainer.callbacks:
                if isinstance(callback, ProgressBar):
                    callback.enable()
                    callback.on_train_start(self.trainer, self.trainer.lightning_module)
                    callback.on_train_epoch_start(self.trainer, self.trainer.lightning_module)

    def end(self) -> None:
        """All have come to the end of their loop, and what was saved on the way is on disk."""
        steps, last, self._steps, self._last = self._steps, self._last, None, None
        if steps is not None and last is not None:
            if last.index + 1 == self._total:
                next(steps, None)
            steps.close()  # type: ignore[attr-defined]
            self.trainer.strategy.be_lead(lead=self.ring.lead)
            self._attribute_check.check()

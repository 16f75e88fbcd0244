"""Replaces Lightning's loop over the batches of an epoch with a loop over ring-mode steps.

Training is equivalent to a single process that accumulates `accumulate_grad_batches` batches per step. Lightning's
counters still count batches, but advance by a whole step at a time. `on_train_batch_start` and `on_train_batch_end` are
called once per step.
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any

import torch
from lightning.pytorch.callbacks import ModelCheckpoint, ProgressBar
from lightning.pytorch.loops.optimization.automatic import ClosureResult

from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.integrations.accumulation_steps import MicroBatches
from reknit.worker.integrations.loader import first_batch, ring_loader
from reknit.worker.integrations.user_attributes import AttributeCheck, named_callbacks
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import Interrupted
from reknit.worker.ring.training.ring_api import Ring
from reknit.worker.ring.training.step_api import Step
from reknit.worker.state import content_digest

from . import _compat, csv_writer, unsupported_options
from .logged_values import LoggedValues
from .metric_buffers import MetricBuffers
from .strategy import RingStrategy
from .trainer_state import SAVE_HINT, Progress, saved_names


class Stopped(Exception):
    """Raised in place of `KeyboardInterrupt` when the run is stopped, so that Lightning does not exit the process."""


class RingEpochLoop(_compat.TrainingEpochLoop):  # type: ignore[misc]
    """A Lightning epoch loop that runs one ring-mode step per iteration, with micro-batches divided among workers."""

    ring: Ring  # Set before `Trainer.fit` starts.
    _steps: Iterator[Step] | None = None
    _last: Step | None = None
    _total = 0
    _batches: MicroBatches
    _logged: LoggedValues
    _metrics: MetricBuffers
    _attribute_check: AttributeCheck
    _batch: Any = None  # The batch passed to hooks: this worker's latest, or an example batch.

    def on_run_start(self, data_fetcher: Any) -> None:
        """Stop the data loader iterator that Lightning started for this epoch, because reknit loads the batches."""
        _compat.stop_loader(data_fetcher)

    def advance(self, data_fetcher: Any) -> None:  # noqa: ARG002 - The signature is Lightning's.
        """Run one optimizer step, including its hooks and learning rate updates."""
        trainer = self.trainer
        step = self._next()
        index = self._enter(step)
        self._attribute_check.before_step()
        connector = _compat.logger_connector(trainer)
        connector.on_batch_start(self._batch)
        before = content_digest.digest(self._batch) if step.index < script_misuse.EARLY else 0
        if _compat.call_hook(trainer, "on_train_batch_start", self._batch, index) == -1:
            raise UnsupportedInRingMode(
                f"on_train_batch_start ended epoch {step.epoch + 1} early at step {step.index}, but ring mode "
                "trains on every sample of an epoch",
                hint="set trainer.should_stop to end the run, or train on fewer samples",
            )
        if before and content_digest.digest(self._batch) != before:
            raise UnsupportedInRingMode(
                "on_train_batch_start changes the batch, but ring mode calls this hook once per step, not once "
                "per batch",
                hint="modify the batch in on_after_batch_transfer or in training_step",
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
        """Compute this worker's micro-batches and all-reduce the gradients. Returns the loss of the step."""
        trainer, module = self.trainer, self.trainer.lightning_module
        _compat.zero_grad(self, trainer.optimizers[0], index)
        initial_step = step.index
        self._metrics.begin()
        with self._logged.intercept(step):
            for raw in step:
                batch = trainer.precision_plugin.convert_input(raw)
                batch = _compat.before_batch_transfer(module, batch)
                self._batch = batch = _compat.batch_to_device(trainer, batch)
                self._logged.begin(batch)
                number = self._batches.before(step.index) + self.ring._session.slot  # noqa: SLF001 - Internal to reknit.
                kept = unsupported_options.lengths(module)
                output = _compat.training_step(self, batch, number)
                unsupported_options.check_lists_unchanged(module, kept, step.index)
                loss = ClosureResult.from_training_step_output(output).closure_loss
                if loss is None:
                    raise UnsupportedInRingMode(
                        f"training_step returned None for batch {number}, but ring mode cannot skip batches",
                        hint="return a zero loss, such as 0 * loss, or filter such samples out of the dataset",
                    )
                _compat.call_hook(trainer, "on_before_backward", loss)
                # Lightning divides each loss by `accumulate_grad_batches`, even in a shorter last step.
                used = self._batches.of(step.index)
                share = loss if used == self._batches.slots else loss * (used / self._batches.slots)
                step.backward(share, weight=1, scaler=getattr(trainer.precision_plugin, "scaler", None))
        if step.index != initial_step:  # This worker was evicted, and has rejoined at a later step.
            self._enter(step)
            self.automatic_optimization.optim_progress.optimizer.step.total.ready += 1
        used = self._batches.of(step.index)
        self._metrics.end(step.index)
        if not step.passes:
            with _compat.in_hook(module, "training_step"):
                self._logged.publish(step, used)
        _compat.call_hook(trainer, "on_after_backward")
        return torch.tensor((step.loss or 0.0) * self._batches.slots / used, device=module.device)

    # ------------------------------------------------------------------------------------------- The position in the
    # run

    def _next(self) -> Step:
        if self._steps is None:
            self._start()
        assert self._steps is not None
        try:
            step = next(self._steps)
        except StopIteration:  # The run had already completed.
            self.trainer.fit_loop.epoch_progress.current.processed = self.trainer.max_epochs
            raise
        except Interrupted as error:
            raise Stopped from error
        if self._last is None:
            self._batches.print_step_size(self.ring, "accumulate_grad_batches")
        self._last = step
        strategy = self.trainer.strategy
        if strategy.is_main != self.ring.is_main_process:
            strategy.set_main_process(is_main=self.ring.is_main_process)
            self._show_progress()
            if strategy.is_main and step.index == 0:
                csv_writer.begin_run(self.trainer.loggers)
        return step

    def _start(self) -> None:
        """Register the Trainer's state with `ring.track`, and create the iterator over training steps.

        The optimizer and callbacks must already exist.
        """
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
                strategy.track_files_of(callback)
        schedulers = {f"scheduler{n}": config.scheduler for n, config in enumerate(trainer.lr_scheduler_configs)}
        scaler = getattr(trainer.precision_plugin, "scaler", None)
        tracked = {"model": module, "optimizer": trainer.optimizers[0], **schedulers}
        tracked |= {"scaler": scaler} if scaler is not None else {}
        state = self.ring._session.tracked  # noqa: SLF001 - The session is internal to reknit.
        saved = functools.partial(saved_names, state)
        self._attribute_check = AttributeCheck(self._user_objects, saved, state, SAVE_HINT)
        self.ring.track(**tracked, progress=Progress(trainer), own=self._attribute_check)
        self._metrics = MetricBuffers(self.ring, module)
        done = self.global_step  # Nonzero when resuming from `ckpt_path`.
        epochs = trainer.max_epochs if trainer.max_epochs > 0 else -(-trainer.max_steps // self._batches.steps)
        self._total = epochs * self._batches.steps
        seed = torch.initial_seed() & 0x7FFFFFFF
        self._steps = self._batches.ring_steps(self.ring, loader, epochs=epochs, seed=seed, done=done)

    def _user_objects(self) -> dict[str, Any]:
        """Return the LightningModule, data module and callbacks by name, to check them for unsaved attributes."""
        parts = {"module": self.trainer.lightning_module, "datamodule": self.trainer.datamodule}
        found = {**parts, **named_callbacks(self.trainer.callbacks)}
        return {name: value_ for name, value_ in found.items() if value_ is not None}

    def _enter(self, step: Step) -> int:
        """Set Lightning's progress counters for `step`, and return the index of its last batch within the epoch."""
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
        if before:  # The synced state includes the values logged so far in this epoch.
            _compat.keep_epoch_results(trainer)
        return before + used - 1

    def _show_progress(self) -> None:
        """Start the progress bar if this worker is the main process."""
        if self.trainer.strategy.is_main:
            for callback in self.trainer.callbacks:
                if isinstance(callback, ProgressBar):
                    callback.enable()
                    callback.on_train_start(self.trainer, self.trainer.lightning_module)
                    callback.on_train_epoch_start(self.trainer, self.trainer.lightning_module)

    def end(self) -> None:
        """Wait until all workers have left the training loop and pending checkpoints are on disk."""
        steps, last, self._steps, self._last = self._steps, self._last, None, None
        if steps is not None and last is not None:
            if last.index + 1 == self._total:
                next(steps, None)
            steps.close()  # type: ignore[attr-defined]
            self.trainer.strategy.set_main_process(is_main=self.ring.is_main_process)
            self._attribute_check.check()

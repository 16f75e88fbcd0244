"""Reports the steps of one ``Trainer.train()`` to ``State``, and resumes it at the saved batch."""

from __future__ import annotations

import enum
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from reknit._utils.errors import UsageError
from reknit.worker.integrations.own_checkpoints import RequestedCheckpoint
from reknit.worker.state.api import TrainerHandle
from reknit.worker.state.items.accelerate_items import unwrap_optimizer
from reknit.worker.state.items.held_modules import HeldModules, name_by_class
from reknit.worker.state.items.items import has_state_dict
from reknit.worker.state.loops.accelerate_loaders import WithIterator

from . import _compat, best_checkpoint, checkpoint_files, settings
from .progress import CallbackStates, TrainerPosition, TrainerProgress
from .subclass_state import BufferedGenerations, stateful_attributes

RESUME_ARGUMENT = "resume_from_checkpoint"
_NO_CHECKPOINT = "/dev/null"
"""A placeholder path, because the Trainer starts in mid-epoch only if it has a checkpoint path.

This path contains no files, so the Trainer loads nothing from it.
"""


class _Phase(enum.Enum):
    BEFORE_EPOCHS = enum.auto()
    IN_EPOCHS = enum.auto()  # From the first `run_epoch` on, which follows `before_epoch`.


class Training:
    """One call of ``train()``, from ``on_train_begin`` on.

    The constructor declares the items, and restores the Trainer's counters. Each epoch calls
    :meth:`before_epoch` and :meth:`run_epoch`, each step calls :meth:`start_step`, and
    :meth:`finish` ends the training. A completed step is *uncounted* until the next
    :meth:`start_step` reports it to ``State``, so that a snapshot includes its logs and evaluation.

    After a restart, the Trainer's loop still starts at epoch 0. If the state was saved 30 steps
    into epoch 2 of 5, :meth:`run_epoch` turns the Trainer's epoch 0 into the rest of epoch 2. It
    adds 2 (``_epoch_offset``) to each later epoch, and stops the Trainer after three iterations.

    Args:
        trainer: The ``Trainer``, which has created its optimizer and scheduler.
        handle: The ``State`` that saves the Trainer.
        requested_checkpoint: The script's ``resume_from_checkpoint``.
        skip_batches: Returns a loader without a number of leading batches.
        replay: Whether a resume loads the consumed batches again.

    Attributes:
        resumes: Whether a saved state was found.
        rotation: Deletes the Trainer's old checkpoints.
    """

    # The text that TRL's online trainers have generated. The first `before_epoch` sets this.
    _completions: BufferedGenerations

    def __init__(
        self,
        trainer: Any,
        handle: TrainerHandle,
        requested_checkpoint: RequestedCheckpoint,
        skip_batches: Callable[[Any, int], Any],
        *,
        replay: bool,
    ) -> None:
        self._trainer = trainer
        self._handle = handle
        self._replay = replay
        self._requested_checkpoint = requested_checkpoint
        self._skip_batches = skip_batches
        self._phase = _Phase.BEFORE_EPOCHS
        # Whether the uncounted step included an evaluation, so that its duration is not typical.
        self._was_irregular = False
        # The number of epochs by which the run is ahead of the Trainer's loop variable.
        self._epoch_offset = 0
        # The first epoch sets this to the start of training, moved back by the saved duration.
        self._start_time = 0.0
        # The loader of the running epoch, and its iterator once the first step has opened it.
        self._loader: Any = None
        self._batches: Iterator[Any] | None = None
        self._progress = TrainerProgress(trainer, self._requested_checkpoint.path)

        args = trainer.args
        self._loops = self._handle.start(**self._standard_items())
        for setting in settings.inexact_settings(trainer):
            self._loops.warn(setting)
        best_checkpoint.claim_directory(args, self._loops.report)

        self.resumes = self._loops.restore_counters(["trainer"])
        # The latest `global_step` that `State` has counted.
        self._counted_step = trainer.state.global_step
        self._check_requested_checkpoint()
        if self.resumes and args.should_save:
            checkpoint_files.remove_temporary_files(Path(args.output_dir))

        self.rotation = checkpoint_files.CheckpointRotation(trainer)
        # After the loss of all state, a restart at step 0 cannot be told from a new run.
        may_repeat_steps = (self.resumes or self._loops.is_first) and not self._loops.is_skipped
        if args.should_save and may_repeat_steps and not self._loops.follows_rollback:
            self.rotation.protect_later(self._loops.report)

    def _standard_items(self) -> dict[str, Any]:
        """Return the items that ``State`` saves for every Trainer."""
        trainer = self._trainer
        items = {
            "model": trainer.model_wrapped,
            "scheduler": trainer.lr_scheduler,
            "trainer": self._progress,
            "callbacks": CallbackStates(trainer),
            # The directory distinguishes the trainings of a script.
            "trainer_output_dir": ascii(trainer.args.output_dir),
        }
        if not trainer.is_deepspeed_enabled:  # The engine includes its optimizer.
            items["optimizer"] = unwrap_optimizer(trainer.optimizer)
        return items

    def before_epoch(self) -> None:
        """Start an epoch in ``State``, before the other callbacks run their hooks for it."""
        if self._phase is _Phase.BEFORE_EPOCHS:
            # The other callbacks have now run their `on_train_begin`.
            self._declare_attributes()
            self._loops.start()
            self._completions.discard_if_incomplete(self._loops.is_true_on_all)
        self._loops.start_epoch()

    def mark_irregular(self) -> None:
        """Record that the current step takes unusually long."""
        self._was_irregular = True

    def mark_save(self) -> None:
        """Record that the Trainer has saved a checkpoint on this rank."""
        self._loops.mark_save()

    def _check_requested_checkpoint(self) -> None:
        args = self._trainer.args
        path = self._requested_checkpoint.path
        if not self.resumes:
            self._requested_checkpoint.check_new_run()
        elif path is not None and args.process_index == 0:
            is_latest = checkpoint_files.is_latest(Path(path), Path(args.output_dir))
            self._requested_checkpoint.check_resume(
                self._progress.initial_path, is_latest=is_latest, report=self._loops.report
            )

    def _declare_attributes(self) -> None:
        """Declare what a subclass or a callback has added to the Trainer."""
        trainer = self._trainer
        declared = self._handle.declared_items
        callbacks = name_by_class(
            callback
            for callback in trainer.callback_handler.callbacks
            if not has_state_dict(callback)
        )
        items = stateful_attributes(trainer, declared.values(), self._loops.warn)
        owners = {"trainer": trainer, **callbacks}
        items["held_modules"] = HeldModules(
            owners, declared, self._loops.warn, self._loops.report_difference
        )
        self._completions = BufferedGenerations(trainer, self._loops.warn)
        items["buffered_generations"] = self._completions

        self._handle.declare(**items)
        for name in items:
            # These items need not load all that they save, for example after a resize.
            self._handle.skip_restore_check(name)
        # `TrainerProgress` also saves the Trainer's arguments, which may change between runs.
        self._handle.skip_restore_check("trainer")

    def run_epoch(self, epoch: _compat.Epoch, original: Callable[[_compat.Epoch], object]) -> None:
        """Run the saved or the next epoch, or stop if the saved run has finished.

        ``original`` is the Trainer's loop over one epoch. It receives an empty loader, because the
        patched ``get_batch_samples`` reads from the iterator that :meth:`start_step` returns.
        """
        trainer = self._trainer
        is_first = self._phase is _Phase.BEFORE_EPOCHS
        if is_first:
            self._phase = _Phase.IN_EPOCHS
            self._start_time = epoch.start_time - self._progress.position.seconds
        if self._progress.is_extended():
            self._extend(epoch.num_update_steps_per_epoch)
        if self._progress.position.finished:
            trainer.control.should_training_stop = True
            return

        continues = is_first and self.resumes
        epoch = self._continue_epoch(epoch) if continues else self._record_new_epoch(epoch)
        self._batches = None
        self._loader = self._epoch_loader(epoch)

        # The Trainer must not create a second iterator, which would draw a seed and start workers.
        empty_loader = WithIterator(self._loader, lambda: iter(()))
        trained_steps = trainer.state.global_step - self._progress.position.first_step
        try:
            if trained_steps >= epoch.num_update_steps_per_epoch:
                # The dataset has shrunk, so the Trainer would end the epoch without requesting a
                # batch. The loader must still be opened, because that completes the resume.
                # No batch is read, so a changed batch size does not matter here.
                self._loops.open_batches(self._loader, replay=self._replay)
            original(epoch._replace(train_dataloader=empty_loader, start_time=self._start_time))
        except BaseException:
            self._loops.close()
            raise

        self._loops.end_epoch()
        self._batches = None
        self._loader = None
        # The Trainer's loop variable is behind, so its own limit would allow too many epochs.
        if self._epoch_offset and epoch.epoch + 1 >= trainer.state.num_train_epochs:
            trainer.control.should_training_stop = True

    def _epoch_loader(self, epoch: _compat.Epoch) -> Any:
        """Return the epoch's loader, without the batches that an earlier run has trained on.

        Such batches exist if the run started from a Trainer checkpoint in mid-epoch, or extends a
        finished run. ``State`` skips the batches that this run has consumed itself.
        """
        loader = epoch.train_dataloader
        if skipped_steps := self._progress.position.skipped_steps:
            accumulation = self._trainer.args.gradient_accumulation_steps
            loader = self._skip_batches(loader, skipped_steps * accumulation)
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(epoch.epoch)
        return loader

    def _extend(self, steps_per_epoch: int) -> None:
        """Continue a finished run whose limit the script has raised."""
        state = self._trainer.state
        self._progress.position = self._progress.position.extended(
            state.global_step, steps_per_epoch
        )
        self._loops.report(
            f"extending the finished run from {state.global_step} to {state.max_steps} steps; the "
            "learning rate now follows the schedule of the longer run"
        )

    def _record_new_epoch(self, epoch: _compat.Epoch) -> _compat.Epoch:
        """Record the position of an epoch that no snapshot has reached."""
        trainer = self._trainer
        skipped = 0
        if epoch.resume_from_checkpoint is not None and epoch.epoch == epoch.epochs_trained:
            accumulation = trainer.args.gradient_accumulation_steps
            skipped = epoch.steps_trained_in_current_epoch // accumulation
        number = epoch.epoch + self._epoch_offset
        first_step = trainer.state.global_step - skipped
        self._progress.position = TrainerPosition(number, first_step, skipped_steps=skipped)
        return epoch._replace(epoch=number)

    def _continue_epoch(self, epoch: _compat.Epoch) -> _compat.Epoch:
        """Return the arguments with which the Trainer continues at the saved position."""
        trainer = self._trainer
        position = self._progress.position
        if epoch.epoch > position.epoch:  # The Trainer's loop would end too early.
            raise UsageError(
                f"the Trainer has loaded {epoch.resume_from_checkpoint}, which is ahead of "
                "reknit's saved state; no state was lost",
                hint=(
                    f"pass {RESUME_ARGUMENT} to trainer.train(), instead of selecting it inside "
                    "a subclass"
                ),
            )

        self._epoch_offset = position.epoch - epoch.epoch
        steps = trainer.state.global_step - position.first_step
        return epoch._replace(
            epoch=position.epoch,
            epochs_trained=position.epoch,
            resume_from_checkpoint=_NO_CHECKPOINT,
            steps_trained_in_current_epoch=steps * trainer.args.gradient_accumulation_steps,
        )

    def start_step(self) -> Iterator[Any]:
        """Count the previous step, and return the iterator from which the next one is fetched.

        The previous step has been logged, evaluated and saved at this point.
        """
        is_first = self._batches is None
        if self._batches is None:
            self._batches = self._loops.open_batches(
                self._loader,
                replay=self._replay,
                has_other_batch_size=self._progress.has_other_batch_size,
            )
            # Opening the loader completes a resume, which may load the completions again.
            self._completions.discard_if_incomplete(self._loops.is_true_on_all)

        if self._has_uncounted_step:
            self._count_previous_step(starts_epoch=is_first)
        self._loops.start_step()
        return self._batches

    @property
    def _has_uncounted_step(self) -> bool:
        return bool(self._counted_step != self._trainer.state.global_step)

    @property
    def _is_save_step(self) -> bool:
        # All ranks agree on this, whereas a callback may cause or cancel a save on one rank.
        state = self._trainer.state
        has_interval = self._trainer.args.save_strategy == "steps" and state.save_steps > 0
        return bool(has_interval and state.global_step % state.save_steps == 0)

    def _count_previous_step(self, *, starts_epoch: bool) -> None:
        self._counted_step = self._trainer.state.global_step
        self._record_time()
        irregular = starts_epoch or self._was_irregular or self._is_save_step
        self._was_irregular = False
        self._loops.step_completed(irregular=irregular)

    def finish(self, start_time: float) -> float:
        """End the loops, and return the start time from which the Trainer computes its speed.

        A final checkpoint is written only if this call of ``train()`` has reached ``max_steps``.
        """
        position = self._progress.position
        if self._phase is _Phase.BEFORE_EPOCHS:
            # The Trainer has run no epoch, so there is no step to save.
            position.finished = True
            self._loops.stop_early()
            return start_time

        self._record_best_checkpoint()
        if position.finished:
            # The restored run had already finished, so this call has trained nothing.
            self._loops.stop_early()
            return self._start_time

        position.finished = True
        self._record_time()
        state = self._trainer.state
        if state.global_step < state.max_steps:
            # A callback may have stopped for a time limit, and expect to continue later. This state
            # is therefore saved only if another training follows.
            self._loops.stop_early()
        else:
            self.rotation.finish()
            self._loops.finish(has_uncounted_step=self._has_uncounted_step)
        return self._start_time

    def _record_best_checkpoint(self) -> None:
        """Record a digest of the checkpoint that ``load_best_model_at_end`` is about to load.

        If a restart skips this training, the digest must equal the saved one, because the script
        would otherwise continue with different weights.
        """
        position = self._progress.position
        expected = position.best_checkpoint if self._loops.is_skipped else None
        position.best_checkpoint = best_checkpoint.identify(self._trainer, expected=expected)

    def _record_time(self) -> None:
        self._progress.position.seconds = time.time() - self._start_time

"""Connects the training loop of a ``Trainer`` to the loops of ``State``."""

from __future__ import annotations

import functools
import inspect
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from accelerate import skip_first_batches
from transformers import Trainer, TrainerCallback
from transformers.trainer_utils import get_last_checkpoint

from reknit._utils.errors import UsageError
from reknit.worker.integrations.own_checkpoints import RequestedCheckpoint
from reknit.worker.process.metrics import log_scalars
from reknit.worker.state.adapters.accelerate_items import unwrap_optimizer
from reknit.worker.state.api import State, TrainerHandle
from reknit.worker.state.declared.held_modules import HeldModules, name_by_class
from reknit.worker.state.declared.items import has_state_dict
from reknit.worker.state.loops.accelerate_loaders import WithIterator
from reknit.worker.state.loops.resizability import Resizable

from . import _compat, best_checkpoint, checkpoint_files, resizing, settings
from .progress import CallbackStates, TrainerPosition, TrainerProgress
from .subclass_state import BufferedGenerations, stateful_attributes

if TYPE_CHECKING:
    from reknit.worker.state.loops.trainer_loops import TrainerLoops

_RESUME_ARGUMENT = "resume_from_checkpoint"
_NO_CHECKPOINT = "/dev/null"
"""The Trainer starts in mid-epoch only if it has the path of a checkpoint.

It finds no files below this one.
"""


def attach(
    trainer: Trainer,
    state: State | None = None,
    *,
    replay: bool = False,
    resizable: Resizable = False,
) -> None:
    """Save a Trainer's state between steps, and continue at the same batch after a restart.

    Call it before ``trainer.train()``. Under ``python`` or ``torchrun``, it changes nothing. It
    saves the model, the optimizer, the scheduler, the gradient scaler, the random generators, the
    position in the data, the Trainer's logs and running losses, and each callback that is an
    ``ExportableState`` or has ``state_dict()``. It also saves the Trainer's further modules and
    optimizers, and TRL's buffered generations. A saved state takes precedence over
    ``resume_from_checkpoint``. The numbers that the Trainer logs are passed to :func:`reknit.log`.
    After a resize, ``gradient_accumulation_steps`` is changed during ``train()``, so that the
    global batch stays the same.

    Args:
        trainer: A ``transformers.Trainer``, or a subclass that keeps its training loop.
        state: Further items, and options such as ``snapshot_every``. A step is an optimizer step.
        replay: Whether a resume loads the consumed batches again. See :meth:`reknit.State.loop`.
        resizable: How the training loader continues at another world size. See
            :meth:`reknit.State.loop`.

    Raises:
        UsageError: If the arguments have the wrong types, if a setting or the version of
            transformers is not supported, or in ring mode. During ``train()``, if the script has
            changed the global batch size of the saved run.

    Example::

        trainer = Trainer(model=model, args=args, train_dataset=dataset)
        reknit.transformers.attach(trainer)
        trainer.train()
    """
    if not isinstance(trainer, Trainer):
        raise UsageError(
            "reknit.transformers.attach expects a transformers.Trainer, not a "
            f"{type(trainer).__name__}"
        )
    handle = TrainerHandle(state, "reknit.transformers.attach", resizable=resizable)
    if not handle.saves:
        return
    if any(isinstance(callback, _Attachment) for callback in trainer.callback_handler.callbacks):
        raise UsageError(
            "reknit.transformers.attach was called twice for this Trainer",
            hint="remove the second call; the first one applies to every call of train()",
        )

    _compat.probe_methods()
    _compat.probe_generation_buffers(trainer)
    settings.reject_unsupported(trainer)
    # It comes first, so that the other callbacks see the restored step, as they do when the Trainer
    # itself resumes.
    trainer.callback_handler.callbacks.insert(0, _Attachment(trainer, handle, replay=replay))


class _Attachment(TrainerCallback):  # type: ignore[misc]
    """The callback, and the wrappers around the Trainer's methods.

    After a restart, the Trainer believes that it starts from the beginning. The wrapper around each
    epoch replaces the epoch's number and first batch with the saved ones.

    Each ``trainer.train()`` calls the methods in this order::

        _train                      Withholds the Trainer's checkpoint if a saved state exists.
        _count_steps                Adapts the accumulation to the world size.
        on_train_begin              Declares the items, and restores the Trainer's counters.
        for each epoch:
            on_epoch_begin          Starts the epoch in State.
            _run_epoch              Chooses the epoch's number and first batch.
                _get_batch_samples  Runs before each step, and counts the previous one.
        _finish                     Saves the final state.

    The first ``_get_batch_samples`` of an epoch opens the loader, which completes a resume.
    """

    # These are created for each `train()`, by `on_train_begin` and the first `on_epoch_begin`.
    _loops: TrainerLoops
    _progress: TrainerProgress
    _generations: BufferedGenerations

    def __init__(self, trainer: Any, handle: TrainerHandle, *, replay: bool) -> None:
        self._trainer = trainer
        self._handle = handle
        self._replay = replay
        self._requested_checkpoint = RequestedCheckpoint(_RESUME_ARGUMENT, None, is_withheld=False)
        # True from `_train` until `_count_steps`.
        self._is_starting = False
        # True from a restore in `on_train_begin` until `_run_epoch` enters the saved epoch.
        self._is_resuming = False
        # Whether the uncounted step included an evaluation, so that its duration is not typical.
        self._was_irregular = False
        # The script's setting, which a resume disables until the first epoch.
        self._eval_on_start = False
        # The number of epochs by which the run is ahead of the Trainer's loop variable.
        self._epoch_offset = 0
        # The latest `global_step` that `State` has counted.
        self._counted_step = 0
        # The start of training, moved back by the saved duration. `None` before the first epoch.
        self._start_time: float | None = None
        self._loader: Any = None
        self._batches: Iterator[Any] | None = None
        # The value that a derived accumulation has replaced.
        self._script_accumulation: int | None = None

        self._original_get_batch_samples = trainer.get_batch_samples
        self._skip_batches = getattr(trainer, "get_resumed_dataloader", skip_first_batches)
        self._wrap_methods()

    def _wrap_methods(self) -> None:
        trainer = self._trainer
        trainer.get_batch_samples = self._get_batch_samples
        # `State` and `_epoch_loader` skip the consumed batches, so the Trainer must not.
        trainer.get_resumed_dataloader = lambda loader, _: loader
        trainer.set_initial_training_values = functools.partial(
            self._count_steps, trainer.set_initial_training_values
        )
        _compat.wrap_epoch(trainer, self._run_epoch)
        _compat.before_finalizing(trainer, self._finish)
        train = functools.partial(self._train, trainer.train)
        trainer.train = functools.update_wrapper(train, trainer.train)

    def _train(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Keep the Trainer from loading its own checkpoint if reknit has a saved state."""
        is_positional = bool(args) and _takes_checkpoint_first(original)
        value = args[0] if is_positional else kwargs.get(_RESUME_ARGUMENT)
        path = value
        if value is True:
            output_dir = self._trainer.args.output_dir
            path = get_last_checkpoint(output_dir) if Path(output_dir).is_dir() else None

        has_saved_state = self._handle.prepare()
        self._requested_checkpoint = RequestedCheckpoint.from_argument(
            _RESUME_ARGUMENT, path, is_withheld=has_saved_state
        )
        if has_saved_state:
            if is_positional:
                args = (None, *args[1:])
            elif value:
                kwargs[_RESUME_ARGUMENT] = None

        self._is_starting = True
        try:
            return original(*args, **kwargs)
        finally:
            self._is_starting = False
            # A later training may use the same arguments.
            if self._script_accumulation is not None:
                self._trainer.args.gradient_accumulation_steps = self._script_accumulation
                self._script_accumulation = None

    def _count_steps(
        self, original: Callable[..., Any], args: Any, dataloader: Any, *rest: Any, **kwargs: Any
    ) -> Any:
        """Adapt the accumulation to the world size before the Trainer computes its steps."""
        if self._is_starting:  # The script may also call this method itself.
            self._is_starting = False
            accumulation = args.gradient_accumulation_steps
            dataloader = resizing.keep_global_batch(self._trainer, dataloader, self._handle)
            if args.gradient_accumulation_steps != accumulation:
                self._script_accumulation = accumulation
        return original(args, dataloader, *rest, **kwargs)

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        trainer = self._trainer
        _compat.probe_attributes(trainer)
        self._start_time = None  # The script may call `train()` several times.
        self._epoch_offset = 0
        self._progress = TrainerProgress(trainer, self._requested_checkpoint.path)

        items = {
            "model": trainer.model_wrapped,
            "scheduler": trainer.lr_scheduler,
            "trainer": self._progress,
            "callbacks": CallbackStates(trainer),
            # The directory distinguishes the trainings of a script.
            "trainer_output_dir": ascii(args.output_dir),
        }
        if not trainer.is_deepspeed_enabled:  # The engine includes its optimizer.
            items["optimizer"] = unwrap_optimizer(trainer.optimizer)
        self._loops = self._handle.start(**items)
        for setting in settings.inexact_settings(trainer):
            self._loops.warn(setting)
        best_checkpoint.claim_directory(args, self._loops.report)

        self._is_resuming = self._loops.restore_counters(["trainer"])
        self._counted_step = trainer.state.global_step
        self._eval_on_start = args.eval_on_start
        self._check_requested_checkpoint()
        if self._is_resuming:
            args.eval_on_start = False  # That evaluation has preceded the first snapshot.
            if args.should_save:
                checkpoint_files.remove_temporary_files(Path(args.output_dir))

    def on_epoch_begin(self, args: Any, *_: Any, **__: Any) -> None:
        args.eval_on_start = self._eval_on_start
        if self._start_time is None:  # The other callbacks have now run their `on_train_begin`.
            self._declare_attributes()
            self._loops.start(())
            self._generations.discard_if_incomplete(self._loops.is_true_on_all)
        self._loops.start_epoch()

    def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        log_scalars(logs)

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        self._was_irregular = True  # Unlike a save, an evaluation always involves all ranks.

    def _check_requested_checkpoint(self) -> None:
        args = self._trainer.args
        path = self._requested_checkpoint.path
        if not self._is_resuming:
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
        self._generations = BufferedGenerations(trainer, self._loops.warn)
        items["buffered_generations"] = self._generations

        self._handle.declare(**items)
        for name in items:
            # They need not load all that they save, for example after a resize.
            self._handle.skip_restore_check(name)
        # It also saves arguments, which may change between runs.
        self._handle.skip_restore_check("trainer")

    def _run_epoch(self, epoch: _compat.Epoch, original: Callable[[_compat.Epoch], object]) -> None:
        """Run the saved or the next epoch, or stop if the saved run has finished."""
        trainer = self._trainer
        if self._start_time is None:
            self._start_time = epoch.start_time - self._progress.position.seconds
        if self._progress.is_extended():
            self._extend(epoch.num_update_steps_per_epoch)
        if self._progress.position.finished:
            trainer.control.should_training_stop = True
            return

        epoch = self._continue_epoch(epoch) if self._is_resuming else self._start_epoch(epoch)
        self._is_resuming = False
        self._batches = None
        self._loader = self._epoch_loader(epoch)

        # The Trainer must not create a second iterator, which would draw a seed and start workers.
        unused = WithIterator(self._loader, lambda: iter(()))
        trained_steps = trainer.state.global_step - self._progress.position.first_step
        try:
            if trained_steps >= epoch.num_update_steps_per_epoch:
                # The dataset has shrunk, so the Trainer would end the epoch without requesting a
                # batch.
                self._loops.open_batches(self._loader, replay=self._replay)
            original(epoch._replace(train_dataloader=unused, start_time=self._start_time))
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
        """Return the loader, without the batches that precede the start of this run."""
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

    def _start_epoch(self, epoch: _compat.Epoch) -> _compat.Epoch:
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
                    f"pass {_RESUME_ARGUMENT} to trainer.train(), instead of selecting it inside "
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

    def _get_batch_samples(self, _: object, *args: Any, **kwargs: Any) -> Any:
        """Fetch the batches of a step.

        The previous step has been logged, evaluated and saved at this point.
        """
        is_first = self._batches is None
        if self._batches is None:
            self._batches = self._loops.open_batches(
                self._loader,
                replay=self._replay,
                has_other_batch_size=self._progress.has_other_batch_size,
            )
            self._generations.discard_if_incomplete(self._loops.is_true_on_all)

        if self._counted_step != self._trainer.state.global_step:
            self._counted_step = self._trainer.state.global_step
            self._record_time()
            irregular = is_first or self._was_irregular
            self._was_irregular = False
            remaining_steps = int(self._trainer.state.max_steps - self._counted_step)
            self._loops.step_completed(irregular=irregular, remaining_steps=remaining_steps)

        self._loops.start_step()
        return self._original_get_batch_samples(self._batches, *args, **kwargs)

    def _finish(self, start_time: float) -> float:
        """End the loops, and return the start time from which the Trainer computes its speed.

        A final checkpoint is written only if this call of ``train()`` has reached ``max_steps``.
        """
        position = self._progress.position
        if self._start_time is None:  # No epoch has run.
            position.finished = True
            self._loops.stop_early()
            return start_time

        expected = position.best_checkpoint if self._loops.is_skipped else None
        position.best_checkpoint = best_checkpoint.identify(self._trainer, expected=expected)
        if position.finished:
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
            self._loops.finish(step_completed=self._counted_step != state.global_step)
        return self._start_time

    def _record_time(self) -> None:
        assert self._start_time is not None
        self._progress.position.seconds = time.time() - self._start_time


def _takes_checkpoint_first(train: Callable[..., Any]) -> bool:
    """Return whether ``train``, which a subclass may override, takes the checkpoint first."""
    parameters = list(inspect.signature(train).parameters.values())
    if not parameters:
        return False
    first = parameters[0]
    return first.name == _RESUME_ARGUMENT or first.kind is first.VAR_POSITIONAL

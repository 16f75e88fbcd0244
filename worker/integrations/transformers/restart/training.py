"""Connects the training loop of a ``Trainer`` to ``State``, and resumes it at the saved batch."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import torch
from accelerate import skip_first_batches
from accelerate.utils import parse_flag_from_env
from transformers import DataCollatorForLanguageModeling, Trainer, TrainerCallback
from transformers.training_args import ParallelMode

from reknit._utils.assignment import assigned
from reknit._utils.errors import UsageError
from reknit.worker.integrations.trainer_handle import TrainerHandle
from reknit.worker.integrations.trainers import (
    RequestedCheckpoint,
    may_have_several_ranks,
    separate_trainings,
    wrap,
    wrapped,
)
from reknit.worker.integrations.transformers import _compat
from reknit.worker.integrations.transformers.checkpoint_files import (
    NO_CHECKPOINT,
    RESUME_ARGUMENT,
    CheckpointFiles,
    request_checkpoint,
)
from reknit.worker.integrations.transformers.items import (
    CallbackStates,
    Position,
    Progress,
    attribute_roots,
    check_not_replaced,
    module_owners,
    stateful_attributes,
)
from reknit.worker.integrations.transformers.settings import trainer_settings
from reknit.worker.integrations.transformers.supported import reject_unsupported
from reknit.worker.process.metrics import log_scalars
from reknit.worker.restart.loops.moments import ATTRIBUTES_ITEM
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.held_modules import HeldModules
from reknit.worker.state.loaders import (
    WithIterator,
    has_workers,
    is_prepared,
    reading_from,
)

from .generations import BufferedGenerations
from .output import RankOutput
from .resizing import keep_global_batch


def find_attachment(trainer: Trainer) -> Attachment | None:
    """Return what an earlier call of ``attach`` or of ``train`` has added to a Trainer."""
    callbacks = trainer.callback_handler.callbacks
    return next((callback for callback in callbacks if isinstance(callback, Attachment)), None)


class Attachment(TrainerCallback):  # type: ignore[misc]
    """The callback, and the wrappers around the Trainer's methods.

    They appear in the order in which a training calls them::

        train                       Withholds the Trainer's checkpoint if a saved state exists.
        _adapt_accumulation         Keeps the global batch at the current world size.
        on_train_begin              Declares the items, and restores the counters.
        for each epoch:
            on_epoch_begin          Starts the epoch in State.
            _run_epoch              Chooses the epoch's number and first batch.
                _get_batch_samples  Counts the previous step, and fetches the next one's batches.
                on_step_end         Restores the methods that a skipped step has replaced.
        _finalize                   Saves the final state.

    A Trainer may train several times. `on_train_begin` sets the fields that describe one training.
    """

    def __init__(self, trainer: Any, handle: TrainerHandle) -> None:
        reject_unsupported(trainer)
        _reject_single_process(trainer.args)
        self.handle = handle
        self.replay = False
        self.is_explicit = False  # Whether the script has called `attach`, unlike with `--attach`.
        self._trainer = trainer
        self._requested = RequestedCheckpoint(RESUME_ARGUMENT, None, is_withheld=False)
        self._is_training = False
        self._must_adapt = False
        self._has_stepped = self._has_logged = True  # In this run, including earlier processes.
        # These undo changes to the script's arguments, which a later training may use again.
        self._until_first_epoch = ExitStack()
        self._until_train_ends = ExitStack()
        self._until_step_ends = ExitStack()

        # `State` and `_run_epoch` skip the consumed batches, so the Trainer must not.
        self._skip_batches = getattr(trainer, "get_resumed_dataloader", skip_first_batches)
        trainer.get_resumed_dataloader = lambda loader, _: loader
        wrap(trainer, "set_initial_training_values", self._adapt_accumulation)
        wrap(trainer, "get_batch_samples", self._get_batch_samples)
        wrap(trainer, "evaluation_loop", self._evaluate)
        wrap(trainer, "save_model", self._save_model)  # Each checkpoint starts with this call.
        _compat.wrap_loop(trainer, self._run_epoch, self._finalize)
        # It is first, so that the other callbacks see the restored step, as they do when the
        # Trainer itself resumes.
        trainer.callback_handler.callbacks.insert(0, self)

    def train(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call ``original``, the Trainer's ``train``."""
        if self._is_training:  # Both `attach` and `--attach` have wrapped this call.
            return original(*args, **kwargs)

        self._requested, train = request_checkpoint(
            self._trainer, original, args, kwargs, is_withheld=self.handle.prepare()
        )
        self._is_training = self._must_adapt = True
        try:
            with self._until_train_ends, self._until_first_epoch, self._until_step_ends:
                return train()
        finally:
            self._is_training = self._must_adapt = False

    def _adapt_accumulation(
        self, original: Callable[..., Any], args: Any, dataloader: Any, *rest: Any, **kwargs: Any
    ) -> Any:
        if self._must_adapt:  # The script may also call this method itself.
            self._must_adapt = False
            accumulation = args.gradient_accumulation_steps
            dataloader = keep_global_batch(self._trainer, dataloader, self.handle)
            if args.gradient_accumulation_steps != accumulation:
                self._until_train_ends.callback(
                    setattr, args, "gradient_accumulation_steps", accumulation
                )
        return original(args, dataloader, *rest, **kwargs)

    def on_train_begin(self, args: Any, *_: Any, **__: Any) -> None:
        """Declare the items, and restore the counters."""
        trainer = self._trainer
        _compat.probe_attributes(trainer)
        self._progress = Progress(trainer, self._requested.path, self._warn)
        items = {
            "model": trainer.model_wrapped,
            "scheduler": trainer.lr_scheduler,
            "trainer": self._progress,
            "callbacks": CallbackStates(trainer),
            "trainer_output_dir": ascii(args.output_dir),  # It distinguishes a script's trainings.
        }
        if not trainer.is_deepspeed_enabled:  # The engine includes its optimizer.
            items["optimizer"] = unwrap_optimizer(trainer.optimizer)
        self._loops = loops = self.handle.start(**items)
        self._groups = loops.track_groups(
            lambda: {**self.handle.declared_items, "model": trainer.model}, [trainer.lr_scheduler]
        )
        loops.check_settings(
            trainer_settings(trainer),
            schedulers={"scheduler": trainer.lr_scheduler},
            is_trial=trainer.hp_search_backend is not None,
        )
        self._prevents_skips = _setting_that_prevents_skips(trainer)
        self._files = files = CheckpointFiles(trainer, loops.report, loops.report_output)

        self._total_steps = 0  # It is known once the first loader has completed a resume.
        files.report_output(self._total_steps, has_ended=False)

        self._resumes = resumes = loops.restore_counters(["trainer"])
        self._counted_step = trainer.state.global_step  # The latest one that `State` has counted.
        self._has_evaluated = False  # Since that step.
        self._has_run_epoch = False
        self._epoch_offset = 0  # By how many epochs the run is ahead of the Trainer's loop.
        if not resumes:
            self._requested.check_new_run()
        elif args.process_index == 0:
            self._requested.check_resume(self._progress.initial_path, files.is_latest, loops.report)

        if resumes and args.should_save:
            files.remove_temporary_files()
        self._output = RankOutput(trainer, loops)
        if resumes and args.should_save and not self._output.is_copied:
            loops.note_missing_best(files.missing_best(has_ended=False))
        # After the loss of all state, a restart at step 0 cannot be distinguished from a new run.
        may_repeat_steps = (resumes or loops.is_first) and not loops.is_skipped
        if args.should_save and may_repeat_steps and not loops.follows_rollback:
            files.protect_later()
        self._until_train_ends.enter_context(_compat.wrapped_rotation(files.rotate))
        if resumes and args.eval_on_start:
            # That evaluation has preceded the first snapshot.
            self._until_first_epoch.enter_context(assigned(args, "eval_on_start", False))

        self._has_stepped = resumes
        self._has_logged = resumes and bool(trainer.state.log_history)
        saved = [*self.handle.declared_items.values(), trainer.optimizer]
        excluded = [item for item in saved if not isinstance(item, torch.nn.Module)]
        self._attributes = loops.track_attributes(attribute_roots(trainer), excluded)

    def _warn(self, reason: str) -> None:
        self._loops.warn(reason)  # The loops are created after the items that warn.

    def on_epoch_begin(self, *_: Any, **__: Any) -> None:
        """Start the epoch in ``State``."""
        if not self._has_run_epoch:  # The other callbacks have now run their `on_train_begin`.
            self._until_first_epoch.close()
            self._attributes.begin("training")
            self._declare_additions()
            self._loops.start()
            self._generations.discard_if_incomplete()
        self._loops.start_epoch()

    def _declare_additions(self) -> None:
        """Declare what a subclass or a callback has added to the Trainer."""
        trainer = self._trainer
        loops = self._loops
        declared = self.handle.declared_items
        owners = module_owners(trainer, self)
        items = stateful_attributes(trainer, declared.values(), loops.warn)
        items["held_modules"] = HeldModules(
            owners,
            declared,
            loops.warn,
            loops.report_difference,
            is_saved_elsewhere=self._attributes.saves,
        )
        items["parameter_groups"] = self._groups
        self._groups.end_setup()
        items[ATTRIBUTES_ITEM] = self._attributes
        self._generations: BufferedGenerations = BufferedGenerations(trainer, loops)
        items["buffered_generations"] = self._generations
        self.handle.declare(**items)
        # These items need not load all that they save, for example after a resize.
        self.handle.skip_restore_check(*items, "trainer")

    def _run_epoch(self, original: Callable[..., Any], call: _compat.Arguments) -> None:
        trainer = self._trainer
        progress = self._progress
        loops = self._loops
        is_first = not self._has_run_epoch
        self._has_run_epoch = True
        if is_first:
            progress.start_clock(call.start_time)
            progress.extend_if_longer(call.num_update_steps_per_epoch, loops.report)
        if progress.position.finished:
            trainer.control.should_training_stop = True
            return

        step = trainer.state.global_step
        accumulation = trainer.args.gradient_accumulation_steps
        if is_first and self._resumes:
            # The Trainer's loop starts at epoch 0 again. If the state was saved in epoch 2 of 5,
            # this iteration becomes the rest of epoch 2, and only two more may follow.
            position = progress.position
            self._epoch_offset = position.epoch - call.epoch
            if self._epoch_offset < 0:  # The Trainer's loop would end too early.
                raise UsageError(
                    f"the Trainer has loaded {call.resume_from_checkpoint}, which is ahead of "
                    "reknit's saved state; no state was lost",
                    hint="pass resume_from_checkpoint to trainer.train(), instead of selecting it "
                    "inside a subclass",
                )
            call.resume_from_checkpoint = NO_CHECKPOINT
            call.epochs_trained = position.epoch
            call.steps_trained_in_current_epoch = (step - position.first_step) * accumulation
        else:
            skipped = 0
            if call.resume_from_checkpoint is not None and call.epoch == call.epochs_trained:
                skipped = call.steps_trained_in_current_epoch // accumulation
            position = Position(call.epoch + self._epoch_offset, step - skipped, skipped)
            progress.position = position
        call.epoch = position.epoch
        call.start_time = progress.start_time

        loader = call.train_dataloader
        if position.skipped_steps:  # `State` skips the batches that this run has consumed itself.
            loader = self._skip_batches(loader, position.skipped_steps * accumulation)
        if hasattr(loader, "set_epoch"):
            loader.set_epoch(call.epoch)
        self._loader: Any = loader
        self._batches: Iterator[Any] | None = None  # The epoch's first step opens the loader.
        # The Trainer must not create a second iterator, which would draw a seed and start workers.
        call.train_dataloader = WithIterator(loader, lambda: iter(()))

        try:
            if step - position.first_step >= call.num_update_steps_per_epoch:
                # The dataset has shrunk, so the Trainer ends the epoch without requesting a batch
                # of any size. The loader must still be opened, because that completes the resume.
                loops.open_batches(loader, replay=self.replay)
            original(**vars(call))
        except BaseException:
            loops.close()
            raise
        loops.end_epoch()
        self._loader = self._batches = None
        if self._epoch_offset and call.epoch + 1 >= trainer.state.num_train_epochs:
            trainer.control.should_training_stop = True

    def _get_batch_samples(
        self, original: Callable[..., Any], _: object, *args: Any, **kwargs: Any
    ) -> Any:
        check_not_replaced(self._trainer, self.handle.declared_items)
        starts_epoch = self._batches is None
        if starts_epoch:
            self._batches = self._loops.open_batches(
                self._loader,
                replay=self._must_replay(),
                has_other_batch_size=self._progress.has_other_batch_size,
            )
            # Opening the loader completes a resume, which may load the completions again.
            self._generations.discard_if_incomplete()

        # A step is counted only now, so that its snapshot follows its logs, evaluation and save.
        state = self._trainer.state
        if self._counted_step != state.global_step:
            self._counted_step = state.global_step
            self._progress.read_clock()
            # All ranks agree on this, whereas a callback may cause or cancel a save on one rank.
            has_interval = self._trainer.args.save_strategy == "steps" and state.save_steps > 0
            is_save_step = bool(has_interval and state.global_step % state.save_steps == 0)
            is_irregular = starts_epoch or is_save_step or self._has_evaluated
            self._has_evaluated = False
            self._loops.step_completed(irregular=is_irregular)
        if not self._total_steps:
            # The run also counts earlier trainings, but not the steps of a Trainer's checkpoint.
            self._total_steps = self._loops.step + state.max_steps - state.global_step
            self._files.report_output(self._total_steps, has_ended=False)
        if self._loops.start_step(self._prevents_skips):
            self._skip_step()
        return original(self._batches, *args, **kwargs)

    def _must_replay(self) -> bool:
        """Return whether only loading the consumed batches again restores the loader's workers."""
        if not _seeds_workers(self._trainer):
            return self.replay
        loops = self._loops
        is_persistent = self._trainer.args.dataloader_persistent_workers
        follows_epoch = is_persistent and self._progress.position.epoch > 0
        if follows_epoch and loops.has_saved_state() and not loops.is_resized:
            loops.report_difference(
                "the generators that the collator's seed creates in persistent workers cannot be "
                "restored; in a new run, remove that seed or dataloader_persistent_workers"
            )
        return True

    def _evaluate(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Run an evaluation, and save the state of the persistent workers that it leaves behind."""
        if not hasattr(self, "_loops"):  # A restart repeats an evaluation before the training.
            return original(*args, **kwargs)
        with ExitStack() as stack:
            for name, loader in _compat.kept_evaluation_loaders(self._trainer).items():
                if is_prepared(loader) and has_workers(base := loader.base_dataloader):
                    open_base = functools.partial(self._loops.open_evaluation, base, name)
                    stack.enter_context(reading_from(loader, open_base))
            return original(*args, **kwargs)

    def _skip_step(self) -> None:
        trainer, stack = self._trainer, self._until_step_ends
        loss = torch.zeros((), device=trainer.args.device)
        stack.enter_context(wrapped(trainer, "training_step", lambda *_, **__: loss))
        # Some optimizers count a step, or change the weights, even without gradients.
        stack.enter_context(wrapped(trainer.optimizer, "step", lambda *_, **__: None))

    def on_step_end(self, *_: Any, **__: Any) -> None:
        """Restore the methods that a skipped step has replaced."""
        self._until_step_ends.close()
        if not self._has_stepped:
            self._has_stepped = True
            self._loops.begin_first_report()

    def on_log(self, *_: Any, logs: dict[str, Any], **__: Any) -> None:
        """Pass the Trainer's numbers to `reknit.log`."""
        log_scalars(logs)
        # An evaluation on start logs during the setup, and the script may log outside a training.
        if self._is_training and not self._has_logged and self._has_run_epoch:
            self._has_logged = True
            self._loops.begin_first_report()

    def on_evaluate(self, *_: Any, **__: Any) -> None:
        """Mark the current step as irregular."""
        self._has_evaluated = True  # Unlike a save, an evaluation always involves all ranks.

    def _save_model(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if hasattr(self, "_loops"):
            self._loops.before_save()
        return original(*args, **kwargs)

    def on_save(self, *_: Any, **__: Any) -> None:
        """Record that the Trainer has written a checkpoint."""
        if hasattr(self, "_loops"):  # The script may save before its first training.
            self._loops.mark_save()
        if self._is_training and hasattr(self, "_output"):
            self._output.after_save()

    def _finalize(self, original: Callable[..., Any], call: _compat.Arguments) -> Any:
        """End the loops, before ``original`` replaces the weights with those of the best model."""
        position = self._progress.position
        state = self._trainer.state
        has_trained = self._has_run_epoch and not position.finished
        position.finished = True
        if self._loops.is_skipped:
            self._output.obtain_best()
        if self._has_run_epoch:
            call.start_time = self._progress.start_time  # The Trainer computes its speed from this.
            # After a skipped training, the script must continue with the same weights as before.
            expected = position.best_checkpoint if self._loops.is_skipped else None
            position.best_checkpoint = self._files.identify_best(expected)
        if has_trained:
            self._progress.read_clock()
        self._files.report_output(self._total_steps, has_ended=True)

        is_complete = has_trained and state.global_step >= state.max_steps
        if is_complete:
            self._files.finish(has_fetched=False)
            self._loops.finish(has_uncounted_step=self._counted_step != state.global_step)
        else:
            # A callback may have stopped for a time limit, and expect to continue later. Unless
            # another training follows, this state is therefore saved only for export.
            self._loops.stop_early()
        # A download may take long, so it follows the final checkpoint.
        if not self._loops.is_skipped and self._output.obtain_best() and is_complete:
            self._files.finish(has_fetched=True)
        self._output.end_training()
        if self._resumes and self._loops.require_best(self._files.missing_best(has_ended=True)):
            # The Trainer's own resume does the same. Its final cleanup would otherwise fail.
            state.best_model_checkpoint = None
        return original(**vars(call))


# --- The Trainer's settings ---


def _reject_single_process(args: Any) -> None:
    """Raise ``UsageError`` if the Trainer ignores the other ranks, now or after a node joins."""
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        is_separate = args.world_size == 1
    else:  # Accelerate distributes the training on CPUs only on request.
        requests_cpu = args.use_cpu or parse_flag_from_env("ACCELERATE_USE_CPU")
        is_separate = args.device.type in ("cpu", "mps") and not requests_cpu
        is_separate &= args.parallel_mode is not ParallelMode.DISTRIBUTED
    if is_separate and may_have_several_ranks():
        raise separate_trainings(
            f"the Trainer is not distributed on its device, {args.device}",
            "to train on CPUs, set use_cpu=True in its arguments; otherwise, check that each rank "
            "sees a GPU",
        )


def _setting_that_prevents_skips(trainer: Any) -> str | None:
    if trainer.is_deepspeed_enabled:  # The engine counts the batches, and steps the scheduler.
        return "DeepSpeed"
    if trainer.accelerator.scaler:  # It expects gradients in each step.
        return "fp16"
    if _compat.generation_buffers(trainer):  # The position in them would fall behind the loader.
        return "buffered completions"
    return None


def _seeds_workers(trainer: Any) -> bool:
    """Return whether the collator creates a generator of its own in each worker of the loader."""
    collator = trainer.data_collator
    has_seed = isinstance(collator, DataCollatorForLanguageModeling) and collator.seed is not None
    return bool(has_seed and collator.mlm and trainer.args.dataloader_num_workers)

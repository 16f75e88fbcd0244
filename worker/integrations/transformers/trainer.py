"""A `transformers.Trainer` that trains in ring mode.

    from reknit.transformers import Trainer          # Replaces `from transformers import Trainer`.

Training is equivalent to a single process with `gradient_accumulation_steps` micro-batches per step, for any number of
workers. The library still does all per-step work: clipping, the optimizer, the scheduler, callbacks, logging and
evaluation. `training_step` runs once per micro-batch, and its gradients are summed across the ring. Every worker,
including one that joins later, goes through this sequence:

    train → on_train_begin → on_epoch_begin → state is synced and a main process is chosen → on_step_begin …
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Any

import torch
import transformers
from accelerate.state import PartialState
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.optim.optimizer import register_optimizer_step_pre_hook
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from reknit.config.child_process_env import WORKER, WorkerContext, from_env
from reknit.runtime.errors import UnsupportedInRingMode
from reknit.worker.integrations.accumulation_steps import MicroBatches, processes
from reknit.worker.integrations.coordinated_saves import CoordinatedSaves, PostTrainingSaves
from reknit.worker.integrations.loader import first_batch, ring_loader
from reknit.worker.integrations.user_attributes import AttributeCheck, named_callbacks
from reknit.worker.ring.training.ring_api import Ring, join
from reknit.worker.ring.training.step_api import Step

from . import _compat, evaluation, unsupported_options
from .accumulation import Accumulation, detect_scaling
from .callbacks import RingCallbackHandler
from .trainer_state import SAVE_HINT, Progress, latest_checkpoint, saved_names


class RingTraining(transformers.Trainer):  # type: ignore[misc]
    """A mixin that makes a transformers Trainer train in ring mode. List it before the Trainer class in the bases.

        class Trainer(RingTraining, trl.SFTTrainer): ...

    Attributes:
        ring: The `Ring` of this worker, available once `train()` has been called.
    """

    ring: Ring
    callback_handler: Any
    control: Any
    _steps: Iterator[Step] | None = None
    _last: Step | None = None
    _accumulation: Accumulation
    _attribute_check: AttributeCheck
    _saves = CoordinatedSaves()
    _final_saves: PostTrainingSaves | None = None
    _is_main_process = True
    _accumulation_steps_per_process = 0

    def train(self, resume_from_checkpoint: str | bool | None = None, *args: Any, **options: Any) -> Any:
        """Train in ring mode, with the arguments of `transformers.Trainer.train`. A script can train only once.

        Raises:
            UnsupportedInRingMode: If the script uses a feature that ring mode does not support.
        """
        context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
        # Keep the original value, because `train` may be called again after an error.
        self._accumulation_steps_per_process = (
            self._accumulation_steps_per_process or self.args.gradient_accumulation_steps
        )
        self.args.gradient_accumulation_steps = self._accumulation_steps_per_process * processes(context)
        unsupported_options.check(self)
        if resume_from_checkpoint is True:  # Skip a checkpoint that the main process is still writing.
            resume_from_checkpoint = latest_checkpoint(self.args.output_dir)
            # Raise the library's error before joining, because scripts catch it and start from scratch.
            if resume_from_checkpoint is None:
                raise ValueError(f"No valid checkpoint found in output directory ({self.args.output_dir})")
        self.callback_handler = RingCallbackHandler.of(self.callback_handler)
        with join() as ring:
            self.ring, self._saves = ring, CoordinatedSaves(ring._session)  # noqa: SLF001 - Internal to reknit.
            if context is not None:
                self._set_main_process(is_main=False)  # There is no main process before the first step.
            with register_optimizer_step_pre_hook(self._reject_custom_loop):
                return super().train(resume_from_checkpoint, *args, **options)

    def _reject_custom_loop(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._steps is None and optimizer is getattr(self.optimizer, "optimizer", self.optimizer):
            raise UnsupportedInRingMode(
                f"{type(self).__name__} steps its optimizer in a custom training loop, so each worker would train "
                "a separate model",
                hint="override training_step instead of the training loop",
            )

    # ------------------------------------------------------------------------------------------------- the loop

    def _run_epoch(
        self,
        *,
        model: torch.nn.Module,
        train_dataloader: Any,
        steps_in_epoch: int,
        trial: Any,
        ignore_keys_for_eval: list[str] | None,
        start_time: float,
        **_: Any,
    ) -> None:
        """Run all remaining epochs in one call, because a joining worker can start in the middle of any epoch."""
        if self._steps is None:
            self._start(model, train_dataloader, steps_in_epoch)
        assert self._steps is not None
        for step in self._steps:
            if self._last is None:
                self._accumulation.batches.print_step_size(self.ring, "gradient_accumulation_steps")
            if (self._last is None or self._last.epoch != step.epoch) and hasattr(train_dataloader, "set_epoch"):
                train_dataloader.set_epoch(step.epoch)
            self._last = step
            self._set_main_process(is_main=self.ring.is_main_process)
            self._attribute_check.before_step()
            self.control = self.callback_handler.on_step_begin(self.args, self.state, self.control)
            self._accumulate(model, step)
            norm, rate = self._update(model, step)
            self.control = self.callback_handler.on_step_end(self.args, self.state, self.control)
            report = {"grad_norm": norm, "learning_rate": rate, "model": model, "trial": trial, "epoch": step.epoch}
            report |= {"ignore_keys_for_eval": ignore_keys_for_eval, "start_time": start_time}
            _compat.log_save_evaluate(self, **report)
            if self.control.should_training_stop or step.ends_epoch:
                self.control = self.callback_handler.on_epoch_end(self.args, self.state, self.control)
                _compat.log_save_evaluate(self, **report)
                if self.control.should_training_stop:
                    return
                self.control = self.callback_handler.on_epoch_begin(self.args, self.state, self.control)
            elif self.control.should_epoch_stop:
                raise UnsupportedInRingMode(
                    f"a callback ended epoch {step.epoch + 1} early after step {step.index}, but ring mode trains "
                    "on every sample of an epoch",
                    hint="set control.should_training_stop to end the run, or train on fewer samples",
                )
        self.control.should_training_stop = True

    def _start(self, model: torch.nn.Module, loader: Any, batches: int) -> None:
        """Register the Trainer's state with `ring.track`, and create the iterator over training steps.

        The optimizer and callbacks must already exist.
        """
        args, slots = self.args, self.args.gradient_accumulation_steps
        loader = ring_loader(loader)
        self._accumulation = Accumulation(
            MicroBatches(slots, batches), detect_scaling(self, model, first_batch(loader))
        )
        tracked = {
            "model": self.model,
            "optimizer": getattr(self.optimizer, "optimizer", self.optimizer),  # Unwrap Accelerate's optimizer.
            "scheduler": self.lr_scheduler,
            "scaler": getattr(self.accelerator, "scaler", None),
        }
        tracked = {name: value for name, value in tracked.items() if value is not None}
        state = self.ring._session.tracked  # noqa: SLF001 - The session is internal to reknit.
        self._attribute_check = AttributeCheck(self._user_objects, saved_names, state, SAVE_HINT)
        self.ring.track(**tracked, progress=Progress(self), own=self._attribute_check)
        seed = args.seed if args.data_seed is None else args.data_seed
        done = self.state.global_step  # Nonzero when resuming from a Trainer checkpoint.
        epochs = self.state.num_train_epochs
        self._steps = self._accumulation.batches.ring_steps(self.ring, loader, epochs=epochs, seed=seed, done=done)

    def _accumulate(self, model: torch.nn.Module, step: Step) -> None:
        """Compute this worker's micro-batches and all-reduce the gradients."""
        model.train()  # Needed even without local micro-batches, because workers compare their training flags.
        if callable(getattr(self.optimizer, "train", None)):
            self.optimizer.train()
        sums, backward = self._accumulation, self.accelerator.backward
        _compat.enable_optimizer_step(self.accelerator)
        try:
            for inputs in step:
                # Set this inside the loop, because an evicted worker rejoins at a later step.
                self.current_gradient_accumulation_steps = sums.batches.of(step.index)
                items = _compat.count_items(self, inputs)
                self.accelerator.backward = sums.begin(step, items, getattr(self.accelerator, "scaler", None))
                loss = self.training_step(model, inputs, items)
                sums.end(step, model)
                tokens = _compat.count_input_tokens(self, inputs)
                step.log(loss=sums.share(loss), flos=(float(self.floating_point_ops(inputs)), 1), tokens=(tokens, 1))
        finally:
            self.accelerator.backward = backward
        self._count(sums.totals(step))

    def _count(self, totals: dict[str, float]) -> None:
        """Add a step's loss, FLOPs and tokens to the Trainer's running totals."""
        self.current_flos += totals["flos"]
        self.state.num_input_tokens_seen += round(totals["tokens"])
        running = _compat.running_loss(self)
        loss = torch.tensor(totals["loss"], device=running.device)
        if self.args.logging_nan_inf_filter and not torch.isfinite(loss):
            running += running / (1 + _compat.steps_since_log(self))
        else:
            running += loss

    def _update(self, model: torch.nn.Module, step: Step) -> tuple[Any, float | None]:
        """Clip the gradients and step the optimizer and scheduler. Returns the gradient norm and the learning rate."""
        norm = _compat.clip_gradients(self, model)
        self.control = self.callback_handler.on_pre_optimizer_step(self.args, self.state, self.control)
        self.optimizer.step()
        self.control = self.callback_handler.on_optimizer_step(self.args, self.state, self.control)
        rate = _compat.learning_rate(self)
        by_metric = isinstance(self.lr_scheduler, (ReduceLROnPlateau, transformers.trainer.GreedyLR))
        if not self.accelerator.optimizer_step_was_skipped and not by_metric:
            self.lr_scheduler.step()
        model.zero_grad()
        self.state.global_step = step.index + 1
        done = self._accumulation.batches
        self.state.epoch = step.epoch + (done.before(step.index) + done.of(step.index)) / done.epoch
        return norm, rate

    def _user_objects(self) -> dict[str, Any]:
        """Return the Trainer and its callbacks by name, to check them for unsaved attributes."""
        return {"trainer": self, **named_callbacks(self.callback_handler.callbacks)}

    def _set_main_process(self, *, is_main: bool) -> None:
        """Set Accelerate's process index to 0 on the main process and to 1 elsewhere, so that one worker saves."""
        if is_main == self._is_main_process:
            return
        self._is_main_process = is_main
        for state in (PartialState(), self.accelerator.state):
            state.process_index = state.local_process_index = int(not is_main)
        self.state.is_world_process_zero = self.state.is_local_process_zero = is_main
        if is_main:
            self.callback_handler.reopen(self.args, self.state, self.control)

    # ------------------------------------------------------------------------------------ evaluation, saving, the end

    def evaluation_loop(
        self,
        dataloader: Any,
        description: str,
        prediction_loss_only: bool | None = None,
        ignore_keys: list[str] | None = None,
        metric_key_prefix: str = "eval",
    ) -> Any:
        """Evaluate like `transformers.Trainer`, but distribute the work if only the loss is needed."""
        if self._last is not None and evaluation.is_shared(self, dataloader, loss_only=prediction_loss_only):
            return evaluation.evaluate_loss(self, dataloader, ignore_keys=ignore_keys, prefix=metric_key_prefix)
        return super().evaluation_loop(dataloader, description, prediction_loss_only, ignore_keys, metric_key_prefix)

    def _save_checkpoint(self, model: torch.nn.Module, trial: Any) -> None:
        """Save a checkpoint from the main process. The other workers only record the path of the best model."""

        def write() -> None:
            self._set_main_process(is_main=True)
            super(RingTraining, self)._save_checkpoint(model, trial)

        written = self._saves.save(write, is_main=self._is_main_process)
        if not written and self.state.best_global_step == self.state.global_step:
            directory = f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}"
            self.state.best_model_checkpoint = os.path.join(_compat.output_dir(self, trial), directory)  # noqa: PTH118 - Matches the library.

    def _finalize_training(self, *args: Any, **options: Any) -> Any:
        """Wait until all workers have left the training loop and pending checkpoints are on disk."""
        steps, last, self._steps, self._last = self._steps, self._last, None, None
        if steps is not None and last is not None:
            if last.index + 1 >= self._accumulation.batches.steps * self.state.num_train_epochs:
                next(steps, None)
            steps.close()  # type: ignore[attr-defined]
            self._set_main_process(is_main=self.ring.is_main_process)
            self._attribute_check.check()
            self._final_saves = PostTrainingSaves(self.ring._session)  # noqa: SLF001 - Internal to reknit.
        return super()._finalize_training(*args, **options)

    def save_model(self, output_dir: str | None = None, *args: Any, **options: Any) -> None:
        """Save the model.

        After training, the other workers on the main process's node block until the files are written, so that they can
        load them.
        """
        super().save_model(output_dir, *args, **options)
        if self._final_saves is not None:
            self._final_saves.saved(os.fspath(output_dir or self.args.output_dir))

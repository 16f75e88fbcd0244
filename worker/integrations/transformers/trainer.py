"""A `transformers.Trainer` whose steps are the ring's.

    from reknit.transformers import Trainer          # in place of `from transformers import Trainer`

The run is the one that a single process would do with `gradient_accumulation_steps` micro-batches a step, whoever is
there to compute them. All that happens once a step stays the library's: clipping, optimizer, schedule, callbacks, logs,
evaluation. What happens once a micro-batch is `training_step`, its own or the user's; what that backpropagates is added
up over the ring. Order of events in a worker, also in one that comes in the middle of the run:

    train → on_train_begin → on_epoch_begin → first step of the ring: the state is there, and a lead → on_step_begin …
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
from reknit.worker.integrations.lead_saves import BehindTheRing, LeadSaves
from reknit.worker.integrations.loader import first_batch, ring_loader
from reknit.worker.integrations.user_attributes import AttributeCheck, named_callbacks
from reknit.worker.training.ring_api import Ring, join
from reknit.worker.training.step_api import Step

from . import _compat, evaluation, unsupported_options
from .accumulation import Accumulation, scaling_of
from .callbacks import RingCallbackHandler
from .trainer_state import SAVE_HINT, Progress, newest_checkpoint, saved_names


class RingTraining(transformers.Trainer):  # type: ignore[misc]
    """What a Trainer does otherwise in a ring; goes before the library's own class among the bases.

        class Trainer(RingTraining, trl.SFTTrainer): ...

    Attributes:
        ring: the `Ring`, from `train()` on.
    """

    ring: Ring
    callback_handler: Any
    control: Any
    _steps: Iterator[Step] | None = None
    _last: Step | None = None
    _accumulation: Accumulation
    _attribute_check: AttributeCheck
    _saves = LeadSaves()
    _behind: BehindTheRing | None = None
    _is_lead = True
    _steps_of_one = 0

    def train(self, resume_from_checkpoint: str | bool | None = None, *args: Any, **options: Any) -> Any:
        """Train, as `transformers.Trainer.train`; once in a script.

        Raises:
            UnsupportedInRingMode: If the script uses a feature that ring mode does not support.
        """
        context = from_env(WORKER, WorkerContext) if os.environ.get(WORKER) else None
        self._steps_of_one = self._steps_of_one or self.args.gradient_accumulation_steps  # it may be called again
        self.args.gradient_accumulation_steps = self._steps_of_one * processes(context)
        unsupported_options.check(self)
        if resume_from_checkpoint is True:  # a worker that is started while the lead writes finds half of one
            resume_from_checkpoint = newest_checkpoint(self.args.output_dir)
            if resume_from_checkpoint is None:  # the library's error, before we join: scripts catch it and begin anew
                raise ValueError(f"No valid checkpoint found in output directory ({self.args.output_dir})")
        self.callback_handler = RingCallbackHandler.of(self.callback_handler)
        with join() as ring:
            self.ring, self._saves = ring, LeadSaves(ring._session)  # noqa: SLF001 - reknit's own
            if context is not None:
                self._be_lead(lead=False)  # nobody is before the first step
            with register_optimizer_step_pre_hook(self._refuse_own_loop):
                return super().train(resume_from_checkpoint, *args, **options)

    def _refuse_own_loop(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if self._steps is None and optimizer is getattr(self.optimizer, "optimizer", self.optimizer):
            raise UnsupportedInRingMode(
                f"{type(self).__name__} steps its optimizer in a loop of its own: each worker would train for itself",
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
        """All epochs that are left: who comes later begins in the middle of one that the library doesn't count."""
        if self._steps is None:
            self._begin(model, train_dataloader, steps_in_epoch)
        assert self._steps is not None
        for step in self._steps:
            if self._last is None:
                self._accumulation.batches.say(self.ring, "gradient_accumulation_steps")
            if (self._last is None or self._last.epoch != step.epoch) and hasattr(train_dataloader, "set_epoch"):
                train_dataloader.set_epoch(step.epoch)
            self._last = step
            self._be_lead(lead=self.ring.lead)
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
                    f"a callback has ended epoch {step.epoch + 1} after step {step.index}: here it uses each sample",
                    hint="set control.should_training_stop to end the run, or train on fewer samples",
                )
        self.control.should_training_stop = True

    def _begin(self, model: torch.nn.Module, loader: Any, batches: int) -> None:
        """Take part in the ring: optimizer, schedule and callbacks are there."""
        args, slots = self.args, self.args.gradient_accumulation_steps
        loader = ring_loader(loader)
        self._accumulation = Accumulation(MicroBatches(slots, batches), scaling_of(self, model, first_batch(loader)))
        tracked = {
            "model": self.model,
            "optimizer": getattr(self.optimizer, "optimizer", self.optimizer),  # accelerate's wrapper is not the state
            "scheduler": self.lr_scheduler,
            "scaler": getattr(self.accelerator, "scaler", None),
        }
        tracked = {name: value for name, value in tracked.items() if value is not None}
        state = self.ring._session.tracked  # noqa: SLF001 - reknit's own
        self._attribute_check = AttributeCheck(self._users_objects, saved_names, state, SAVE_HINT)
        self.ring.track(**tracked, progress=Progress(self), own=self._attribute_check)
        seed = args.seed if args.data_seed is None else args.data_seed
        done = self.state.global_step  # not 0 if the user resumes from a checkpoint of the Trainer's
        epochs = self.state.num_train_epochs
        self._steps = self._accumulation.batches.ring_steps(self.ring, loader, epochs=epochs, seed=seed, done=done)

    def _accumulate(self, model: torch.nn.Module, step: Step) -> None:
        """Compute this worker's micro-batches; afterwards the gradient is there, on each worker."""
        model.train()  # also where no micro-batch is ours: dropout's state is compared
        if callable(getattr(self.optimizer, "train", None)):
            self.optimizer.train()
        sums, backward = self._accumulation, self.accelerator.backward
        _compat.enable_optimizer_step(self.accelerator)
        try:
            for inputs in step:
                # in here: a worker that was left out for a while finds itself in a later step
                self.current_gradient_accumulation_steps = sums.batches.of(step.index)
                items = _compat.count_items(self, inputs)
                self.accelerator.backward = sums.begin(step, items, getattr(self.accelerator, "scaler", None))
                loss = self.training_step(model, inputs, items)
                sums.end(model)
                tokens = _compat.count_input_tokens(self, inputs)
                step.log(loss=sums.share(loss), flos=(float(self.floating_point_ops(inputs)), 1), tokens=(tokens, 1))
        finally:
            self.accelerator.backward = backward
        self._count(sums.totals(step))

    def _count(self, totals: dict[str, float]) -> None:
        """What the library adds up over its micro-batches."""
        self.current_flos += totals["flos"]
        self.state.num_input_tokens_seen += round(totals["tokens"])
        running = _compat.running_loss(self)
        loss = torch.tensor(totals["loss"], device=running.device)
        if self.args.logging_nan_inf_filter and not torch.isfinite(loss):
            running += running / (1 + _compat.steps_since_log(self))
        else:
            running += loss

    def _update(self, model: torch.nn.Module, step: Step) -> tuple[Any, float | None]:
        """What the library does with a gradient; returns its norm and the learning rate."""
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

    def _users_objects(self) -> dict[str, Any]:
        """What may be of a class of the user's, by name."""
        return {"trainer": self, **named_callbacks(self.callback_handler.callbacks)}

    def _be_lead(self, *, lead: bool) -> None:
        """The library asks its processes' numbers who logs and saves: the lead is 0."""
        if lead == self._is_lead:
            return
        self._is_lead = lead
        for state in (PartialState(), self.accelerator.state):
            state.process_index = state.local_process_index = int(not lead)
        self.state.is_world_process_zero = self.state.is_local_process_zero = lead
        if lead:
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
        """As `transformers.Trainer.evaluation_loop`; the workers share it where only the loss is asked for."""
        if self._last is not None and evaluation.is_shared(self, dataloader, loss_only=prediction_loss_only):
            return evaluation.loss_of(self, dataloader, ignore_keys=ignore_keys, prefix=metric_key_prefix)
        return super().evaluation_loop(dataloader, description, prediction_loss_only, ignore_keys, metric_key_prefix)

    def _save_checkpoint(self, model: torch.nn.Module, trial: Any) -> None:
        """The lead writes; the others know where the best model is."""

        def write() -> None:
            self._be_lead(lead=True)
            super(RingTraining, self)._save_checkpoint(model, trial)

        written = self._saves.save(write, lead=self._is_lead)
        if not written and self.state.best_global_step == self.state.global_step:
            folder = f"{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}"
            self.state.best_model_checkpoint = os.path.join(_compat.output_dir(self, trial), folder)  # noqa: PTH118 - as there

    def _finalize_training(self, *args: Any, **options: Any) -> Any:
        """All have come to the end of their loop, and what was saved on the way is on disk."""
        steps, last, self._steps, self._last = self._steps, self._last, None, None
        if steps is not None and last is not None:
            if last.index + 1 >= self._accumulation.batches.steps * self.state.num_train_epochs:
                next(steps, None)
            steps.close()  # type: ignore[attr-defined]
            self._be_lead(lead=self.ring.lead)
            self._attribute_check.check()
            self._behind = BehindTheRing(self.ring._session)  # noqa: SLF001 - reknit's own
        return super()._finalize_training(*args, **options)

    def save_model(self, output_dir: str | None = None, *args: Any, **options: Any) -> None:
        """As the library's; after training the lead's neighbours wait for it: scripts load what they have saved."""
        super().save_model(output_dir, *args, **options)
        if self._behind is not None:
            self._behind.saved(os.fspath(output_dir or self.args.output_dir))

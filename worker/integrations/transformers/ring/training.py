"""Trains a ``Trainer`` in ring mode. See "A Trainer in ring mode" in docs/design/integrations.md.

Each worker runs the script as a single process, and its Trainer iterates over all micro-batches of
a step. Only the last call of ``training_step`` computes anything: it computes this worker's slots,
and receives the sum of all gradients from the ring.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import math
import os
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
import torch.distributed as dist
from transformers import EarlyStoppingCallback

from reknit._utils.assignment import assigned
from reknit._utils.errors import StateError, UsageError
from reknit.config.child_process_env import worker_context
from reknit.worker.api import State
from reknit.worker.device import selection
from reknit.worker.integrations import ring_role
from reknit.worker.integrations.trainers import wrap, wrapped
from reknit.worker.integrations.transformers import _compat
from reknit.worker.integrations.transformers.checkpoint_files import (
    NO_CHECKPOINT,
    CheckpointFiles,
    request_checkpoint,
)
from reknit.worker.integrations.transformers.items import (
    Progress,
    check_not_replaced,
    stateful_attributes,
)
from reknit.worker.integrations.transformers.settings import trainer_settings
from reknit.worker.process import current_session
from reknit.worker.process.failure import Left
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.agreement import COUNTED
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.optimizers import parameters_of
from reknit.worker.trainer.driver import Decisions, trainer_session, unsupported
from reknit.worker.trainer.effects.rules import BUFFERS
from reknit.worker.trainer.trainer_ring import TrainerRing

from . import slots as ring_slots
from .additions import Additions, warn
from .batches import KnownLoss, StepBatches, count_operations, count_tokens
from .callbacks import RingCallbacks
from .data import idle_loader, script_loader
from .evaluation import Evaluations
from .output import RingOutput

_running: list[Any] = []  # The Trainer that is in `train`, if any.


def train(
    trainer: Any, state: State | None, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call ``original``, the Trainer's ``train``. Only the main process returns from it."""
    if trainer in _running:  # Both `attach` and `--attach` have wrapped this call.
        return original(*args, **kwargs)

    def prepare() -> None:
        _reject_unsupported(trainer)
        ring_slots.apply_to_trainer(trainer)
        ring_role.end_setup()

    with trainer_session(state, prepare) as ring, ExitStack() as until_end:
        _running.append(trainer)
        until_end.callback(_running.clear)
        return _RingTraining(trainer, ring, until_end).run(original, args, kwargs)


class _RingTraining:
    """The wrappers around the Trainer's methods.

    They appear in the order in which a training calls them::

        run                         Withholds the Trainer's checkpoint if the run has a state.
        _call_event                 Runs the callbacks with `RingCallbacks`.
            _join                   Obtains the state and the role, before ``on_train_begin``.
        for each epoch:
            _run_epoch              Chooses the epoch's number and first step.
                _get_batch_samples  Loads this worker's micro-batches, and exchanges their counts.
                _training_step      Computes this worker's slots.
                _evaluate           Runs `Evaluations`, and adopts the main process's metrics.
                _save_checkpoint    Saves on the main process, while the others wait.
        _finalize                   Saves the final state, and continues on the main process.
    """

    def __init__(self, trainer: Any, ring: TrainerRing, until_train_ends: ExitStack) -> None:
        self._trainer = trainer
        self._ring = ring
        self._until_train_ends = until_train_ends
        # A resumed Trainer repeats callbacks whose effects the state already has. This undoes them.
        self._until_resumed = ExitStack()
        self._decisions = Decisions(ring)
        self._output = RingOutput(trainer, ring, self._decisions)
        self._has_joined = False
        self._resumes = ring.context.resume
        self._epoch_end = 0  # The step with which the current epoch is expected to end.
        self._evaluation_seconds = math.inf  # Of the latest evaluation.

    def run(
        self, original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        trainer = self._trainer
        # The ring skips the consumed batches, so the Trainer must not.
        trainer.get_resumed_dataloader = lambda loader, _: loader
        wrap(trainer.callback_handler, "call_event", self._call_event)
        _compat.wrap_loop(trainer, self._run_epoch, self._finalize)
        self._can_divide = _compat.has_standard_counting(trainer)
        wrap(trainer, "get_batch_samples", self._get_batch_samples)
        wrap(trainer, "floating_point_ops", count_operations)
        _compat.wrap_token_count(trainer, functools.partial(count_tokens, trainer))
        wrap(trainer, "evaluate", self._evaluate)
        _compat.wrap_save(trainer, self._save_checkpoint)
        self._until_train_ends.enter_context(wrapped(trainer, "training_step", self._training_step))
        self._requested, train_from_state = request_checkpoint(
            trainer, original, args, kwargs, is_withheld=self._ring.is_state_available()
        )
        try:
            return train_from_state()
        except UsageError as error:  # The ring's own hints are for a hand-written loop.
            hint = current_session.restart_mode_hint()
            # Restart mode could neither resume a ring, nor save a state that a ring cannot save.
            would_help = not self._resumes and not isinstance(error.__cause__, StateError)
            if would_help and hint not in (error.hint or ""):
                error.add_note(f"hint: if this Trainer does not fit ring mode, {hint}")
            raise

    # ------------------------------------------------------------------------------- The callbacks

    def _call_event(
        self,
        original: Callable[..., Any],
        event: str,
        args: Any,
        state: Any,
        control: Any,
        **kwargs: Any,
    ) -> Any:
        call = functools.partial(original, event, args, state, control, **kwargs)
        if not self._has_joined:
            if event != "on_train_begin":  # A subclass may evaluate or log before the training.
                return call()
            self._has_joined = True
            self._join()

        def watched_call() -> Any:
            with self._additions.hooks.watching():
                return call()

        return self._callbacks.run(event, watched_call, control, kwargs)

    # ----------------------------------------------------------------------------------- The start

    def _join(self) -> None:
        trainer = self._trainer
        args = trainer.args
        ring = self._ring
        _compat.probe_attributes(trainer)
        optimizer = unwrap_optimizer(trainer.optimizer)
        self._progress = Progress(trainer, self._requested.path, warn)
        items = {
            "model": trainer.model,
            "optimizer": optimizer,
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,  # The ring initializes it for idle workers.
            "trainer": self._progress,
        }
        items |= stateful_attributes(trainer, items.values(), warn)
        additions = Additions(trainer, items.values(), ring.context)
        self._additions = items["additions"] = additions
        self._callbacks = RingCallbacks(
            trainer,
            ring,
            self._decisions,
            additions,
            output=self._output,
            on_succession=self._prepare_directory,
        )
        self._declared = ring.declare(items, trainer_settings(trainer))
        modules = [item for item in self._declared.values() if isinstance(item, torch.nn.Module)]
        if set(parameters_of(optimizer)).difference(*(each.parameters() for each in modules)):
            raise unsupported("an optimizer that updates parameters outside the Trainer's model")

        own_directory = args.output_dir
        callbacks = trainer.callback_handler.callbacks
        ring.start(
            script_loader(trainer, accepts_other_data=ring.context.allow_dataset_change),
            claims_main=ring_role.wait_for_turn(),
            stops_early=any(isinstance(each, EarlyStoppingCallback) for each in callbacks),
            slots=args.gradient_accumulation_steps,
            seed=args.seed,
            steps=trainer.state.max_steps,
            done=trainer.state.global_step,
        )
        ring_role.set_main_process(trainer, is_main=ring.is_main_process)
        ring.loop.use_attributes(additions.effects, additions.sharing)
        self._divide_work()
        self._files = CheckpointFiles(trainer, print_notice, ring.report_output)
        self._until_train_ends.enter_context(_compat.wrapped_rotation(self._files.rotate))
        if self._requested.is_withheld and self._requested.path and not trainer.state.global_step:
            # The next process finds no state, and lets the Trainer load its checkpoint.
            raise Left("the run has lost its state", os.EX_TEMPFAIL)
        if ring.is_main_process:
            batch = ring_slots.describe_batch(args)
            print_notice(f"attached the {type(trainer).__name__} to the ring; {batch}")
            if args.output_dir != own_directory:
                print_notice(
                    f"the run keeps its output_dir, {args.output_dir}; to continue in "
                    f"{own_directory}, stop the job and run it with --resume latest"
                )
            self._prepare_directory()
        if additions.stage != "new":
            self._resumes = True
            self._resume()

    def _divide_work(self) -> None:
        trainer, loop, attributes = self._trainer, self._ring.loop, self._additions.attributes
        self._batches = StepBatches(trainer, loop, self._decisions, can_divide=self._can_divide)
        if self._can_divide:  # Comparing large objects around each load would take too long.
            unrelated = {"model", BUFFERS, "eval_dataset", "sampler"}
            loop.data.loads.watch(attributes, [*attributes.watches.keys() - unrelated])
        evaluations = Evaluations(trainer, loop, self._decisions, self._callbacks, attributes)
        stack = self._until_train_ends
        stack.callback(evaluations.close)
        stack.enter_context(_compat.wrapped_evaluation_loop(trainer, evaluations.run))

    def _prepare_directory(self) -> None:
        self._files.remove_temporary_files()
        self._files.protect_later()
        self._output.take_over()
        self._files.report_output(self._trainer.state.max_steps, has_ended=False)

    def _resume(self) -> None:
        """Prepare to undo the callbacks that the Trainer repeats on its way to the saved step."""
        if self._ring.is_main_process:
            self._requested.check_resume(
                self._progress.initial_path, self._files.is_latest, print_notice
            )
        self._until_resumed.enter_context(assigned(self._trainer.args, "eval_on_start", False))
        self._until_resumed.enter_context(assigned(self._callbacks, "is_resuming", True))
        self._until_resumed.enter_context(self._ring.loop.undoing_changes())

    # ----------------------------------------------------------------------------------- The steps

    def _run_epoch(self, original: Callable[..., Any], call: _compat.Arguments) -> None:
        trainer = self._trainer
        if not self._progress.start_time:
            self._additions.start(self._declared)
            if self._additions.stage != "inside step":
                self._until_resumed.close()
            self._progress.start_clock(call.start_time)
        max_steps = trainer.state.max_steps
        if trainer.state.global_step >= max_steps or self._additions.finished_with == max_steps:
            trainer.control.should_training_stop = True
            return

        data = self._ring.loop.data
        epoch, done = data.begin_epoch(trainer.state.global_step)
        if call.epoch > epoch:  # The Trainer's loop would end too early.
            raise unsupported("a subclass that loads a checkpoint that is ahead of the run")
        slots = trainer.args.gradient_accumulation_steps
        call.epoch = call.epochs_trained = epoch
        self._epoch_end = trainer.state.global_step - done + call.num_update_steps_per_epoch
        call.resume_from_checkpoint = NO_CHECKPOINT if done else None
        call.steps_trained_in_current_epoch = done * slots
        call.start_time = self._progress.start_time
        if data.fills_steps:
            call.steps_in_epoch = call.num_update_steps_per_epoch * slots
        call.train_dataloader = idle_loader(call.train_dataloader)
        original(**vars(call))
        if epoch + 1 >= trainer.state.num_train_epochs:  # A joining Trainer has counted fewer.
            trainer.control.should_training_stop = True
        has_ended = data.has_epoch_ended(trainer.state.global_step)
        if not has_ended and not trainer.control.should_training_stop:
            raise unsupported("a callback that ends an epoch early")

    def _get_batch_samples(
        self, original: Callable[..., Any], _: object, _count: int, device: torch.device
    ) -> Any:
        if self._ring.loop.data.has_epoch_ended(self._trainer.state.global_step):
            return [], None
        self._progress.read_clock()
        if self._additions.stage == "new":
            self._additions.stage = "between steps"
        self._additions.hooks.compare()  # A state may precede the hooks of `on_step_begin`.
        batches, items = self._batches.load(original, device)
        attributes = self._additions.attributes
        attributes.poll("loading", roots=attributes.watches.keys() - {"model"})
        self._remaining_calls = len(batches)
        return batches, items

    def _training_step(
        self, original: Callable[..., Any], model: Any, _: object, *args: Any, **kwargs: Any
    ) -> KnownLoss:
        trainer = self._trainer
        accelerator = trainer.accelerator
        device = trainer.args.device
        self._remaining_calls -= 1
        if self._remaining_calls:
            return KnownLoss(0.0, device)

        self._until_resumed.close()
        check_not_replaced(trainer, self._declared)
        if (
            reason := self._additions.attributes.missing_closures()
            or self._additions.hooks.compare()
        ):
            self._ring.loop.refuse(reason, hint="the saved state is intact")
        slots = self._batches.slots
        count = len(slots)
        _compat.set_step_length(trainer, count)
        tokens = _compat.token_count(trainer)
        trainer.optimizer.train()  # A schedule-free optimizer changes the weights after evaluating.

        def backward(original_backward: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            original_backward(*args, **kwargs)
            self._ring.loop.after_backward()

        def compute(slot: int, batch: Any) -> tuple[torch.Tensor, dict[str, Any]]:
            accelerator.sync_gradients = slot == slots[-1]
            inputs = self._batches.inputs(slot, batch)
            with self._callbacks.deferring_logs():
                loss: torch.Tensor = original(model, inputs, *args, **kwargs)
            metrics: dict[str, Any] = {}
            if _compat.counts_tokens(trainer):
                metrics["tokens"] = _compat.token_count(trainer) - tokens
            _compat.set_token_count(trainer, tokens)
            # For example, the mean over a micro-batch without labels is NaN, but has no gradient.
            if trainer.args.logging_nan_inf_filter:
                metrics[COUNTED] = is_finite = loss.isfinite()
                loss = loss.where(is_finite, 0)
            metrics["loss"] = loss * count  # The ring averages, but the Trainer adds its losses.
            return metrics["loss"], metrics

        loop, state = self._ring.loop, trainer.state
        # The ring decides on a checkpoint in the step before it, and thus ahead of the Trainer.
        steps = state.global_step + 1
        has_interval = trainer.args.save_strategy == "steps" and state.save_steps > 0
        if has_interval and steps % state.save_steps == 0 and steps < state.max_steps:
            loop.request_checkpoint(steps)
        if self._evaluates_after(steps + 1):
            loop.expect_pause(self._evaluation_seconds)
        self._decisions.start_period(f"{trainer.state.global_step}/slots")
        with self._decisions.local(), wrapped(accelerator, "backward", backward):
            self._additions.stage = "inside step"
            step = loop.compute_step(compute, slots)
            self._additions.stage = "between steps"
        _compat.correct_token_metric(trainer)
        self._callbacks.emit_slot_logs()
        accelerator.sync_gradients = True
        _compat.set_token_count(trainer, tokens + round(step.metrics.get("tokens", 0) * count))
        share = step.metrics.get(COUNTED, 1)  # Of the slots whose losses count.
        return KnownLoss(step.metrics.get("loss", math.nan) / share if share else math.nan, device)

    def _evaluates_after(self, steps: int) -> bool:
        strategy, interval = self._trainer.args.eval_strategy, self._trainer.state.eval_steps
        if strategy == "steps":
            return bool(interval) and steps % interval == 0
        return strategy == "epoch" and steps == self._epoch_end

    def _evaluate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        started = time.monotonic()
        metrics = original(*args, **kwargs)
        self._evaluation_seconds = time.monotonic() - started
        # The metrics may change after `on_evaluate`.
        if metrics is not None and self._has_joined and not self._decisions.is_local:
            self._callbacks.adopt_metrics("result", metrics)
        return metrics

    def _save_checkpoint(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        state = self._trainer.state

        def save() -> dict[str, Any]:
            # The latest exchange may have completed with what the peers sent before an eviction.
            self._ring.loop.confirm_role()
            self._callbacks.take_role()
            with self._decisions.local(), self._files.confirming_role(self._ring.loop.confirm_role):
                original(*args, **kwargs)
            self._output.copy.after_save()  # If this process dies here, its successor saves again.
            # Only the saving Trainer updates this field.
            callbacks = json.dumps(state.stateful_callbacks, default=dataclasses.asdict)
            saved: dict[str, Any] = {"callbacks": callbacks}
            if state.best_global_step == state.global_step:
                saved["best"] = state.best_model_checkpoint, self._files.identify_best(None)
            return saved

        self._ring.loop.request_checkpoint(state.global_step)
        if self._decisions.is_local:
            original(*args, **kwargs)
        elif saved := self._decisions.follow_main("save", save):
            state.stateful_callbacks = json.loads(saved["callbacks"])
            if "best" in saved:
                state.best_model_checkpoint, self._progress.position.best_checkpoint = saved["best"]

    # ------------------------------------------------------------------------------------- The end

    def _finalize(self, original: Callable[..., Any], call: _compat.Arguments) -> Any:
        """End the run, before ``original`` replaces the weights with those of the best model."""
        trainer = self._trainer
        self._until_resumed.close()
        # If SIGTERM has made a callback stop the training, a resume must continue it.
        if not self._ring.is_leaving:
            self._additions.finished_with = trainer.state.max_steps
        self._ring.loop.finish()
        self._decisions.is_local = True
        ring_role.require_main_setup(trainer)
        if reason := self._additions.hooks.compare():  # The script may still evaluate the model.
            raise UsageError(reason, hint="the saved state is intact")
        self._callbacks.take_role()
        self._files.finish(has_fetched=self._output.copy.obtain_best())
        self._output.copy.end_training()

        # The Trainer would only warn, and the script would save the last weights as the best.
        if trainer.args.load_best_model_at_end and (path := trainer.state.best_model_checkpoint):
            digest = self._files.identify_best(None)
            if digest is None or self._progress.position.best_checkpoint not in (None, digest):
                raise StateError(
                    f"the best model is missing on {self._ring.context.node}, because {path} was "
                    "written on another node, deleted or replaced",
                    hint="copy that directory to this node, and repeat the command",
                )
        self._files.report_output(trainer.state.max_steps, has_ended=True)
        call.start_time = self._progress.start_time or call.start_time
        return original(**vars(call))


def _reject_unsupported(trainer: Any) -> None:
    """Raise ``UsageError`` for a Trainer whose step is not a sum of independent gradients."""
    optimizer = str(getattr(trainer.args.optim, "value", trainer.args.optim))
    workers = worker_context().local_workers
    features = {
        "a second training in one script": current_session.history.has_trained,
        "a hyperparameter search": trainer.hp_search_backend is not None,
        "FSDP": trainer.is_fsdp_enabled,
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "tensor parallelism": trainer.get_tp_size() > 1,
        "a Trainer that sees several devices, instead of one for each worker": (
            trainer.args.n_gpu > 1 or selection.is_ambiguous(trainer.args.device, workers)
        ),
        "a script that initializes a process group": dist.is_available() and dist.is_initialized(),
        f"{optimizer}, which steps in the backward pass": optimizer.endswith(("lomo", "layerwise")),
        f"the {type(trainer).__name__}, which generates its samples": _compat.is_online(trainer),
    }
    for feature, is_used in features.items():
        if is_used:
            raise unsupported(feature)

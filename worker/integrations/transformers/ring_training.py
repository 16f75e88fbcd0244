"""Trains a ``Trainer`` in ring mode. See "A Trainer in ring mode" in docs/design/integrations.md.

Each worker runs the script as a single process, and its Trainer iterates over all micro-batches of
a step. Only the last call of ``training_step`` computes anything: it computes this worker's slots,
and receives the sum of all gradients from the ring.
"""

from __future__ import annotations

import collections
import copy
import dataclasses
import functools
import json
import math
import numbers
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
import torch.distributed as dist
from accelerate.utils import send_to_device
from torch.utils.hooks import RemovableHandle
from transformers import TrainerCallback, TrainerControl

from reknit._utils.errors import StateError, UsageError
from reknit.worker.integrations import ring_role
from reknit.worker.integrations.ring_driver import Decisions, trainer_session, unsupported
from reknit.worker.integrations.trainers import wrap, wrapped
from reknit.worker.process import current_session
from reknit.worker.process.failure import Left
from reknit.worker.process.global_generators import preserve_rng
from reknit.worker.process.metrics import log_scalars
from reknit.worker.process.script_misuse import print_notice
from reknit.worker.ring.trainer_ring import TrainerRing
from reknit.worker.state.api import State
from reknit.worker.state.attributes.classification import Section
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.optimizers import parameters_of

from . import _compat, ring_slots
from .checkpoint_files import NO_CHECKPOINT, CheckpointFiles, request_checkpoint
from .items import Progress, check_not_replaced, script_callbacks, stateful_attributes
from .ring_additions import Additions, warn
from .ring_data import idle_loader, script_loader
from .shared_directory import SharedDirectory

# After these events, all workers take the `TrainerControl` and the attributes of the main process.
_DECIDING_EVENTS = ("on_step_end", "on_epoch_end", "on_log", "on_evaluate", "on_save")
# These are decisions too if the script acts in them, so that a successor can take its place.
_SCRIPT_EVENTS = ("on_epoch_begin", "on_step_begin", "on_pre_optimizer_step", "on_optimizer_step")
# All workers reach these events, each at most once in a step.
_PERIODS = ("on_epoch_begin", "on_step_begin", "on_step_end", "on_epoch_end")
_REPEATED_EVENTS: dict[str, Section] = {"on_train_begin": "setup", "on_epoch_begin": "training"}
_SLOW_SECONDS = 1.0
_SLOW_REPETITIONS = 2

_running: list[Any] = []  # The Trainer that is in `train`, if any.


def train(
    trainer: Any, state: State | None, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    """Call ``original``, the Trainer's ``train``. Only the main process returns from it."""
    if trainer in _running:  # Both `attach` and `--attach` have wrapped this call.
        return original(*args, **kwargs)
    _reject_unsupported(trainer)
    ring_slots.apply_to_trainer(trainer)
    ring_role.end_setup()
    with trainer_session(state) as ring, ExitStack() as until_end:
        _running.append(trainer)
        until_end.callback(_running.clear)
        return _RingTraining(trainer, ring, until_end).run(original, args, kwargs)


class _RingTraining:
    """The wrappers around the Trainer's methods.

    They appear in the order in which a training calls them::

        run                         Withholds the Trainer's checkpoint if the run has a state.
        _call_event                 Runs the callbacks, and adopts the main process's decisions.
            _join                   Obtains the state and the role, before ``on_train_begin``.
        for each epoch:
            _run_epoch              Chooses the epoch's number and first step.
                _get_batch_samples  Loads all micro-batches of a step.
                _training_step      Computes this worker's slots.
                _evaluate           Adopts the main process's metrics.
                _save_checkpoint    Saves on the main process, while the others wait.
        _finalize                   Saves the final state, and continues on the main process.
    """

    def __init__(self, trainer: Any, ring: TrainerRing, until_train_ends: ExitStack) -> None:
        self._trainer = trainer
        self._ring = ring
        self._until_train_ends = until_train_ends
        # A resumed Trainer repeats callbacks whose effects the state already has. This undoes them.
        self._until_resumed = ExitStack()
        self._is_resuming = False
        self._is_in_slot = False
        self._decisions = Decisions(ring)
        self._slow_runs = collections.Counter[str]()  # In a row, for each kind of decision.
        self._directory = SharedDirectory(trainer, ring, self._decisions)
        self._start_time: float | None = None  # As if one process had trained from the start.

    def run(
        self, original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> Any:
        trainer = self._trainer
        # The ring skips the consumed batches, so the Trainer must not.
        trainer.get_resumed_dataloader = lambda loader, _: loader
        wrap(trainer.callback_handler, "call_event", self._call_event)
        _compat.wrap_loop(trainer, self._run_epoch, self._finalize)
        wrap(trainer, "get_batch_samples", self._get_batch_samples)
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
            # Restart mode could not save such a state either.
            if error.hint != hint and not isinstance(error.__cause__, StateError):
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
        if self._is_in_slot and event == "on_log":
            self._additions.slot_logs.logs.append(kwargs["logs"])
            return control
        if self._decisions.is_local:
            return call()
        if event == "on_train_begin":
            self._join()
        self._ring.loop.allow_long_pause()
        if event not in self._deciding_events or self._is_resuming:
            with self._decisions.local():
                control = call()
            if event == "on_train_begin":
                self._additions.attributes.poll("setup")
                self._ring.loop.end_setup()
            return control

        if event in _PERIODS:
            self._decisions.start_period(f"{state.global_step}/{event}")
        if event == "on_step_end":
            self._directory.check()
        if event == "on_evaluate":
            self._adopt_metrics("metrics", kwargs["metrics"])
        is_first_log = event == "on_log" and len(state.log_history) == 1
        is_first_report = is_first_log or (event == "on_step_end" and state.global_step == 1)
        control = self._decide(event, call, control, is_first_report=is_first_report)
        if event == "on_step_end":
            self._additions.sharing.start_period()
        if event == "on_log":
            log_scalars(kwargs["logs"])
        return control

    def _decide(
        self, kind: str, call: Callable[[], Any], control: Any, *, is_first_report: bool = False
    ) -> Any:
        """Run callbacks on the main process and then on the others, which adopt its results.

        If the main process dies in them, they have thus not run yet on its successor.
        """
        attributes, sharing = self._additions.attributes, self._additions.sharing
        has_run = has_decided = False

        def run() -> None:
            nonlocal control, has_run
            has_run = True
            started = time.monotonic()
            with self._decisions.local():
                control = call() or control
            is_slow = time.monotonic() - started > _SLOW_SECONDS
            self._slow_runs[kind] = self._slow_runs[kind] + 1 if is_slow else 0
            is_thorough = self._trainer.state.global_step.bit_count() <= 1
            attributes.poll("first report" if is_first_report else "training", thorough=is_thorough)

        def decide() -> dict[str, Any]:
            nonlocal has_decided
            has_decided = True
            if has_run:  # The callbacks have acted as on any other worker, and cannot be undone.
                sharing.missing.add(("callbacks", kind))
            self._take_role()
            run()
            # A callback may stop the training because of SIGTERM, which must not end the others'.
            flags = {} if self._ring.is_leaving else dataclasses.asdict(control)
            return {"control": flags, "attributes": sharing.export()}

        # Waiting would double the time of callbacks that are slow on every worker.
        if self._slow_runs[kind] >= _SLOW_REPETITIONS and not self._ring.is_main_process:
            run()
        decision = self._decisions.follow_main(kind, decide)
        if not has_decided:
            if not has_run:
                run()
            sharing.adopt(decision.get("attributes", b""))
        vars(control).update(decision.get("control", {}))
        return control

    def _take_role(self) -> None:
        """Follow the ring's choice of the main process."""
        trainer = self._trainer
        was_main = trainer.state.is_world_process_zero
        ring_role.set_main_process(trainer, is_main=self._ring.is_main_process)
        if self._ring.is_main_process:
            self._additions.sharing.require_all()
        if was_main or not self._ring.is_main_process:
            return
        step = trainer.state.global_step
        print_notice(f"{self._ring.id} is the Trainer's main process after step {step}")
        self._prepare_directory()

        # Callbacks open their logs and progress bars at the start, and only on the main process.
        handler = trainer.callback_handler
        with (
            self._decisions.local(),
            preserve_rng(),
            self._ring.loop.undoing_changes(),
        ):
            _compat.reset_trackers(trainer)
            self._additions.attributes.reset_flags()
            next_hook = RemovableHandle.next_id  # Each hook of torch receives the next ID.
            for event, section in _REPEATED_EVENTS.items():
                handler.call_event(event, trainer.args, trainer.state, TrainerControl())
                self._additions.attributes.poll(section)
            if RemovableHandle.next_id != next_hook:
                reason = "a callback has registered its hooks twice, so this worker restarts"
                print_notice(reason)
                raise Left(reason, os.EX_TEMPFAIL)

    # ----------------------------------------------------------------------------------- The start

    def _join(self) -> None:
        trainer = self._trainer
        args = trainer.args
        ring = self._ring
        _compat.probe_attributes(trainer)
        optimizer = unwrap_optimizer(trainer.optimizer)
        self._progress = Progress(trainer, self._requested.path, warn)
        self._deciding_events = _deciding_events(trainer)
        items = {
            "model": trainer.model,
            "optimizer": optimizer,
            "scheduler": trainer.lr_scheduler,
            "scaler": trainer.accelerator.scaler,  # The ring initializes it for idle workers.
            "trainer": self._progress,
        }
        items |= stateful_attributes(trainer, items.values(), warn)
        self._additions = items["additions"] = additions = Additions(trainer, items.values())
        self._declared = ring.declare(items)
        modules = [item for item in self._declared.values() if isinstance(item, torch.nn.Module)]
        if set(parameters_of(optimizer)).difference(*(each.parameters() for each in modules)):
            raise unsupported("an optimizer that updates parameters outside the Trainer's model")

        own_directory = args.output_dir
        ring.start(
            script_loader(trainer),
            claims_main=ring_role.wait_for_turn(),
            slots=args.gradient_accumulation_steps,
            seed=args.seed,
            steps=trainer.state.max_steps,
            done=trainer.state.global_step,
        )
        ring_role.set_main_process(trainer, is_main=ring.is_main_process)
        ring.loop.use_attributes(additions.effects, additions.sharing)
        self._files = CheckpointFiles(trainer, print_notice)
        self._until_train_ends.enter_context(_compat.wrapped_rotation(self._files.rotate))
        if self._requested.is_withheld and self._requested.path and not trainer.state.global_step:
            # The next process finds no state, and lets the Trainer load its checkpoint.
            raise Left("the run has lost its state", os.EX_TEMPFAIL)
        if ring.is_main_process:
            self._announce()
            if args.output_dir != own_directory:
                print_notice(f"the run keeps its first output_dir, {args.output_dir}")
            self._prepare_directory()
        if additions.stage != "new":
            self._resume()

    def _announce(self) -> None:
        trainer = self._trainer
        batch = ring_slots.describe_batch(trainer.args)
        print_notice(f"attached the {type(trainer).__name__} to the ring; {batch}")

    def _prepare_directory(self) -> None:
        self._files.remove_temporary_files()
        self._files.protect_later()

    def _resume(self) -> None:
        """Prepare to undo the callbacks that the Trainer repeats on its way to the saved step."""
        args = self._trainer.args
        path = self._requested.path
        if path and self._ring.is_main_process:
            self._requested.check_resume(
                self._progress.initial_path,
                is_latest=self._files.is_latest(path),
                report=print_notice,
            )
        self._until_resumed.callback(setattr, args, "eval_on_start", args.eval_on_start)
        args.eval_on_start = False
        self._is_resuming = True
        self._until_resumed.callback(setattr, self, "_is_resuming", False)
        self._until_resumed.enter_context(self._ring.loop.undoing_changes())

    # ----------------------------------------------------------------------------------- The steps

    def _run_epoch(self, original: Callable[..., Any], call: _compat.Arguments) -> None:
        trainer = self._trainer
        if self._start_time is None:
            self._additions.start(self._declared)
            if self._additions.stage != "inside step":
                self._until_resumed.close()
            self._start_time = call.start_time - self._progress.position.seconds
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
        call.resume_from_checkpoint = NO_CHECKPOINT if done else None
        call.steps_trained_in_current_epoch = done * slots
        call.start_time = self._start_time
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
        assert self._start_time is not None
        self._progress.position.seconds = time.time() - self._start_time
        if self._additions.stage == "new":
            self._additions.stage = "between steps"
        loaded = self._ring.loop.load_step()
        with self._decisions.local():
            batches, items = original(iter(copy.deepcopy([*loaded.values()])), len(loaded), device)
        self._additions.attributes.poll("loading")
        if len(batches) != len(loaded):
            raise unsupported("a get_batch_samples that changes the number of micro-batches")
        self._batches = dict(zip(loaded, batches, strict=True))
        self._remaining_calls = len(batches)
        return send_to_device(batches, device), items

    def _training_step(
        self, original: Callable[..., Any], model: Any, _: object, *args: Any, **kwargs: Any
    ) -> torch.Tensor:
        trainer = self._trainer
        accelerator = trainer.accelerator
        device = trainer.args.device
        self._remaining_calls -= 1
        if self._remaining_calls:
            return torch.zeros((), device=device)

        self._until_resumed.close()
        check_not_replaced(trainer, self._declared)
        count = len(self._batches)
        _compat.set_step_length(trainer, count)
        tokens = _compat.token_count(trainer)
        trainer.optimizer.train()  # A schedule-free optimizer changes the weights after evaluating.

        def backward(original_backward: Callable[..., None], *args: Any, **kwargs: Any) -> None:
            original_backward(*args, **kwargs)
            self._ring.loop.after_backward()

        def compute(slot: int) -> tuple[torch.Tensor, dict[str, Any]]:
            accelerator.sync_gradients = slot == max(self._batches)
            # An audit or a recovery may need the unmodified micro-batch again.
            inputs = send_to_device(copy.deepcopy(self._batches[slot]), device)
            with self._deferring_logs():
                loss: torch.Tensor = original(model, inputs, *args, **kwargs)
            metrics: dict[str, Any] = {"tokens": _compat.token_count(trainer) - tokens}
            _compat.set_token_count(trainer, tokens)
            # For example, the mean over a micro-batch without labels is NaN, but has no gradient.
            if trainer.args.logging_nan_inf_filter and not loss.isfinite():
                return torch.zeros_like(loss), metrics
            metrics["loss"] = loss * count  # The ring averages, but the Trainer adds its losses.
            return metrics["loss"], metrics

        loop = self._ring.loop
        self._decisions.start_period(f"{trainer.state.global_step}/slots")
        with self._decisions.local(), wrapped(accelerator, "backward", backward):
            self._additions.stage = "inside step"
            step = loop.compute_step(compute)
            self._additions.stage = "between steps"
            follow_main = functools.partial(self._decisions.follow_main, "examination")
            was_replayed = loop.apply_effects(list(self._batches), compute, follow_main)
        if was_replayed:  # A slot may act differently on the main process.
            self._decide("replay", lambda: None, trainer.control)
        self._emit_slot_logs()
        accelerator.sync_gradients = True
        _compat.set_token_count(trainer, tokens + round(step.metrics["tokens"] * count))
        return torch.tensor(step.metrics.get("loss", math.nan), device=device)

    @contextmanager
    def _deferring_logs(self) -> Iterator[None]:
        """Turn a slot's calls of ``log()`` into a part of its effect."""
        history = self._trainer.state.log_history
        length = len(history)
        self._is_in_slot = True
        try:
            yield
        finally:
            self._is_in_slot = False
        self._additions.slot_logs.history += history[length:]
        del history[length:]

    def _emit_slot_logs(self) -> None:
        trainer = self._trainer
        deferred = self._additions.slot_logs
        if not deferred.logs:
            return
        is_first_report = not trainer.state.log_history
        trainer.state.log_history += deferred.history
        all_logs = deferred.logs
        deferred.history, deferred.logs = [], []
        self._additions.attributes.poll("slots")

        def call() -> None:
            for logs in all_logs:
                trainer.callback_handler.on_log(trainer.args, trainer.state, trainer.control, logs)
                log_scalars(logs)

        self._decide("slot logs", call, trainer.control, is_first_report=is_first_report)

    def _evaluate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        metrics = original(*args, **kwargs)
        # The metrics may change after `on_evaluate`.
        if metrics is not None and not self._decisions.is_local:
            self._adopt_metrics("result", metrics)
        return metrics

    def _adopt_metrics(self, kind: str, metrics: dict[str, Any]) -> None:
        numeric = {k: float(v) for k, v in metrics.items() if isinstance(v, numbers.Real)}
        for name, value in self._decisions.follow_main(kind, lambda: numeric).items():
            if metrics.get(name) != value:  # An equal integer keeps its type.
                metrics[name] = value

    def _save_checkpoint(self, original: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        state = self._trainer.state

        def save() -> dict[str, Any]:
            self._take_role()
            with self._decisions.local(), self._files.confirming_role(self._ring.loop.confirm_role):
                original(*args, **kwargs)
            # Only the saving Trainer updates this field.
            callbacks = json.dumps(state.stateful_callbacks, default=dataclasses.asdict)
            saved: dict[str, Any] = {"callbacks": callbacks}
            if state.best_global_step == state.global_step:
                saved["best"] = state.best_model_checkpoint, self._files.identify_best(None)
            return saved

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
        self._take_role()
        self._files.finish()

        # The Trainer would only warn, and the script would save the last weights as the best.
        if trainer.args.load_best_model_at_end and (path := trainer.state.best_model_checkpoint):
            digest = self._files.identify_best(None)
            if digest is None or self._progress.position.best_checkpoint not in (None, digest):
                raise StateError(
                    f"the best model is missing on {self._ring.context.node}, because {path} was "
                    "written on another node, deleted or replaced",
                    hint="all nodes must share output_dir; copy that directory there, and repeat "
                    "the command",
                )
        call.start_time = self._start_time or call.start_time
        return original(**vars(call))


def _deciding_events(trainer: Any) -> set[str]:
    def is_overridden(event: str) -> bool:
        default = getattr(TrainerCallback, event)
        callbacks = script_callbacks(trainer).values()
        return any(getattr(type(callback), event, default) is not default for callback in callbacks)

    events = {*_DECIDING_EVENTS, *filter(is_overridden, _SCRIPT_EVENTS)}
    if is_overridden("on_train_begin"):  # Its results travel with the first decision.
        events.add("on_epoch_begin")
    return events


def _reject_unsupported(trainer: Any) -> None:
    """Raise ``UsageError`` for a Trainer whose step is not a sum of independent gradients."""
    optimizer = str(getattr(trainer.args.optim, "value", trainer.args.optim))
    features = {
        "a second training in one script": current_session.history.has_trained,
        "a hyperparameter search": trainer.hp_search_backend is not None,
        "FSDP": trainer.is_fsdp_enabled,
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "tensor parallelism": trainer.get_tp_size() > 1,
        "a script that initializes a process group": dist.is_available() and dist.is_initialized(),
        f"{optimizer}, which steps in the backward pass": optimizer.endswith(("lomo", "layerwise")),
        f"the {type(trainer).__name__}, which generates its samples": _compat.is_online(trainer),
    }
    for feature, is_used in features.items():
        if is_used:
            raise unsupported(feature)

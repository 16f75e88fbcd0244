"""The items of ``State`` for the parts of a Trainer that have no ``state_dict()`` of their own."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

import msgspec
import torch
from torch.utils.data import DataLoader
from transformers import TrainerCallback, trainer_callback

from reknit._compat.datasets_internals import is_from_datasets
from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.items.capture import serialization_problem
from reknit.worker.state.items.frameworks import unwrap_optimizer
from reknit.worker.state.items.held_modules import name_by_class
from reknit.worker.state.items.items import accessors, has_state_dict, is_data_source
from reknit.worker.state.loaders import base_loader, index_sampler

from . import _compat

# The fields of `TrainerState` that describe the current process or its arguments are not restored.
_FROM_ARGUMENTS = {
    "max_steps",
    "num_train_epochs",
    "train_batch_size",
    "is_local_process_zero",
    "is_world_process_zero",
}
# These also come from the arguments, unless the run started from a Trainer's checkpoint.
_INTERVALS = {"logging_steps", "eval_steps", "save_steps"}
_REMOVED = "removed"  # Unlike the name of a callback, it ends without a number.
_MANAGED_ARGUMENTS = ("eval_on_start", "gradient_accumulation_steps", "local_rank", "output_dir")
_STANDARD_ATTRIBUTES = (
    "optimizer",
    "lr_scheduler",
    "train_dataset",
    "eval_dataset",
    "data_collator",
)


class _Plan(NamedTuple):
    """The arguments that determine the meaning of a Trainer's steps."""

    global_batch: int
    batch_size: int
    accumulation_steps: int
    requested_length: tuple[int, float]  # The script's `max_steps` and `num_train_epochs`.
    max_steps: int  # The length that the Trainer has computed.


@dataclasses.dataclass
class Position:
    """What the Trainer keeps in local variables, or computes incorrectly for streams."""

    epoch: int = 0
    first_step: int = 0  # The global step at which this epoch started.
    skipped_steps: int = 0  # Those of this epoch in the Trainer's checkpoint or a finished run.
    seconds: float = 0.0  # The training time of all attempts, without the lost steps.
    finished: bool = False
    best_checkpoint: str | None = None  # See `CheckpointFiles.identify_best`.


class Progress:
    """A Trainer's counters, logs, running losses and gradient scaler."""

    def __init__(self, trainer: Any, initial_path: str | None, warn: Callable[[str], None]) -> None:
        self._trainer = trainer
        self._warn = warn
        self.initial_path = initial_path  # The Trainer's checkpoint from which the run started.
        self.position = Position()
        self.has_other_batch_size = False  # Than the saved state, per device.
        self.start_time = 0.0  # As if one process had trained from the start. See `start_clock`.
        self._saved_max_steps = 0

    def start_clock(self, own_start_time: float) -> None:
        """Set `start_time` in the first epoch of this process, after the position was restored."""
        self.start_time = own_start_time - self.position.seconds

    def read_clock(self) -> None:
        """Record the training time so far in the position."""
        self.position.seconds = time.time() - self.start_time

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copying tensors."""
        trainer = self._trainer
        omitted = _FROM_ARGUMENTS if self.initial_path else _FROM_ARGUMENTS | _INTERVALS
        fields = {}
        # A subclass or a callback may add attributes, such as a count of tokens.
        for name, value in vars(trainer.state).items():
            if name in omitted or name == "log_history":
                continue
            if serialization_problem(value, name):
                # The problem's path may change in each step, which would repeat the warning.
                self._warn(f"trainer.state.{name} is not saved, because it cannot be serialized")
            else:
                fields[name] = value
        # A long run logs millions of values, which would take seconds to serialize one at a time.
        history = msgspec.msgpack.encode(trainer.state.log_history, enc_hook=_to_plain)
        scaler = trainer.accelerator.scaler
        return {
            "initial_path": self.initial_path,
            "position": dataclasses.asdict(self.position),
            "plan": self._plan()._asdict(),
            "state": fields,
            "log_history": torch.frombuffer(bytearray(history), dtype=torch.uint8),
            "sums": _compat.running_sums(trainer),
            "scaler": scaler.state_dict() if scaler else None,
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the state, or raise ``UsageError`` if the arguments no longer describe it."""
        trainer = self._trainer
        old = _Plan(**saved["plan"])
        new = self._plan()
        _check_plan(old, new)
        self._saved_max_steps = old.max_steps
        self.has_other_batch_size = old.batch_size != new.batch_size
        self.initial_path = saved["initial_path"]
        self.position = Position(**saved["position"])
        vars(trainer.state).update(saved["state"])
        trainer.state.log_history = msgspec.msgpack.decode(saved["log_history"].numpy().tobytes())
        _compat.set_running_sums(trainer, saved["sums"])
        if trainer.accelerator.scaler and saved["scaler"]:
            trainer.accelerator.scaler.load_state_dict(saved["scaler"])

    def extend_if_longer(self, steps_per_epoch: int, report: Callable[[str], None]) -> None:
        """Continue a saved run that has finished at a limit that the script has now raised.

        With 100 steps per epoch, a run that finished at step 250 skips 50 steps of epoch 2.
        """
        old = self.position
        step = self._trainer.state.global_step
        max_steps = self._trainer.state.max_steps
        if not old.finished or not self._saved_max_steps <= step < max_steps:
            return
        completed = step - old.first_step
        if completed < steps_per_epoch:
            self.position = Position(old.epoch, old.first_step, completed, old.seconds)
        else:
            self.position = Position(old.epoch + 1, step, seconds=old.seconds)
        report(
            f"extending the finished run from {step} to {max_steps} steps; the learning rate now "
            "follows the schedule of the longer run"
        )

    def _plan(self) -> _Plan:
        args = self._trainer.args
        return _Plan(
            self._trainer.get_total_train_batch_size(args),
            args.train_batch_size,
            args.gradient_accumulation_steps,
            (args.max_steps, args.num_train_epochs),
            self._trainer.state.max_steps,
        )


def _check_plan(old: _Plan, new: _Plan) -> None:
    if old.global_batch != new.global_batch:
        raise UsageError(
            f"the global batch size has changed from {old.global_batch} to {new.global_batch}, so "
            "the Trainer's steps and learning rate schedule would no longer match the saved ones; "
            "no state was lost",
            hint="restore the previous batch size and accumulation; to train with another global "
            f"batch, {NEW_RUN_HINT}",
        )
    # A resize can keep the global batch by changing the accumulation. With `dataloader_drop_last`,
    # an epoch may then have a different number of steps.
    if (
        old.accumulation_steps != new.accumulation_steps
        and old.requested_length == new.requested_length
        and old.max_steps != new.max_steps
    ):
        raise UsageError(
            f"with other accumulation steps, the run would have {new.max_steps} steps instead of "
            f"{old.max_steps}, which would change the learning rate schedule; no state was lost",
            hint="resume with the previous world size; in a new run, remove dataloader_drop_last",
        )


def _to_plain(value: Any) -> Any:
    """Convert a logged tensor, array or other object to a value that msgpack can encode."""
    return value.tolist() if hasattr(value, "tolist") else str(value)


class CallbackStates:
    """The states of a Trainer's callbacks.

    This is separate from `Progress`, which is restored before the other callbacks run
    ``on_train_begin``. A callback may create the objects for its state only in that hook.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._initial = script_callbacks(trainer)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of each callback that declares one, and the names of removed ones."""
        states: dict[str, Any] = {}
        present = set(map(id, self._trainer.callback_handler.callbacks))
        if removed := [name for name, each in self._initial.items() if id(each) not in present]:
            states[_REMOVED] = removed
        for name, callback in self._callbacks().items():
            if has_state_dict(callback):
                states[name] = callback.state_dict()
            else:
                states[name] = callback.state().get("attributes", {})
        return states

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the callbacks. The restore check reports one that has been added or removed."""
        removed = {id(self._initial.get(name)) for name in saved.get(_REMOVED, ())}
        callbacks = self._trainer.callback_handler.callbacks
        callbacks[:] = [each for each in callbacks if id(each) not in removed]
        for name, callback in self._callbacks().items():
            if name not in saved:
                continue
            if has_state_dict(callback):
                callback.load_state_dict(saved[name])
            else:
                for attribute, value in saved[name].items():
                    setattr(callback, attribute, value)

    def _callbacks(self) -> dict[str, Any]:
        """Return the callbacks that declare their state, by class name and number."""
        callbacks = self._trainer.callback_handler.callbacks
        return name_by_class(
            callback
            for callback in callbacks
            if isinstance(callback, trainer_callback.ExportableState) or has_state_dict(callback)
        )


def check_not_replaced(trainer: Any, declared: Mapping[str, Any]) -> None:
    """Raise ``UsageError`` unless the Trainer still uses the optimizer and scheduler it saves."""
    live = {"optimizer": unwrap_optimizer(trainer.optimizer), "scheduler": trainer.lr_scheduler}
    for name, item in live.items():
        if declared.get(name, item) is not item:  # DeepSpeed's engine includes the optimizer.
            raise UsageError(
                f"the Trainer's {name} was replaced during the training, which a resume would not "
                "repeat",
                hint="keep that object and change it, for example with add_param_group, or create "
                "it in create_optimizer or create_scheduler",
            )


def module_owners(trainer: Any, ignored: object = None) -> dict[str, Any]:
    """Return the Trainer and the callbacks whose modules no ``state_dict()`` covers."""
    return {"trainer": trainer} | name_by_class(
        callback
        for callback in trainer.callback_handler.callbacks
        if callback is not ignored and not has_state_dict(callback)
    )


def script_callbacks(trainer: Any) -> dict[str, Any]:
    """Return the callbacks that neither transformers nor reknit defines, by stable names."""
    return name_by_class(
        callback
        for callback in trainer.callback_handler.callbacks
        if not type(callback).__module__.startswith(("transformers.", "reknit."))
    )


def attribute_roots(trainer: Any) -> dict[str, Root]:
    """Return the objects whose changed attributes are saved. A shared one belongs to the first."""
    base = base_loader(trainer.callback_handler.train_dataloader)
    data = {
        "dataset": trainer.train_dataset,
        "collator": trainer.data_collator,
        "sampler": index_sampler(base) if isinstance(base, DataLoader) else None,
        "eval_dataset": trainer.eval_dataset,
    }
    # The attributes of a Hugging Face dataset are caches, and its own position.
    roots = {
        name: Root(value, is_data=True)
        for name, value in data.items()
        if value is not None and not is_from_datasets(value)
    }
    if "eval_dataset" in roots:
        roots["eval_dataset"] = roots["eval_dataset"]._replace(is_only_loaded=True)
    ignored = {"state", *_compat.own_attributes(), *_compat.generation_buffers(trainer)}
    roots["trainer"] = Root(trainer, ignored)
    for name, callback in script_callbacks(trainer).items():
        roots[name] = Root(callback, is_saved=not has_state_dict(callback))
    roots["args"] = Root(trainer.args, _MANAGED_ARGUMENTS)
    roots["model"] = Root(trainer.model)
    return roots


def stateful_attributes(
    trainer: Any, declared: Iterable[Any], warn: Callable[[str], None]
) -> dict[str, Any]:
    """Return the Trainer's undeclared objects with ``state_dict()``, such as a second optimizer."""
    seen = {id(unwrap_optimizer(item)) for item in (*declared, trainer.optimizer)}
    items = {}
    for name, value in vars(trainer).items():
        if name in _STANDARD_ATTRIBUTES or isinstance(value, torch.nn.Module | TrainerCallback):
            continue
        item = unwrap_optimizer(value)
        is_stateful = has_state_dict(type(item)) and not is_data_source(item)
        if not is_stateful or id(item) in seen:
            continue
        seen.add(id(item))

        try:
            problem = serialization_problem(accessors(item).read(), name)
        except Exception as error:  # noqa: BLE001 - The script itself may never call this method.
            problem = f"its state_dict() raised {error!r}"
        if problem:
            warn(f"trainer.{name} is not saved, because {problem}")
        else:
            items[f"trainer_{name}"] = item
    return items

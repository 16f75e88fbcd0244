"""The items of ``State`` that hold a Trainer's counters, logs, losses and callback states."""

from __future__ import annotations

import dataclasses
from typing import Any, NotRequired, TypedDict

import msgspec
import torch
from transformers import trainer_callback

from reknit._utils.errors import NEW_RUN_HINT, UsageError
from reknit.worker.state.items.held_modules import name_by_class
from reknit.worker.state.items.items import has_state_dict

from . import _compat

_FROM_ARGUMENTS = {
    "max_steps",
    "num_train_epochs",
    "train_batch_size",
    "is_local_process_zero",
    "is_world_process_zero",
}
"""The fields of ``TrainerState`` that describe the current process or its arguments, and are not
restored.
"""
_INTERVALS = {"logging_steps", "eval_steps", "save_steps"}
"""The fields that are restored only if the run started from a Trainer checkpoint, whose values
override the arguments. Other runs use the current arguments.
"""


class TrainingPlan(TypedDict):
    """The arguments that determine the meaning of a Trainer's steps."""

    global_batch: int
    batch_size: int
    accumulation_steps: int
    # The script's `max_steps` and `num_train_epochs`. If a saved state lacks them, they count as
    # unchanged.
    requested_length: NotRequired[tuple[int, float]]
    max_steps: int  # The length that the Trainer has computed.


@dataclasses.dataclass
class TrainerPosition:
    """The position of a Trainer in its run.

    The Trainer keeps these values in local variables, or computes them incorrectly for streams.
    """

    epoch: int = 0
    # The global step at which this epoch began.
    first_step: int = 0
    # The steps of this epoch that the script's checkpoint or a finished run had completed.
    skipped_steps: int = 0
    # The training time of all attempts, without the lost steps.
    seconds: float = 0.0
    finished: bool = False
    # See `best_checkpoint.identify`.
    best_checkpoint: str | None = None

    def extended(self, global_step: int, steps_per_epoch: int) -> TrainerPosition:
        """Return the position at which a finished run continues with a higher ``max_steps``.

        With 100 steps per epoch, a run that finished at step 250 continues in epoch 2, and skips 50
        steps. `best_checkpoint` is cleared, and is identified again when the longer run finishes.
        """
        completed = global_step - self.first_step
        if completed >= steps_per_epoch:
            return TrainerPosition(
                epoch=self.epoch + 1, first_step=global_step, seconds=self.seconds
            )
        return TrainerPosition(
            epoch=self.epoch,
            first_step=self.first_step,
            skipped_steps=completed,
            seconds=self.seconds,
        )


class TrainerProgress:
    """The state of a ``Trainer`` apart from its model, optimizer, data and callbacks.

    Args:
        trainer: The ``Trainer``.
        initial_path: The Trainer's own checkpoint from which the run begins. A restore replaces it.
    """

    def __init__(self, trainer: Any, initial_path: str | None) -> None:
        self._trainer = trainer
        self.initial_path = initial_path
        self.position = TrainerPosition()
        self._saved_max_steps: int = trainer.state.max_steps
        self.has_other_batch_size = False
        """Whether the per-device batch size differs from that of the saved state."""

    def state_dict(self) -> dict[str, Any]:
        """Return the state, without copying tensors."""
        trainer = self._trainer
        fields = {
            field.name: getattr(trainer.state, field.name)
            for field in dataclasses.fields(trainer.state)
        }
        # A long run logs millions of values, which would take seconds to serialize one at a time.
        history = msgspec.msgpack.encode(fields.pop("log_history"), enc_hook=_to_plain)
        scaler = trainer.accelerator.scaler
        scaler_state = None if scaler is None else scaler.state_dict()
        omitted = set(_FROM_ARGUMENTS)
        if self.initial_path is None:
            omitted |= _INTERVALS

        return {
            "initial_path": self.initial_path,
            "position": dataclasses.asdict(self.position),
            "plan": self._plan(),
            "state": {name: value for name, value in fields.items() if name not in omitted},
            "log_history": torch.frombuffer(bytearray(history), dtype=torch.uint8),
            "sums": _compat.running_sums(trainer),
            "flos": trainer.current_flos,
            "scaler": scaler_state,
        }

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the state.

        Raises:
            UsageError: If the Trainer's arguments no longer describe the saved run.
        """
        trainer = self._trainer
        self.position = TrainerPosition(**saved["position"])
        check_plan(saved["plan"], self._plan())
        self.initial_path = saved["initial_path"]
        self._saved_max_steps = saved["plan"]["max_steps"]
        self.has_other_batch_size = saved["plan"]["batch_size"] != self._plan()["batch_size"]

        vars(trainer.state).update(saved["state"])
        trainer.state.log_history = msgspec.msgpack.decode(saved["log_history"].numpy().tobytes())
        _compat.set_running_sums(trainer, saved["sums"])
        trainer.current_flos = saved["flos"]
        if trainer.accelerator.scaler is not None and saved["scaler"]:
            trainer.accelerator.scaler.load_state_dict(saved["scaler"])

    def is_extended(self) -> bool:
        """Return whether the saved run has finished at a limit that the script has now raised."""
        if not self.position.finished:
            return False
        state = self._trainer.state
        return bool(self._saved_max_steps <= state.global_step < state.max_steps)

    def _plan(self) -> TrainingPlan:
        trainer = self._trainer
        return {
            "global_batch": trainer.get_total_train_batch_size(trainer.args),
            "batch_size": trainer.args.train_batch_size,
            "accumulation_steps": trainer.args.gradient_accumulation_steps,
            "requested_length": (trainer.args.max_steps, trainer.args.num_train_epochs),
            "max_steps": trainer.state.max_steps,
        }


class CallbackStates:
    """The states of a Trainer's callbacks.

    This is separate from `TrainerProgress`, which is restored before the other callbacks run
    ``on_train_begin``. A callback may create the objects for its state only in that hook.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        """Return the state of each callback that declares one."""
        states = {}
        for name, callback in self._callbacks().items():
            if has_state_dict(callback):
                states[name] = callback.state_dict()
            else:
                states[name] = callback.state().get("attributes", {})
        return states

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Restore the callbacks. The restore check reports one that has been added or removed."""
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


def check_plan(saved: TrainingPlan, current: TrainingPlan) -> None:
    """Raise ``UsageError`` if the current arguments would change the meaning of the saved steps."""
    if saved["global_batch"] != current["global_batch"]:
        raise UsageError(
            f"the global batch size has changed from {saved['global_batch']} to "
            f"{current['global_batch']}, so the Trainer's steps and learning rate schedule would "
            "no longer match the saved ones; no state was lost",
            hint=(
                "restore the previous batch size and accumulation; to train with another global "
                f"batch, {NEW_RUN_HINT}"
            ),
        )

    # A resize can keep the global batch by changing the accumulation. With `dataloader_drop_last`,
    # an epoch may then have a different number of steps, although the script requests the same
    # length.
    has_other_accumulation = saved["accumulation_steps"] != current["accumulation_steps"]
    has_same_limits = saved.get("requested_length") in (None, current["requested_length"])
    if has_other_accumulation and has_same_limits and saved["max_steps"] != current["max_steps"]:
        raise UsageError(
            f"with other accumulation steps, the run would have {current['max_steps']} steps "
            f"instead of {saved['max_steps']}, which would change the learning rate schedule; no "
            "state was lost",
            hint="resume with the previous world size; in a new run, remove dataloader_drop_last",
        )


def _to_plain(value: Any) -> Any:
    """Convert a logged tensor, array or other object to a value that msgpack can encode."""
    return value.tolist() if hasattr(value, "tolist") else str(value)

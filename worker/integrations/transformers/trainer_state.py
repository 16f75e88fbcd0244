"""Wraps the counters, logs and callback states of a transformers Trainer in an object that `ring.track` accepts."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from reknit.worker.integrations.user_attributes import named_callbacks, state_keys
from reknit.worker.ring.training.tracked import Stateful
from reknit.worker.ring.training.untracked_state import warn_not_restored

from . import _compat

SAVE_HINT = "implement ExportableState on the callback, or state_dict() and load_state_dict() on the class"
_TRAINER = (*_compat.COUNTERS, "current_flos")
_STATE = (
    "epoch",
    "global_step",
    "total_flos",
    "num_input_tokens_seen",
    "log_history",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)


class Progress:
    """The transformers Trainer state that a joining or resumed worker needs, apart from the model and optimizer."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        """Return the Trainer's counters, log history, control flags and callback states."""
        trainer = self._trainer
        return {
            "trainer": {name: getattr(trainer, name) for name in _TRAINER},
            "loss": float(_compat.running_loss(trainer)),
            "state": {name: getattr(trainer.state, name) for name in _STATE},
            "exported": [item.state()["attributes"] for item in self._exported()],
            "stateful": {name: item.state_dict() for name, item in self._stateful().items()},
            "control": dict(vars(trainer.control)),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the Trainer state that `state_dict` returned."""
        trainer = self._trainer
        vars(trainer).update(state["trainer"])
        _compat.running_loss(trainer).fill_(state["loss"])
        vars(trainer.state).update(state["state"])
        for item, attributes in zip(self._exported(), state["exported"], strict=True):
            for name, value in attributes.items():  # As ``ExportableState.from_state`` does.
                setattr(item, name, value)
        stateful = self._stateful()
        saved = state.get("stateful", {})  # Checkpoints of earlier versions lack the key.
        warn_not_restored(saved.keys() - stateful.keys())
        for name, item in stateful.items():
            if name in saved:
                item.load_state_dict(saved[name])
        vars(trainer.control).update(state["control"])

    def _stateful(self) -> dict[str, Stateful]:
        """Return, by name, the Trainer and callbacks that implement ``state_dict`` and ``load_state_dict``."""
        objects = {"trainer": self._trainer, **named_callbacks(self._trainer.callback_handler.callbacks)}
        return {name: item for name, item in objects.items() if isinstance(item, Stateful)}

    def _exported(self) -> list[ExportableState]:
        return [item for item in self._trainer.callback_handler.callbacks if isinstance(item, ExportableState)]


def saved_names(item: Any) -> list[str]:
    """Return the keys under which a callback or a Trainer saves its state."""
    exported = item.state()["attributes"] if isinstance(item, ExportableState) else ()
    return [*exported, *(state_keys(item.state_dict()) if isinstance(item, Stateful) else ())]


def latest_checkpoint(directory: str | None) -> str | None:
    """Return the path of the latest complete Trainer checkpoint, which has a readable `trainer_state.json`, or None."""
    found = {
        int(item.name.rpartition("-")[2]): item
        for item in Path(directory or ".").glob(f"{PREFIX_CHECKPOINT_DIR}-[0-9]*")
    }
    for _, checkpoint in sorted(found.items(), reverse=True):
        with suppress(OSError, ValueError):
            json.loads((checkpoint / TRAINER_STATE_NAME).read_text())
            return str(checkpoint)
    return None

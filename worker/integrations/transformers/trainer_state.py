"""Counters, logs and callbacks of a Trainer, as something that `ring.track` takes."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

from reknit.worker.integrations.user_attributes import named_callbacks, state_keys
from reknit.worker.state.tracked import Stateful
from reknit.worker.training.untracked_state import warn_not_restored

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
    """What a worker must know of the library's own to go on in another one's place."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        """See `ring.track`."""
        trainer = self._trainer
        return {
            "trainer": {name: getattr(trainer, name) for name in _TRAINER},
            "loss": float(_compat.running_loss(trainer)),
            "state": {name: getattr(trainer.state, name) for name in _STATE},
            "exported": [one.state()["attributes"] for one in self._exported()],
            "stateful": {name: one.state_dict() for name, one in self._stateful().items()},
            "control": dict(vars(trainer.control)),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `ring.track`."""
        trainer = self._trainer
        vars(trainer).update(state["trainer"])
        _compat.running_loss(trainer).fill_(state["loss"])
        vars(trainer.state).update(state["state"])
        for one, attributes in zip(self._exported(), state["exported"], strict=True):
            for name, value in attributes.items():  # As ``ExportableState.from_state`` does.
                setattr(one, name, value)
        stateful = self._stateful()
        saved = state.get("stateful", {})  # Checkpoints of earlier versions lack the key.
        warn_not_restored(saved.keys() - stateful.keys())
        for name, one in stateful.items():
            if name in saved:
                one.load_state_dict(saved[name])
        vars(trainer.control).update(state["control"])

    def _stateful(self) -> dict[str, Stateful]:
        """Return the objects that save tensors or other values which the JSON of ``ExportableState`` cannot hold."""
        objects = {"trainer": self._trainer, **named_callbacks(self._trainer.callback_handler.callbacks)}
        return {name: one for name, one in objects.items() if isinstance(one, Stateful)}

    def _exported(self) -> list[ExportableState]:
        return [one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState)]


def saved_names(one: Any) -> list[str]:
    """Return the keys under which a callback or a Trainer saves its state."""
    exported = one.state()["attributes"] if isinstance(one, ExportableState) else ()
    return [*exported, *(state_keys(one.state_dict()) if isinstance(one, Stateful) else ())]


def newest_checkpoint(folder: str | None) -> str | None:
    """The newest one that the Trainer has written to its end: what it writes last can be read."""
    found = {
        int(one.name.rpartition("-")[2]): one for one in Path(folder or ".").glob(f"{PREFIX_CHECKPOINT_DIR}-[0-9]*")
    }
    for _, checkpoint in sorted(found.items(), reverse=True):
        with suppress(OSError, ValueError):
            json.loads((checkpoint / TRAINER_STATE_NAME).read_text())
            return str(checkpoint)
    return None

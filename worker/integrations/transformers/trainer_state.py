"""Counters, logs and callbacks of a Trainer, as something that `ring.track` takes."""

# ruff: noqa: SLF001 - as in `trainer`

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_callback import ExportableState
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR

_TRAINER = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)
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
            "loss": float(trainer._tr_loss),
            "state": {name: getattr(trainer.state, name) for name in _STATE},
            "exported": [one.state()["attributes"] for one in self._exported()],
            "control": dict(vars(trainer.control)),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `ring.track`."""
        trainer = self._trainer
        vars(trainer).update(state["trainer"])
        trainer._tr_loss = torch.tensor(state["loss"], device=trainer._tr_loss.device)
        vars(trainer.state).update(state["state"])
        for one, attributes in zip(self._exported(), state["exported"], strict=True):
            vars(one).update(attributes)
        vars(trainer.control).update(state["control"])

    def _exported(self) -> list[ExportableState]:
        return [one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState)]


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

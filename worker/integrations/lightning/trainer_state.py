"""Callbacks and logged values of a Trainer of Lightning's, as something that `ring.track` takes."""

from __future__ import annotations

import json
from typing import Any

import torch

from reknit.worker.integrations.user_attributes import state_keys
from reknit.worker.state.tracked import Tracked

from . import _compat

SAVE_HINT = (
    "implement state_dict() and load_state_dict() on the callback or data module, or get_extra_state() and "
    "set_extra_state() on the LightningModule"
)
_META = ("prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx")


class Progress:
    """What a worker must know of the library's own to go on in another one's place; counters follow from the step."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        """See `ring.track`."""
        trainer = self._trainer
        callbacks = {callback.state_key: callback.state_dict() for callback in trainer.callbacks}
        return {
            "callbacks": {key: state for key, state in callbacks.items() if state},
            "datamodule": trainer.datamodule.state_dict() if trainer.datamodule is not None else {},
            "metrics": {name: float(value) for name, value in _compat.callback_metrics(trainer).items()},
            "epoch": self._epoch_so_far(),
            "files": sorted(trainer.strategy.files),
            "should_stop": trainer.should_stop,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """See `ring.track`."""
        trainer = self._trainer
        for callback in trainer.callbacks:
            if callback.state_key in state["callbacks"]:
                callback.load_state_dict(state["callbacks"][callback.state_key])
        if state.get("datamodule"):  # Checkpoints of earlier versions lack the key.
            trainer.datamodule.load_state_dict(state["datamodule"])
        device = trainer.lightning_module.device
        metrics = {name: torch.tensor(value, device=device) for name, value in state["metrics"].items()}
        _compat.callback_metrics(trainer).update(metrics)
        trainer.strategy.files = set(state["files"])
        trainer.should_stop = state["should_stop"]
        results, found = _compat.training_results(trainer), {}
        module = trainer.lightning_module
        with _compat.in_hook(module, "training_step"):
            for key in state["epoch"]:
                name, said = json.loads(key)
                # the module's own: a state that was taken in the middle of a step comes while `LoggedValues` stands in
                type(module).log(module, name, torch.tensor(0.0, device=device), batch_size=0, **said)
                found[key] = results[f"training_step.{name}"]
        for key, kept in found.items():
            value, size = state["epoch"][key]
            kept.value = torch.tensor(value, dtype=kept.value.dtype, device=device)
            if size:
                kept.cumulated_batch_size = torch.tensor(size, device=device)

    def _epoch_so_far(self) -> dict[str, tuple[float, int]]:
        """Means and sums that `training_step` has logged in this epoch."""
        found = {}
        for kept in _compat.training_results(self._trainer).values():
            if kept.is_tensor and not kept.has_reset and kept.meta.on_epoch and kept.meta.fx == "training_step":
                how = "sum" if kept.meta.is_sum_reduction else "mean"
                said = {name: getattr(kept.meta, name) for name in _META} | {"reduce_fx": how}
                said["rank_zero_only"] = kept.meta.sync.rank_zero_only
                size = int(kept.cumulated_batch_size) if how == "mean" else 0
                found[json.dumps([kept.meta.name, said])] = float(kept.value), size
        return found


def saved_names(tracked: Tracked, one: Any) -> list[str]:
    """Return the keys under which a callback, a data module or the LightningModule saves its attributes."""
    if not isinstance(one, torch.nn.Module):
        return state_keys(one.state_dict())
    has_extra_state = type(one).get_extra_state is not torch.nn.Module.get_extra_state
    return [*tracked.settings.changed().get("model", ()), *state_keys(one.get_extra_state() if has_extra_state else {})]

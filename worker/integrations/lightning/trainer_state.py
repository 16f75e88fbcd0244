"""Wraps the callback states and logged values of a Lightning Trainer in an object that `ring.track` accepts."""

from __future__ import annotations

import json
from typing import Any

import torch

from reknit.worker.integrations.user_attributes import state_keys
from reknit.worker.ring.training.tracked import Tracked

from . import _compat

SAVE_HINT = (
    "implement state_dict() and load_state_dict() on the callback or data module, or get_extra_state() and "
    "set_extra_state() on the LightningModule"
)
_META = ("prog_bar", "logger", "on_step", "on_epoch", "add_dataloader_idx")


class Progress:
    """The Lightning Trainer state that a joining or resumed worker needs. Counters are derived from the step."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the callbacks and data module, the logged metrics, and the known checkpoint files."""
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
        """Restore the Trainer state that `state_dict` returned."""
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
                name, log_options = json.loads(key)
                # Call the class's method, because `LoggedValues` may have replaced `log` on the instance.
                type(module).log(module, name, torch.tensor(0.0, device=device), batch_size=0, **log_options)
                found[key] = results[f"training_step.{name}"]
        for key, result in found.items():
            value, size = state["epoch"][key]
            result.value = torch.tensor(value, dtype=result.value.dtype, device=device)
            if size:
                result.cumulated_batch_size = torch.tensor(size, device=device)

    def _epoch_so_far(self) -> dict[str, tuple[float, int]]:
        """Return the running means and sums that `training_step` has logged in this epoch."""
        found = {}
        for result in _compat.training_results(self._trainer).values():
            if result.is_tensor and not result.has_reset and result.meta.on_epoch and result.meta.fx == "training_step":
                reduction = "sum" if result.meta.is_sum_reduction else "mean"
                log_options = {name: getattr(result.meta, name) for name in _META} | {"reduce_fx": reduction}
                log_options["rank_zero_only"] = result.meta.sync.rank_zero_only
                size = int(result.cumulated_batch_size) if reduction == "mean" else 0
                found[json.dumps([result.meta.name, log_options])] = float(result.value), size
        return found


def saved_names(tracked: Tracked, obj: Any) -> list[str]:
    """Return the keys under which a callback, a data module or the LightningModule saves its attributes."""
    if not isinstance(obj, torch.nn.Module):
        return state_keys(obj.state_dict())
    has_extra_state = type(obj).get_extra_state is not torch.nn.Module.get_extra_state
    return [*tracked.settings.changed().get("model", ()), *state_keys(obj.get_extra_state() if has_extra_state else {})]

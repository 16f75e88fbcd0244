"""Loads the per-parameter state of an optimizer, such as Adam's moments, for ``--init-from``.

The new script may order or group its parameters differently, so their numbers in the optimizer's
state dict do not identify them. Instead, each parameter receives the state of the saved weight from
which it was initialized.

The tensors of a ``LazyCheckpoint`` are *placeholders*, which have a shape and a dtype but no data.
``LazyCheckpoint.copy`` reads their values into real tensors.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from reknit._utils.errors import UsageError
from reknit.checkpoint.formats.weight_names import strip_wrappers

from .checkpoints.lazy import LazyCheckpoint
from .declared import optimizers
from .tensors.dtensors import is_dtensor

_StateDicts = Mapping[str, Mapping[str, torch.Tensor]]
_Transfer = tuple[torch.Tensor, torch.Tensor]  # An empty tensor, and the placeholder that fills it.


def load_optimizer(
    name: str,
    optimizer: torch.optim.Optimizer,
    checkpoint: LazyCheckpoint,
    state_dicts: _StateDicts,
    origins: Mapping[int, torch.Tensor],
) -> str:
    """Load the saved state of each parameter that has received weights, and describe the result.

    The source is the saved optimizer with the same name and class. If there is none, all saved
    optimizers of that class are merged. Options such as the learning rate remain unchanged.

    Args:
        name: The optimizer's name in the ``State``.
        optimizer: The optimizer to update.
        checkpoint: The checkpoint to read.
        state_dicts: The placeholders of each model in the checkpoint, by the model's name.
        origins: Maps the ID of each initialized parameter to its placeholder. The placeholders
            must be the objects in ``state_dicts``, because they are compared by identity.

    Raises:
        UsageError: If the state of a DTensor cannot be sharded like its parameter.
    """
    kind = optimizers.kind_of(optimizer)
    if not kind.startswith("torch.optim."):
        # Other optimizers may keep state in their parameter groups, where it cannot be
        # distinguished from the new run's options.
        return f"{name} starts without state, because it is not an optimizer of torch.optim"
    candidates = [
        other for other, saved in checkpoint.description.optimizers.items() if saved.kind == kind
    ]
    if not candidates:
        return (
            f"{name} starts without state, because the checkpoint records no "
            f"{type(optimizer).__name__}"
        )

    if name in candidates:
        candidates = [name]
    saved: dict[int, Mapping[str, Any]] = {}
    for candidate in candidates:
        saved |= _states_by_weight(checkpoint, candidate, state_dicts)

    state_dict = optimizer.state_dict()
    parameters = list(optimizers.numbered_parameters(optimizer, state_dict))
    transfers: list[_Transfer] = []
    states = {}
    for number, parameter in parameters:
        origin = origins.get(id(parameter))
        if origin is None:
            continue
        if state := saved.get(id(origin)):
            states[number] = {
                key: _allocate(f"{name}.{key}", value, parameter, transfers)
                for key, value in state.items()
            }

    checkpoint.copy(transfers)
    optimizer.load_state_dict({**state_dict, "state": state_dict["state"] | states})
    return f"loaded the state of {name} for {len(states)} of {len(parameters)} parameters"


def _states_by_weight(
    checkpoint: LazyCheckpoint, name: str, state_dicts: _StateDicts
) -> dict[int, Any]:
    """Return a saved optimizer's state for each parameter, by the ID of its placeholder."""
    weights = {
        strip_wrappers(f"{root}.{key}"): placeholder
        for root, model_state in state_dicts.items()
        for key, placeholder in model_state.items()
    }
    state_dict = checkpoint.state_dict(name)
    numbers = [number for group in state_dict["param_groups"] for number in group["params"]]
    names = [
        strip_wrappers(key)
        for group in checkpoint.description.optimizers[name].groups
        for key in group
    ]
    return {
        id(weights[key]): state_dict["state"].get(number)
        for number, key in zip(numbers, names, strict=True)
        if key in weights
    }


def _allocate(path: str, value: Any, parameter: torch.Tensor, transfers: list[_Transfer]) -> Any:
    """Return ``value`` with an empty tensor for each placeholder, and add both to ``transfers``."""
    if isinstance(value, list):
        return [_allocate(path, element, parameter, transfers) for element in value]
    if not isinstance(value, torch.Tensor):
        return value
    # A step counter stays on the CPU, even if it has the shape of a scalar parameter.
    if value.shape == parameter.shape and not path.endswith(".step"):
        # It has the parameter's sharding and memory format.
        tensor = torch.empty_like(parameter, dtype=value.dtype)
    elif value.dim() and is_dtensor(parameter):
        raise UsageError(
            f"--init-from cannot shard {path}, because it does not have the shape of its parameter",
            hint="to load only the weights, export them first: reknit checkpoints export",
        )
    else:
        tensor = torch.empty_like(value, device="cpu")
    transfers.append((tensor, value))
    return tensor

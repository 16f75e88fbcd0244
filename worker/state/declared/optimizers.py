"""Handles the parts of an optimizer's state that ``state_dict()`` and ``load_state_dict()`` do not preserve."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from reknit.checkpoint.skeleton import SavedOptimizer
from reknit.worker.state.adapters import deepspeed_items


def describe(values: Mapping[str, Any]) -> dict[str, SavedOptimizer]:
    """Return the class and the parameter names of each optimizer among the items of a ``State``."""
    names: dict[int, str] = {}
    for root, module in values.items():
        for name, parameter in (
            module.named_parameters(root) if isinstance(module, nn.Module) else ()
        ):
            names.setdefault(id(parameter), name)
    return {
        name: SavedOptimizer(
            kind_of(item),
            [
                [names.get(id(tensor), "") for tensor in group["params"]]
                for group in item.param_groups
            ],
        )
        for name, item in values.items()
        if isinstance(item, torch.optim.Optimizer)
    }


def saved_parameters(values: Mapping[str, Any]) -> set[int]:
    """Return the IDs of the parameters that are items of a ``State``, or belong to its modules."""
    found = {id(item) for item in values.values() if isinstance(item, torch.Tensor)}
    for item in values.values():
        if isinstance(item, nn.Module):
            found.update(map(id, item.parameters()))
    return found


def undeclared_parameters(values: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the parameters of the optimizers in a ``State`` that are not among :func:`saved_parameters`, by path."""
    saved = saved_parameters(values)
    return {
        f"{name}.param_groups[{number}]['params'][{index}]": parameter
        for name, item in values.items()
        if isinstance(deepspeed_items.stand_in(item, values.values()), torch.optim.Optimizer)
        for number, group in enumerate(getattr(item, "param_groups", ()))
        for index, parameter in enumerate(group["params"])
        if id(parameter) not in saved
    }


def kind_of(optimizer: torch.optim.Optimizer) -> str:
    """Return the qualified name of an optimizer's class."""
    return f"{type(optimizer).__module__}.{type(optimizer).__qualname__}"


def free_state(item: Any) -> None:
    """Free the state of an optimizer that is about to be loaded, so that it is not on the device twice."""
    if can_free_state(item):
        _local_optimizer(item).state.clear()


def can_free_state(item: Any) -> bool:
    """Return whether :func:`free_state` has an effect on an object."""
    return _replaces_state_on_load(_local_optimizer(item))


def _local_optimizer(item: Any) -> Any:
    return getattr(item, "optim", None) if is_zero_redundancy(item) else item


def is_zero_redundancy(item: object) -> bool:
    """Return whether an object is a ``ZeroRedundancyOptimizer``, without importing that class."""
    return isinstance(
        item, getattr(sys.modules.get("torch.distributed.optim"), "ZeroRedundancyOptimizer", ())
    )


def _replaces_state_on_load(item: object) -> bool:
    """Return whether an object is an optimizer whose ``load_state_dict()`` is known not to need its current state."""
    load = getattr(type(item), "load_state_dict", None)
    is_known = load is torch.optim.Optimizer.load_state_dict or getattr(
        load, "__module__", ""
    ).startswith("bitsandbytes.")
    return is_known and isinstance(item, torch.optim.Optimizer)


def state_prefixes(paths: Iterable[str]) -> tuple[str, ...]:
    """Return where optimizer state begins among the paths of a state dict, in torch's nested or flattened format."""
    return tuple(
        {
            path.partition(".param_groups")[0] + ".state."
            for path in paths
            if ".param_groups" in path
        }
    )


def numbered_parameters(
    optimizer: torch.optim.Optimizer, state_dict: Mapping[str, Any]
) -> Iterator[tuple[int, Any]]:
    """Return each parameter of an optimizer with its key in a state dict."""
    numbers = (number for group in state_dict["param_groups"] for number in group["params"])
    return zip(
        numbers,
        (tensor for group in optimizer.param_groups for tensor in group["params"]),
        strict=True,
    )


def load(
    optimizer: torch.optim.Optimizer,
    load_state_dict: Callable[[Any], Any],
    state_dict: Any,
    *,
    moved: set[torch.Tensor],
) -> None:
    """Load an optimizer, and correct the dtypes, devices and memory formats of its tensors.

    ``load_state_dict()`` converts the state to the dtype and the device of the parameter. That
    would round the fp32 moments of a bf16 parameter, and move offloaded moments to the accelerator.
    A fused optimizer also needs the parameter's memory format, because it pairs elements by their
    position in memory.

    Args:
        optimizer: The optimizer.
        load_state_dict: The function that loads it.
        state_dict: The saved state, which this function modifies.
        moved: The parameters that the script has moved from the CPU to an accelerator. Their state
            follows them.
    """
    if not isinstance(state_dict, Mapping) or not {"state", "param_groups"} <= state_dict.keys():
        load_state_dict(state_dict)  # The optimizer has a format of its own.
        return
    withheld = _withhold_from_conversion(optimizer, state_dict, moved)
    load_state_dict(state_dict)
    for number, parameter in numbered_parameters(optimizer, state_dict):
        state = optimizer.state.get(parameter, {})
        saved = state_dict["state"].get(number, {})
        keep_on_host = parameter not in moved
        for key in saved:
            if (number, key) in withheld:
                state[key] = saved[key] = withheld.pop((number, key))
            if isinstance(saved[key], torch.Tensor) and isinstance(state.get(key), torch.Tensor):
                # Replacing the saved tensor frees it before the next one is converted.
                state[key] = saved[key] = _corrected(
                    state[key], saved[key], parameter, keep_on_host=keep_on_host
                )


def _withhold_from_conversion(
    optimizer: torch.optim.Optimizer, state_dict: Mapping[str, Any], moved: set[torch.Tensor]
) -> dict[tuple[int, str], torch.Tensor]:
    """Replace the tensors of which torch would make useless copies on an accelerator by empty ones, and return them."""
    sizes = [len(group["params"]) for group in optimizer.param_groups]
    is_standard = type(optimizer).load_state_dict is torch.optim.Optimizer.load_state_dict
    if not is_standard or sizes != [len(group["params"]) for group in state_dict["param_groups"]]:
        return {}
    withheld = {}
    for number, parameter in numbered_parameters(optimizer, state_dict):
        saved = (
            {} if parameter.is_cpu or parameter in moved else state_dict["state"].get(number, {})
        )
        for key, value in saved.items():
            is_array = isinstance(value, torch.Tensor) and value.numel() > 1
            if is_array and (value.is_cpu or value.dtype != parameter.dtype):
                withheld[number, key] = value
                saved[key] = torch.empty(0, dtype=value.dtype, device="cpu")
    return withheld


def _corrected(
    loaded: torch.Tensor, saved: torch.Tensor, parameter: torch.Tensor, *, keep_on_host: bool
) -> torch.Tensor:
    device = saved.device if keep_on_host and saved.is_cpu else loaded.device
    if (loaded.dtype, loaded.device) != (saved.dtype, device):
        loaded = saved.to(device)
    if loaded.shape == parameter.shape and not parameter.is_contiguous():
        return torch.empty_like(parameter, dtype=loaded.dtype, device=device).copy_(loaded)
    return loaded

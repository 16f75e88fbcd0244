"""Inspects the optimizers of a ``State``, and loads them with their saved dtypes and devices.

In this module, ``values`` are the items of the ``State`` by name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from reknit._utils.optional_classes import class_if_imported
from reknit.checkpoint.skeleton import SavedOptimizer
from reknit.worker.state.items import deepspeed_items


def describe(values: Mapping[str, Any]) -> dict[str, SavedOptimizer]:
    """Return the parameter names of each optimizer among the items of a ``State``.

    A state dict only numbers the parameters. A parameter that belongs to no declared module has an
    empty name, so that the positions of the names still match these numbers.
    """
    names: dict[int, str] = {}
    for root, module in values.items():
        if isinstance(module, nn.Module):
            for name, parameter in module.named_parameters(root):
                names.setdefault(id(parameter), name)

    def names_in(group: Mapping[str, Any]) -> list[str]:
        return [names.get(id(parameter), "") for parameter in group["params"]]

    descriptions = {}
    for name, item in values.items():
        if isinstance(item, torch.optim.Optimizer):
            groups = [names_in(group) for group in getattr(item, "param_groups", ())]
            descriptions[name] = SavedOptimizer(groups)
    return descriptions


def parameters_of(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    """Yield the parameters of all groups. A wrapper of an optimizer may have no groups."""
    for group in getattr(optimizer, "param_groups", ()):
        yield from group["params"]


def saved_parameters(values: Mapping[str, Any]) -> set[int]:
    """Return the IDs of the parameters that are items of a ``State``, or belong to its modules."""
    ids = {id(item) for item in values.values() if isinstance(item, torch.Tensor)}
    for item in values.values():
        if isinstance(item, nn.Module):
            ids.update(map(id, item.parameters()))
    return ids


def undeclared_parameters(values: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the optimized parameters that are not among :func:`saved_parameters`, by path."""
    saved = saved_parameters(values)
    undeclared = {}
    for name, item in values.items():
        # This also skips the optimizer of a DeepSpeed engine, which saves its parameters itself.
        if not isinstance(deepspeed_items.stand_in(item, values.values()), torch.optim.Optimizer):
            continue
        for number, group in enumerate(getattr(item, "param_groups", ())):
            for index, parameter in enumerate(group["params"]):
                if id(parameter) not in saved:
                    undeclared[f"{name}.param_groups[{number}]['params'][{index}]"] = parameter
    return undeclared


def free_state(item: Any) -> None:
    """Free an optimizer's state before a restore, so that it is not on the device twice.

    The caller must load the optimizer before its next step.
    """
    if can_free_state(item):
        _local_optimizer(item).state.clear()


def can_free_state(item: Any) -> bool:
    """Return whether :func:`free_state` has an effect on an object."""
    return _replaces_state_on_load(_local_optimizer(item))


def _local_optimizer(item: Any) -> Any:
    """Return a ZeRO optimizer's local optimizer (None if it has none), or else the item."""
    return getattr(item, "optim", None) if is_zero_redundancy(item) else item


def is_zero_redundancy(item: object) -> bool:
    """Return whether an object is a ``ZeroRedundancyOptimizer``, without importing that class."""
    return isinstance(item, class_if_imported("torch.distributed.optim", "ZeroRedundancyOptimizer"))


def _replaces_state_on_load(item: object) -> bool:
    """Return whether an object is an optimizer that is known to load without its current state."""
    if not isinstance(item, torch.optim.Optimizer):
        return False
    method = getattr(type(item), "load_state_dict", None)
    if method is torch.optim.Optimizer.load_state_dict:
        return True
    # An override may copy into the existing state. That of bitsandbytes is known to replace it.
    return getattr(method, "__module__", "").startswith("bitsandbytes.")


def state_prefixes(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the prefixes of optimizer state among the paths of a nested or flat state dict.

    For example, the path ``.optim.param_groups.0.lr`` results in the prefix ``.optim.state.``.
    """
    owners = {path.partition(".param_groups")[0] for path in paths if ".param_groups" in path}
    return tuple(f"{owner}.state." for owner in owners)


def numbered_parameters(
    optimizer: torch.optim.Optimizer, state_dict: Mapping[str, Any]
) -> Iterator[tuple[int, Any]]:
    """Return each parameter of an optimizer with its key in a state dict."""
    numbers = (number for group in state_dict["param_groups"] for number in group["params"])
    return zip(numbers, parameters_of(optimizer), strict=True)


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
        load_state_dict: The function that loads it, which is usually its own method.
        state_dict: The saved state. This function consumes it: it replaces entries, and the
            optimizer keeps the tensors. Even after an exception, it must not be loaded again.
        moved: The parameters that were saved on the CPU, but are now on an accelerator. Their state
            follows them.
    """
    if not isinstance(state_dict, Mapping) or not {"state", "param_groups"} <= state_dict.keys():
        load_state_dict(state_dict)  # The optimizer has a custom format.
        return

    withheld = _withhold_from_conversion(optimizer, state_dict, moved)
    load_state_dict(state_dict)
    for number, parameter in numbered_parameters(optimizer, state_dict):
        state = optimizer.state.get(parameter, {})
        saved = _saved_entries(state_dict, number)
        was_moved = parameter in moved
        for key in saved:
            if (number, key) in withheld:  # Replace the empty tensor that the optimizer has loaded.
                saved[key] = withheld.pop((number, key))
                state[key] = saved[key]
            if isinstance(saved[key], torch.Tensor) and isinstance(state.get(key), torch.Tensor):
                state[key] = _undo_conversion(
                    state[key], saved[key], parameter, was_moved=was_moved
                )
                saved[key] = state[key]  # Free the saved tensor before the next one is converted.


def _saved_entries(state_dict: Mapping[str, Any], number: int) -> dict[str, Any]:
    """Return a parameter's saved state, or no entries if it has another type, such as a tuple."""
    saved = state_dict["state"].get(number)
    return saved if isinstance(saved, dict) else {}


def _withhold_from_conversion(
    optimizer: torch.optim.Optimizer, state_dict: Mapping[str, Any], moved: set[torch.Tensor]
) -> dict[tuple[int, str], torch.Tensor]:
    """Replace with empty tensors the entries that torch would needlessly copy on an accelerator.

    These are the offloaded tensors, and those with a different dtype than their parameter. Their
    copies would be discarded, but could exhaust the device's memory first.

    Returns:
        The removed tensors by parameter number and key, such as ``(0, "exp_avg")``. The caller must
        put them into the optimizer after it has loaded ``state_dict``.
    """
    if type(optimizer).load_state_dict is not torch.optim.Optimizer.load_state_dict:
        return {}  # A custom method may need the values.
    sizes = [len(group["params"]) for group in optimizer.param_groups]
    saved_sizes = [len(group["params"]) for group in state_dict["param_groups"]]
    if sizes != saved_sizes:
        return {}  # `load_state_dict()` reports the mismatch.

    withheld = {}
    for number, parameter in numbered_parameters(optimizer, state_dict):
        if parameter.is_cpu or parameter in moved:
            continue
        saved = _saved_entries(state_dict, number)
        for key, value in saved.items():
            # A scalar such as `step` is cheap to copy, and the optimizer may read it while loading.
            if not isinstance(value, torch.Tensor) or value.numel() <= 1:
                continue
            if value.is_cpu or value.dtype != parameter.dtype:
                withheld[number, key] = value
                saved[key] = torch.empty(0, dtype=value.dtype, device="cpu")
    return withheld


def _undo_conversion(
    loaded: torch.Tensor, saved: torch.Tensor, parameter: torch.Tensor, *, was_moved: bool
) -> torch.Tensor:
    """Return a state tensor with its saved dtype and its parameter's memory format.

    A tensor that was saved from the CPU returns there, unless its parameter ``was_moved`` from the
    CPU to an accelerator.
    """
    stays_on_cpu = saved.is_cpu and not was_moved
    device = saved.device if stays_on_cpu else loaded.device
    if (loaded.dtype, loaded.device) != (saved.dtype, device):
        loaded = saved.to(device)
    if loaded.shape == parameter.shape and not parameter.is_contiguous():
        return torch.empty_like(parameter, dtype=loaded.dtype, device=device).copy_(loaded)
    return loaded

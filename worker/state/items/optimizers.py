"""Inspects optimizers and their hyperparameters, and loads them exactly as they were saved."""

from __future__ import annotations

import gc
import numbers
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from reknit._utils.imports import class_if_imported
from reknit.checkpoint.codec import has_plain_data
from reknit.checkpoint.description import SavedOptimizer
from reknit.worker.state.tensors.dtensors import local

from ._bitsandbytes_compat import is_paged, load_paged
from .frameworks import is_engine, stand_in, unwrap_optimizer

Hyperparameters = dict[str, list[str | None]]
"""Each option's default, followed by its value in each group, as in ``{"lr": ["0.1", "0.01"]}``.
"""

SCHEDULE_OPTIONS = "max_lr", "min_lr", "base_momentum", "max_momentum"
"""The options that ``OneCycleLR`` stores in the optimizer's groups."""


def _groups(optimizer: object) -> list[dict[str, Any]]:
    return list(getattr(optimizer, "param_groups", ()))  # A wrapper may have no groups.


def parameters_of(optimizer: Optimizer) -> list[torch.Tensor]:
    """Return the parameters of all groups."""
    return [parameter for group in _groups(optimizer) for parameter in group["params"]]


def parameter_names(values: Mapping[str, Any]) -> dict[torch.Tensor, str]:
    """Return the first name of each parameter in the modules among some items."""
    names: dict[torch.Tensor, str] = {}
    for root, module in values.items():
        if isinstance(module, nn.Module):
            for name, parameter in module.named_parameters(root):
                names.setdefault(parameter, name)
    return names


def describe(values: Mapping[str, Any]) -> dict[str, SavedOptimizer]:
    """Return each optimizer's parameter names, which are empty outside the declared modules."""
    names = parameter_names(values)
    return {
        name: SavedOptimizer(
            [[names.get(weight, "") for weight in group["params"]] for group in _groups(item)]
        )
        for name, item in values.items()
        if isinstance(item, Optimizer)
    }


def saved_parameters(values: Mapping[str, Any]) -> set[torch.Tensor]:
    """Return the parameters that are items, or belong to a declared module."""
    return {item for item in values.values() if isinstance(item, torch.Tensor)}.union(
        parameter_names(values)
    )


def undeclared_parameters(values: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Return the optimized parameters that neither a module nor an engine saves, by path."""
    saved = saved_parameters(values)
    undeclared = {}
    for name, item in values.items():
        if isinstance(stand_in(item, values.values()), Optimizer):
            for number, group in enumerate(_groups(item)):
                for index, parameter in enumerate(group["params"]):
                    if parameter not in saved:
                        undeclared[f"{name}.param_groups[{number}]['params'][{index}]"] = parameter
    return undeclared


def is_zero_redundancy(item: object) -> bool:
    """Return whether an object is a ``ZeroRedundancyOptimizer``, without importing that class."""
    return isinstance(item, class_if_imported("torch.distributed.optim", "ZeroRedundancyOptimizer"))


def local_optimizer(item: Any) -> Any:
    """Return a ZeRO optimizer's local optimizer (None if it has none yet), or else the item."""
    return getattr(item, "optim", None) if is_zero_redundancy(item) else item


def read_partition(optimizer: Any) -> dict[str, Any]:
    """Return this rank's part of a ZeRO optimizer, whose ``state_dict()`` needs all ranks'."""
    options = [dict(group) for group in optimizer.param_groups]
    for group in options:
        del group["params"]
    return {"partition": optimizer.optim.state_dict(), "param_groups": options}


def load_partition(optimizer: Any, state: dict[str, Any]) -> None:
    """Restore a ZeRO optimizer, whose state always follows its parameters to their device."""
    load(optimizer.optim, state["partition"], moved=set(parameters_of(optimizer)))
    for group, options in zip(optimizer.param_groups, state["param_groups"], strict=True):
        group.update(options)


def can_free_state(item: Any) -> bool:
    """Return whether an item is an optimizer that is known to load without its current state."""
    kind = type(local_optimizer(item))
    if not issubclass(kind, Optimizer) or is_paged(local_optimizer(item)):
        return False
    # An override may copy into the existing state. That of bitsandbytes is known to replace it.
    method = kind.load_state_dict
    return method is Optimizer.load_state_dict or getattr(method, "__module__", "").startswith(
        "bitsandbytes."
    )


def load(optimizer: Optimizer, state_dict: Any, *, moved: Collection[torch.Tensor]) -> None:
    """Load an optimizer with the saved dtypes and devices. This consumes ``state_dict``.

    ``load_state_dict()`` converts the state to the dtype and the device of the parameter. That
    would round the fp32 moments of a bf16 parameter, and move offloaded moments to the accelerator.
    Only the state of the parameters that have ``moved`` there from the CPU follows them.
    """
    if is_paged(optimizer):
        load_paged(optimizer, state_dict)
        return
    entries = list(_saved_tensors(optimizer, state_dict))
    # torch's copies would be discarded, but could exhaust the device's memory first, so it gets
    # empty tensors. A custom method may need the values, and any method may read a scalar.
    withheld = {}
    if type(optimizer).load_state_dict is Optimizer.load_state_dict:
        for parameter, saved, key in entries:
            tensor = saved[key]
            if not isinstance(tensor, torch.Tensor):  # A container, as for Shampoo's factors.
                if parameter not in moved:
                    withheld[parameter, key] = tensor
                continue
            is_converted = tensor.is_cpu or tensor.dtype != parameter.dtype
            if is_converted and tensor.numel() > 1 and not (parameter.is_cpu or parameter in moved):
                withheld[parameter, key] = tensor
                saved[key] = torch.empty(0, dtype=tensor.dtype, device="cpu")

    optimizer.load_state_dict(state_dict)

    # A custom method may have changed the entries or the groups.
    for parameter, saved, key in _saved_tensors(optimizer, state_dict):
        state = optimizer.state.get(parameter, {})
        if (parameter, key) in withheld:
            state[key] = saved[key] = withheld.pop((parameter, key))
        tensor, loaded = saved[key], state.get(key)
        if not isinstance(loaded, torch.Tensor) or not isinstance(tensor, torch.Tensor):
            continue
        device = tensor.device if tensor.is_cpu and parameter not in moved else loaded.device
        if loaded.dtype != tensor.dtype or loaded.device != device:
            loaded = tensor.to(device)
        has_other_strides = (
            loaded.shape == parameter.shape
            and not parameter.is_contiguous()
            and loaded.stride() != parameter.stride()
        )
        if has_other_strides and has_plain_data(local(loaded)):  # A copy would dequantize others.
            # A fused optimizer pairs elements by their position in memory.
            loaded = torch.empty_like(
                parameter, dtype=loaded.dtype, device=device, pin_memory=local(loaded).is_pinned()
            ).copy_(loaded)
        state[key] = saved[key] = loaded  # Free the saved tensor before the next is converted.


def _saved_tensors(
    optimizer: Optimizer, state_dict: Any
) -> Iterator[tuple[torch.Tensor, dict[str, Any], str]]:
    """Yield each parameter with its saved state and the key of each tensor or container in it."""
    if not isinstance(state_dict, Mapping) or not {"state", "param_groups"} <= state_dict.keys():
        return  # The optimizer has a custom format.
    indices = [index for group in state_dict["param_groups"] for index in group["params"]]
    # `load_state_dict()` reports different lengths.
    for index, parameter in zip(indices, parameters_of(optimizer), strict=False):
        saved = state_dict["state"].get(index)
        if isinstance(saved, dict):
            for key in saved:
                if isinstance(saved[key], torch.Tensor | list | tuple | dict):
                    yield parameter, saved, key


def read_hyperparameters(item: object, *, in_training: bool = False) -> Hyperparameters:
    """Return the options of an optimizer or an engine. Other items have none."""
    optimizer = torch_optimizer(item)
    defaults = getattr(optimizer, "defaults", None)
    if not isinstance(defaults, Mapping):
        return {}
    # The groups of an optimizer that has been loaded or stepped may be at any point of a schedule.
    groups = _groups(optimizer) if in_training or getattr(optimizer, "state", None) == {} else []
    options = [*defaults, *(each for each in SCHEDULE_OPTIONS if groups and each in groups[0])]
    return {
        str(option): [_value(group, option) for group in (defaults, *groups)] for option in options
    }


def torch_optimizer(item: object) -> Optimizer | None:
    """Return the optimizer that an item is or wraps, if any."""
    item = unwrap_optimizer(getattr(item, "basic_optimizer", None) if is_engine(item) else item)
    return item if isinstance(item, Optimizer) else None


def _value(group: Mapping[str, Any], option: str) -> str | None:
    if option == "lr" and "initial_lr" in group:  # A scheduler changes `lr` itself.
        return format_option(group["initial_lr"])
    return format_option(group.get(option))


def format_option(value: object) -> str | None:
    """Format a flag, a number or a sequence of these, and return None for any other value.

    Six digits hide the rounding of a float32 tensor.
    """
    if isinstance(value, torch.Tensor) and value.numel() == 1 and not value.is_meta:
        value = value.item()
    if isinstance(value, bool):
        return str(value)
    if isinstance(value, numbers.Real):
        return f"{float(value):.6g}"
    if isinstance(value, list | tuple):
        elements = ", ".join(str(format_option(element)) for element in value)
        return f"({elements})"
    return None


def empty_undeclared_optimizers(
    values: Mapping[str, Any], parameters: Iterable[torch.Tensor]
) -> list[Optimizer]:
    """Search the process for optimizers of these parameters that need a state, but have none.

    A parameter that is frozen or has a declared optimizer is ignored, because scripts create the
    optimizers of their other phases in advance.
    """
    trained = {id(parameter) for parameter in parameters if parameter.requires_grad}
    for item in values.values():
        if isinstance(item, Optimizer):
            trained.difference_update(map(id, parameters_of(item)))
    if not trained:
        return []
    return [
        value
        for value in gc.get_objects()
        # A subclass from another library may have no state, and `isinstance` runs a proxy's code.
        if issubclass(type(value), torch.optim.Optimizer)
        and type(value).__module__.startswith("torch.optim.")
        and not getattr(value, "state", None)
        and any(
            group.get("momentum") or type(value) is not torch.optim.SGD
            for group in _groups(value)
            if not trained.isdisjoint(map(id, group["params"]))
        )
    ]

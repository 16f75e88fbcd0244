"""Takes apart and rebuilds the modules that a training creates, without their constructors."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any, TypeGuard

import torch
from torch import nn

from reknit._compat.torch_internals import hook_ids, own_buffers, own_parameters
from reknit.checkpoint.codec import has_plain_data
from reknit.worker.state.items.modules import MODULE_ATTRIBUTES, has_same_form, is_writable
from reknit.worker.state.tensors.dtensors import is_dtensor

from .functions import Name, look_up
from .owners import WRAPPERS


def is_module(value: Any) -> TypeGuard[nn.Module]:
    """Return whether a value is a module. `isinstance` would run the code of a proxy."""
    return issubclass(type(value), nn.Module)


def class_name(value: Any) -> Name:
    """Return the name of a value's class."""
    return type(value).__module__, type(value).__qualname__


def plain_attributes(module: nn.Module) -> dict[str, Any]:
    """Return the attributes of a module that torch does not manage, and its mode."""
    own = {name: value for name, value in vars(module).items() if name not in MODULE_ATTRIBUTES}
    return own | {"training": module.training}


def own_tensors(module: nn.Module) -> Mapping[str, torch.Tensor | None]:
    """Return the parameters and the buffers of a module, without those of its children."""
    return {**own_parameters(module), **own_buffers(module)}


def layout(module: nn.Module) -> list[tuple[str, type]]:
    """Return what a module has in common with its copies."""
    return [(name, type(each)) for name, each in module.named_modules()]


def is_local(module: nn.Module) -> bool:
    """Return whether a module is neither a parallel wrapper nor sharded or quantized."""
    tensors = (each for each in own_tensors(module).values() if each is not None)
    return not type(module).__module__.startswith(WRAPPERS) and all(
        has_plain_data(each) and not is_dtensor(each) and not hasattr(each, "ds_id")
        for each in tensors
    )


def can_create(module: nn.Module) -> bool:
    """Return whether `create` and the module's members result in an equal module."""
    return look_up(class_name(module)) is type(module) and not hook_ids(module)


def create(name: Name, original: nn.Module | None) -> nn.Module | None:
    """Return a copy of ``original``, or else an empty module of a class, if that is possible."""
    if original is not None:
        try:
            return copy.deepcopy(original)
        except (RuntimeError, TypeError):  # For example, it holds an activation or a lock.
            return None
    kind = look_up(name)
    if not isinstance(kind, type) or not issubclass(kind, nn.Module):
        return None
    module = object.__new__(kind)
    nn.Module.__init__(module)
    return module


def overwrite(live: torch.Tensor | None, saved: torch.Tensor) -> bool:
    """Copy a tensor in place if that is possible, which keeps tied weights tied."""
    if live is None or not has_same_form(live, saved) or not is_writable(live):
        return False
    live.detach().copy_(saved)
    return True

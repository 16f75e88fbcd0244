"""What a snapshot records about a module apart from its ``state_dict()``.

A resume needs the *extras*: gradients, flags and some buffers. An export needs the configuration.
"""

from __future__ import annotations

import contextlib
import json
import weakref
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DataParallel, DistributedDataParallel

from reknit._compat import torch_internals
from reknit.checkpoint.codec import has_plain_data

_config_cache: weakref.WeakKeyDictionary[nn.Module, dict[str, str]] = weakref.WeakKeyDictionary()


def read_extras(module: nn.Module, *, gradients: bool) -> dict[str, Any]:
    """Return the extras of a module, whose tensors are not copies."""
    # Persistent buffers are included, because a forward pass may register, resize or replace a
    # buffer, which `load_state_dict()` cannot repeat. Their data is stored only once.
    buffers = {}
    transient = []
    evaluating = []
    skips_broadcast = []
    for prefix, layer in module.named_modules():
        if not layer.training:
            evaluating.append(prefix)
        if isinstance(layer, DistributedDataParallel) and not layer.require_forward_param_sync:
            skips_broadcast.append(prefix)
        for name, buffer in torch_internals.own_buffers(layer).items():
            # Only the state dict can represent a DTensor or another special tensor.
            if buffer is None or has_plain_data(buffer):
                path = f"{prefix}.{name}".removeprefix(".")
                buffers[path] = None if buffer is None else buffer.detach()
                if not torch_internals.is_persistent(layer, name):
                    transient.append(path)
    return (_read_gradients(module) if gradients else {}) | {
        "buffers": buffers,
        "transient": transient,
        "frozen": [name for name, weight in module.named_parameters() if not weight.requires_grad],
        "evaluating": evaluating,
        "skips_buffer_broadcast": skips_broadcast,
    }


def _read_gradients(module: nn.Module) -> dict[str, Any]:
    views = bucket_views(module)
    dense = {}
    sparse = {}
    in_buckets = []
    for name, parameter in module.named_parameters():
        gradient = parameter.grad
        if gradient is None:
            continue
        if gradient.is_sparse:
            coalesced = gradient.coalesce()
            sparse[name] = (coalesced.indices(), coalesced.values())
        else:
            dense[name] = gradient
        # DDP divides a gradient in a bucket by the world size, but multiplies any other by the
        # reciprocal. The rounding differs, so an exact resume must restore the view.
        if parameter in views:
            in_buckets.append(name)
    return {"grad": dense, "in_buckets": in_buckets, "sparse_grad": sparse}


def bucket_views(module: nn.Module) -> dict[torch.Tensor, torch.Tensor]:
    """Return the gradients that are views of DDP's buckets, by parameter."""
    views: dict[torch.Tensor, torch.Tensor] = {}
    for submodule in module.modules():
        if isinstance(submodule, DistributedDataParallel) and submodule.gradient_as_bucket_view:
            for parameter in submodule.parameters():
                if parameter.grad is not None and torch_internals.is_view(parameter.grad):
                    views[parameter] = parameter.grad
    return views


def load_buffers(
    module: nn.Module,
    extras: dict[str, Any],
    read: Callable[[Any, bool], torch.Tensor],
    *,
    transient: bool,
) -> dict[Any, Any]:
    """Restore the buffers with their saved ties, and return them by their entries in ``extras``.

    This precedes ``load_state_dict()``, which rejects a buffer whose shape has changed.
    ``read(entry, is_new)`` returns a saved buffer, on its saved device if the module lacks it.
    The non-persistent buffers are restored only with ``transient``.
    """
    layers = dict(module.named_modules())
    non_persistent = set(extras["transient"])
    restored: dict[Any, Any] = {None: None}
    # Two buffers that are tied in the new module may have been separate when they were saved.
    overwritten = set()
    for path, entry in extras["buffers"].items():
        prefix, _, name = path.rpartition(".")
        # `load_state_dict()` reports a missing layer.
        if prefix not in layers or (path in non_persistent and not transient):
            continue
        if entry not in restored:
            live: Any = torch_internals.own_buffers(layers[prefix]).get(name)
            is_new = live is None or live.is_meta
            saved = read(entry, is_new)
            if is_new:
                restored[entry] = saved
            elif live in overwritten or not (is_writable(live) and has_same_form(live, saved)):
                restored[entry] = saved.to(live.device)
            else:
                overwritten.add(live)
                live.detach().copy_(saved)
                restored[entry] = live
        set_buffer(layers[prefix], name, restored[entry], persistent=path not in non_persistent)
    return restored


def set_buffer(
    layer: nn.Module, name: str, buffer: torch.Tensor | None, *, persistent: bool
) -> None:
    """Replace a buffer, or register it."""
    buffers = torch_internals.own_buffers(layer)
    if name in buffers:
        buffers[name] = buffer
    else:
        vars(layer).pop(name, None)  # The buffer may have replaced a plain attribute.
        layer.register_buffer(name, buffer, persistent)


def load_flags(module: nn.Module, extras: dict[str, Any]) -> None:
    """Restore the flags that :func:`read_extras` returned."""
    frozen = set(extras["frozen"])
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name not in frozen)
    evaluating = set(extras["evaluating"])
    for name, submodule in module.named_modules():
        submodule.training = name not in evaluating
        if isinstance(submodule, DistributedDataParallel):
            submodule.require_forward_param_sync = name not in extras["skips_buffer_broadcast"]


def is_writable(tensor: torch.Tensor) -> bool:
    """Return whether saved bytes can be copied into a tensor."""
    return has_plain_data(tensor) and not tensor.is_inference() and not is_expanded(tensor)


def is_expanded(tensor: torch.Tensor) -> bool:
    """Return whether elements share memory, so that neither script nor restore can write them."""
    return any(tensor.stride(dim) == 0 and size > 1 for dim, size in enumerate(tensor.shape))


def has_same_form(left: torch.Tensor, right: torch.Tensor) -> bool:
    """Return whether a copy between two tensors needs no cast or broadcast."""
    return left.shape == right.shape and left.dtype == right.dtype


def is_parallel(module: nn.Module) -> bool:
    """Return whether DDP or DataParallel wraps a module, which adds `module.` to its names."""
    return isinstance(torch_internals.uncompiled(module), DistributedDataParallel | DataParallel)


def config_files(module: nn.Module) -> dict[str, str]:
    """Return the contents of each configuration file that `save_pretrained` would write, if any.

    A model with adapters has none, because it would be loaded with newly initialized layers.
    """
    if module not in _config_cache:  # This takes milliseconds, and every snapshot needs it.
        _config_cache[module] = {}
        # A configuration that cannot be serialized must not prevent the checkpoint.
        with contextlib.suppress(Exception):
            _config_cache[module] = _config_files(module)
    return _config_cache[module]


def _config_files(module: nn.Module) -> dict[str, str]:
    model: Any = torch_internals.uncompiled(module)
    if is_parallel(model):
        model = model.module
    kinds = {kind.__name__ for kind in type(model).__mro__}  # Avoids importing transformers.
    if "PreTrainedModel" not in kinds or getattr(model, "peft_config", None):
        return {}

    config = json.loads(model.config.to_json_string(use_diff=False))
    config |= {
        "architectures": [type(model).__name__],
        "dtype": str(model.dtype).removeprefix("torch."),
    }
    files = {"config.json": json.dumps(config, indent=2, sort_keys=True) + "\n"}
    if model.can_generate() and getattr(model, "generation_config", None) is not None:
        files["generation_config.json"] = model.generation_config.to_json_string()
    return files

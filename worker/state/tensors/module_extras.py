"""The state of a module that ``state_dict()`` omits: gradients, flags and some buffers."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit._compat import torch_internals
from reknit.checkpoint.formats.non_tensor_codec import has_plain_data

from .dtensors import is_dtensor


def read(module: nn.Module, *, gradients: bool) -> dict[str, Any]:
    """Return the module state that ``state_dict()`` omits, such as gradients and ``requires_grad`` flags."""
    parameters = dict(module.named_parameters())
    submodules = dict(module.named_modules())
    buffers = [
        (f"{path}.{name}".removeprefix("."), buffer, torch_internals.is_persistent(submodule, name))
        for path, submodule in submodules.items()
        for name, buffer in torch_internals.own_buffers(submodule).items()
        if buffer is None or has_plain_data(buffer)
    ]
    return (_read_gradients(module) if gradients else {}) | {
        # A forward pass may register, resize or replace a buffer, which `load_state_dict()` cannot
        # repeat. Persistent buffers share their data with the state dict.
        "buffers": {
            name: None if buffer is None else buffer.detach() for name, buffer, _ in buffers
        },
        "transient": [name for name, _, is_persistent in buffers if not is_persistent],
        "frozen": [name for name, parameter in parameters.items() if not parameter.requires_grad],
        "evaluating": [name for name, submodule in submodules.items() if not submodule.training],
        "skips_buffer_broadcast": [
            name
            for name, submodule in submodules.items()
            if isinstance(submodule, DistributedDataParallel)
            and not submodule.require_forward_param_sync
        ],
    }


def _read_gradients(module: nn.Module) -> dict[str, Any]:
    """Return the gradients, which are state while they are being accumulated."""
    parameters = dict(module.named_parameters())
    views = _bucket_views(module)
    gradients = {
        name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None
    }
    return {
        "grad": {name: grad for name, grad in gradients.items() if not grad.is_sparse},
        # DDP divides a gradient in a bucket by the world size, but multiplies any other by the
        # reciprocal.
        "in_buckets": [name for name, parameter in parameters.items() if parameter in views],
        "sparse_grad": {
            name: (grad.coalesce().indices(), grad.coalesce().values())
            for name, grad in gradients.items()
            if grad.is_sparse
        },
    }


def load_buffers(
    module: nn.Module,
    extras: dict[str, Any],
    *,
    transient: bool,
    to_saved_device: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor,
) -> None:
    """Restore the buffers that :func:`read` returned, in place if their shape and dtype are unchanged.

    Args:
        module: The module, which can load its state dict afterward.
        extras: The result of :func:`read`.
        transient: Whether to restore the non-persistent buffers too.
        to_saved_device: Moves a tensor of ``extras`` for which the module has no buffer yet.
    """
    submodules = dict(module.named_modules())
    non_persistent = set(extras["transient"])
    # By the ID of the saved tensor, so that tied buffers remain tied.
    targets: dict[int, torch.Tensor] = {}
    written: set[int] = set()
    for name, saved in extras["buffers"].items():
        path, _, attribute = name.rpartition(".")
        # If a layer is missing, `load_state_dict()` reports it.
        if (owner := submodules.get(path)) is None or (name in non_persistent and not transient):
            continue
        buffers = torch_internals.own_buffers(owner)
        if saved is not None and id(saved) not in targets:
            live = buffers.get(attribute)
            if live is not None and id(live) not in written and _can_hold(live, saved):
                written.add(id(live))
                live.detach().copy_(saved)
                targets[id(saved)] = live
            else:
                targets[id(saved)] = (
                    to_saved_device(saved)
                    if live is None or live.is_meta
                    else saved.to(live.device)
                )
        if attribute in buffers:
            buffers[attribute] = targets.get(id(saved))
        else:
            owner.register_buffer(
                attribute, targets.get(id(saved)), persistent=name not in non_persistent
            )


def _can_hold(live: torch.Tensor, saved: torch.Tensor) -> bool:
    if (
        not has_plain_data(live)
        or live.is_inference()
        or (live.dtype, live.shape) != (saved.dtype, saved.shape)
    ):
        return False
    return not any(
        stride == 0 and size > 1 for stride, size in zip(live.stride(), live.shape, strict=True)
    )


def load_flags(module: nn.Module, extras: dict[str, Any]) -> None:
    """Restore the flags that :func:`read` returned."""
    frozen = set(extras["frozen"])
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name not in frozen)
    evaluating = set(extras["evaluating"])
    for name, submodule in module.named_modules():
        submodule.training = name not in evaluating
        if isinstance(submodule, DistributedDataParallel):
            submodule.require_forward_param_sync = name not in extras["skips_buffer_broadcast"]


def _bucket_views(module: nn.Module) -> dict[torch.Tensor, torch.Tensor]:
    return {
        parameter: parameter.grad
        for submodule in module.modules()
        if isinstance(submodule, DistributedDataParallel) and submodule.gradient_as_bucket_view
        for parameter in submodule.parameters()
        if parameter.grad is not None and torch_internals.is_view(parameter.grad)
    }


def clear_gradients(module: nn.Module) -> dict[torch.Tensor, torch.Tensor]:
    """Remove a module's gradients.

    Return those whose memory remains allocated in DDP's buckets, by parameter.
    """
    views = _bucket_views(module)
    for parameter in module.parameters():
        parameter.grad = None
    return views


def load_gradients(
    module: nn.Module,
    extras: dict[str, Any],
    views: Mapping[torch.Tensor, torch.Tensor],
    fill: Callable[[str, torch.Tensor], None],
) -> None:
    """Restore the gradients that :func:`read` returned.

    Args:
        module: The module.
        extras: The result of :func:`read`. Its dense gradients may be placeholders on the meta
            device.
        views: The result of :func:`clear_gradients`.
        fill: Copies the saved gradient of the named parameter into a tensor.
    """
    in_buckets = set(extras["in_buckets"])
    for name, parameter in module.named_parameters():
        parameter.grad = None  # Another item may have restored the gradient of a shared parameter.
        if name in extras["sparse_grad"]:
            indices, values = extras["sparse_grad"][name]
            sparse = torch.sparse_coo_tensor(
                indices, values, parameter.shape, device="cpu", check_invariants=True
            )
            parameter.grad = sparse.to(parameter.device)
        if (grad := extras["grad"].get(name)) is None:
            continue
        if name in in_buckets and parameter in views and _can_hold(views[parameter], grad):
            grad = views[parameter]
        elif not is_dtensor(grad) and not parameter.is_contiguous():
            # Autograd expects the same strides.
            grad = torch.empty_like(parameter, dtype=grad.dtype)
        elif grad.device != parameter.device:
            grad = torch.empty_like(grad, device=parameter.device)
        fill(name, grad)
        parameter.grad = grad

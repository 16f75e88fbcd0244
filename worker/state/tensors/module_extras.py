"""The state of a module that ``state_dict()`` omits: gradients, flags and some buffers.

A snapshot calls :func:`read`. A restore calls :func:`clear_gradients`, :func:`load_buffers`, the
module's ``load_state_dict()``, :func:`load_flags` and :func:`load_gradients`, in that order. The
buffers precede the state dict, because ``load_state_dict()`` rejects a buffer whose shape differs,
such as a cache that had grown during training.
"""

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
    """Return the buffers and the flags of a module, and optionally its gradients.

    The result is saved in checkpoints, and has these keys:

    * "buffers": All buffers by name. "transient" names the non-persistent ones.
    * "frozen": The names of the parameters that require no gradient.
    * "evaluating": The names of the submodules in evaluation mode.
    * "skips_buffer_broadcast": The DDP modules whose next forward pass broadcasts no buffers.
    * "grad" and "sparse_grad": The gradients by name, if they are requested. "in_buckets" names
      those that are views of DDP's buckets.

    The tensors share memory with the module, so the caller must copy them before the next step.
    """
    extras = _read_gradients(module) if gradients else {}
    return extras | _read_buffers(module) | _read_flags(module)


def _read_buffers(module: nn.Module) -> dict[str, Any]:
    """Return all buffers. The persistent ones share their data with the state dict.

    A forward pass may register, resize or replace a buffer, which ``load_state_dict()`` cannot
    repeat.
    """
    buffers: dict[str, torch.Tensor | None] = {}
    transient = []
    for prefix, submodule in module.named_modules():
        for name, buffer in torch_internals.own_buffers(submodule).items():
            if buffer is not None and not has_plain_data(buffer):
                continue  # Only the state dict can represent a DTensor or another special tensor.
            path = f"{prefix}.{name}".removeprefix(".")
            buffers[path] = None if buffer is None else buffer.detach()
            if not torch_internals.is_persistent(submodule, name):
                transient.append(path)
    return {"buffers": buffers, "transient": transient}


def _read_flags(module: nn.Module) -> dict[str, Any]:
    frozen = [name for name, parameter in module.named_parameters() if not parameter.requires_grad]
    evaluating = []
    skips_broadcast = []
    for name, submodule in module.named_modules():
        if not submodule.training:
            evaluating.append(name)
        is_ddp = isinstance(submodule, DistributedDataParallel)
        if is_ddp and not submodule.require_forward_param_sync:
            skips_broadcast.append(name)
    return {"frozen": frozen, "evaluating": evaluating, "skips_buffer_broadcast": skips_broadcast}


def _read_gradients(module: nn.Module) -> dict[str, Any]:
    """Return the gradients, which are state while they are being accumulated."""
    views = _bucket_views(module)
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


def load_buffers(
    module: nn.Module,
    extras: dict[str, Any],
    *,
    transient: bool,
    to_saved_device: Callable[[torch.Tensor], torch.Tensor] = lambda tensor: tensor,
) -> None:
    """Restore the buffers, in place if their shape and dtype are unchanged.

    Args:
        module: The module, which can load its state dict afterward.
        extras: The result of :func:`read`.
        transient: Whether to restore the non-persistent buffers too.
        to_saved_device: Moves a tensor of ``extras`` for which the module has no buffer yet.
    """
    submodules = dict(module.named_modules())
    non_persistent = set(extras["transient"])
    restorer = _BufferRestorer(to_saved_device)

    for name, saved in extras["buffers"].items():
        path, _, attribute = name.rpartition(".")
        owner = submodules.get(path)
        if owner is None:
            continue  # `load_state_dict()` reports the missing layer.
        if name in non_persistent and not transient:
            continue

        buffers = torch_internals.own_buffers(owner)
        target = None if saved is None else restorer.restore(saved, buffers.get(attribute))
        if attribute in buffers:
            buffers[attribute] = target
        else:
            owner.__dict__.pop(attribute, None)  # The buffer may have replaced a plain attribute.
            owner.register_buffer(attribute, target, persistent=name not in non_persistent)


class _BufferRestorer:
    """Restores the buffers of one module, so that they are tied exactly as when they were saved.

    Buffers are *tied* if they are the same tensor object. The saved tensors are recognized by
    ``id()``, so they must outlive this object.
    """

    def __init__(self, to_saved_device: Callable[[torch.Tensor], torch.Tensor]) -> None:
        self._to_saved_device = to_saved_device
        self._restored_by_saved_id: dict[int, torch.Tensor] = {}
        self._overwritten_ids: set[int] = set()

    def restore(self, saved: torch.Tensor, live: torch.Tensor | None) -> torch.Tensor:
        """Return a tensor with the saved values, which is the overwritten ``live`` if possible."""
        if id(saved) not in self._restored_by_saved_id:
            self._restored_by_saved_id[id(saved)] = self._overwrite_or_replace(saved, live)
        return self._restored_by_saved_id[id(saved)]

    def _overwrite_or_replace(self, saved: torch.Tensor, live: torch.Tensor | None) -> torch.Tensor:
        if live is None or live.is_meta:
            return self._to_saved_device(saved)
        # Two buffers that are tied in the new module may have been separate when they were saved.
        # The second one then needs a new tensor.
        if id(live) in self._overwritten_ids or not _can_hold(live, saved):
            return saved.to(live.device)
        self._overwritten_ids.add(id(live))
        live.detach().copy_(saved)
        return live


def _can_hold(live: torch.Tensor, saved: torch.Tensor) -> bool:
    """Return whether ``live.copy_(saved)`` is allowed, and needs no cast or broadcast."""
    if not has_plain_data(live) or live.is_inference():
        return False
    if live.dtype != saved.dtype or live.shape != saved.shape:
        return False
    dimensions = zip(live.stride(), live.shape, strict=True)
    is_expanded = any(stride == 0 and size > 1 for stride, size in dimensions)
    return not is_expanded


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
    """Return the gradients that are views of DDP's buckets, by parameter."""
    views: dict[torch.Tensor, torch.Tensor] = {}
    for submodule in module.modules():
        if isinstance(submodule, DistributedDataParallel) and submodule.gradient_as_bucket_view:
            for parameter in submodule.parameters():
                if parameter.grad is not None and torch_internals.is_view(parameter.grad):
                    views[parameter] = parameter.grad
    return views


def clear_gradients(module: nn.Module) -> dict[torch.Tensor, torch.Tensor]:
    """Remove a module's gradients.

    Returns:
        The gradients that were views of DDP's all-reduce buckets, by parameter. Their memory
        remains allocated, and :func:`load_gradients` reuses it.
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
        extras: The result of :func:`read` with ``gradients=True``. Its dense gradients may be
            placeholders on the meta device.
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

        saved = extras["grad"].get(name)
        if saved is not None:
            bucket_view = views.get(parameter) if name in in_buckets else None
            gradient = _gradient_target(parameter, saved, bucket_view)
            fill(name, gradient)
            parameter.grad = gradient


def _gradient_target(
    parameter: torch.Tensor, saved: torch.Tensor, bucket_view: torch.Tensor | None
) -> torch.Tensor:
    """Return the tensor that will become a parameter's dense gradient, without filling it."""
    if bucket_view is not None and _can_hold(bucket_view, saved):
        return bucket_view
    if not is_dtensor(saved) and not parameter.is_contiguous():
        # Autograd expects a gradient to have the strides of its parameter.
        return torch.empty_like(parameter, dtype=saved.dtype)
    if saved.device != parameter.device:
        return torch.empty_like(saved, device=parameter.device)
    return saved

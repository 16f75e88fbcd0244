"""The state of a module that ``state_dict()`` omits: gradients, ``requires_grad`` flags and training modes."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from .dtensors import is_dtensor


def read(module: nn.Module) -> dict[str, Any]:
    """Return the module state that ``state_dict()`` omits, such as gradients and ``requires_grad`` flags."""
    parameters, submodules = dict(module.named_parameters()), dict(module.named_modules())
    gradients = {name: parameter.grad for name, parameter in parameters.items() if parameter.grad is not None}
    return {
        # Gradients are state while they are being accumulated.
        "grad": {name: grad for name, grad in gradients.items() if not grad.is_sparse},
        "sparse_grad": {
            name: (grad.coalesce().indices(), grad.coalesce().values())
            for name, grad in gradients.items()
            if grad.is_sparse
        },
        "frozen": [name for name, parameter in parameters.items() if not parameter.requires_grad],
        "evaluating": [name for name, submodule in submodules.items() if not submodule.training],
        "skips_buffer_broadcast": [
            name
            for name, submodule in submodules.items()
            if isinstance(submodule, DistributedDataParallel) and not submodule.require_forward_param_sync
        ],
    }


def load_flags(module: nn.Module, extras: dict[str, Any]) -> None:
    """Restore everything that :func:`read` returned, except the gradients."""
    frozen, evaluating = set(extras["frozen"]), set(extras["evaluating"])
    for name, parameter in module.named_parameters():
        parameter.requires_grad_(name not in frozen)
    for name, submodule in module.named_modules():
        submodule.training = name not in evaluating
        if isinstance(submodule, DistributedDataParallel):
            submodule.require_forward_param_sync = name not in extras["skips_buffer_broadcast"]


def load_gradients(module: nn.Module, extras: dict[str, Any]) -> None:
    """Restore the gradients that :func:`read` returned."""
    for name, parameter in module.named_parameters():
        grad = extras["grad"].get(name)
        if name in extras["sparse_grad"]:
            indices, values = extras["sparse_grad"][name]
            grad = torch.sparse_coo_tensor(indices, values, parameter.shape, check_invariants=True)
        elif grad is not None and not is_dtensor(grad) and not parameter.is_contiguous():
            grad = torch.empty_like(parameter, dtype=grad.dtype).copy_(grad)  # Autograd expects the same strides.
        parameter.grad = grad

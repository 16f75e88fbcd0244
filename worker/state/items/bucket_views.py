"""Rebuilds DDP's buckets while keeping the memory savings of ``gradient_as_bucket_view``.

With that option, each ``parameter.grad`` is a view of an all-reduce bucket, and keeps the whole
bucket allocated. The functions here release or replace those views around a rebuild, so that the
gradients are not on the device twice.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch.nn.parallel import DistributedDataParallel

from reknit._compat import torch_internals
from reknit.worker.state.tensors.dtensors import is_dtensor


def set_order(model: DistributedDataParallel, order: str) -> bool:
    """Rebuild the buckets in a saved order, and return whether that has succeeded.

    Parameters without a gradient receive views of the new buckets, into which the saved gradients
    can be restored. This function does not communicate, and ``order`` is a result of
    ``torch_internals.bucket_order``.
    """
    parameters = _parameters_with_views(model)
    with _requesting_views(parameter for parameter in parameters if parameter.grad is None):
        return torch_internals.set_bucket_order(model, order)


def rebuild(model: DistributedDataParallel) -> None:
    """Rebuild the buckets if that is due. This function is collective.

    DDP does so in a forward pass, usually after ``zero_grad()``. At the end of a step, the
    gradients would keep the old buckets allocated in addition to the new ones, so they are moved to
    the host meanwhile. Their values are preserved, but ``parameter.grad`` becomes a new object.
    """
    offloaded = {
        parameter: _OffloadedView(parameter.grad)
        for parameter in _parameters_with_views(model)
        if parameter.grad is not None and _is_part_of_buffer(parameter.grad)
    }
    try:
        with _requesting_views(offloaded):
            torch_internals.rebuild_buckets(model)
    finally:  # Training continues without the rebuild if torch lacks the private API.
        for parameter, view in offloaded.items():
            view.restore(parameter)


class _OffloadedView:
    """The values and the location of a gradient, without a strong reference to its bucket."""

    def __init__(self, grad: torch.Tensor) -> None:
        self._values = grad.detach().to("cpu", copy=True)
        self._storage = weakref.ref(grad.untyped_storage())
        self._location = grad.shape, grad.stride(), grad.storage_offset()

    def restore(self, parameter: torch.Tensor) -> None:
        """Give the parameter its gradient back, after :func:`_requesting_views` has exited."""
        if parameter.grad is not None:  # DDP has assigned a view of a new bucket.
            parameter.grad.copy_(self._values)
        elif (storage := self._storage()) is not None:  # DDP has kept its buckets.
            bucket = parameter.new_empty(0, dtype=self._values.dtype).set_(storage)
            parameter.grad = bucket.as_strided(*self._location)
        else:  # The old bucket was freed, and DDP has assigned no new view.
            parameter.grad = self._values.to(parameter.device)


def _parameters_with_views(model: DistributedDataParallel) -> list[torch.Tensor]:
    """Return the parameters whose gradients a rebuild would move to new buckets."""
    # DDP never rebuilds with `find_unused_parameters`, unless the graph is static.
    rebuilds = model.static_graph or not model.find_unused_parameters
    if not (rebuilds and model.gradient_as_bucket_view):
        return []
    return [
        parameter
        for parameter in model.parameters()
        if parameter.requires_grad and not is_dtensor(parameter)
    ]


def _is_part_of_buffer(grad: torch.Tensor) -> bool:
    """Return whether a gradient keeps a larger allocation alive, such as a bucket."""
    # A tensor subclass may have no accessible storage, so the exact type is required.
    is_view = type(grad) is torch.Tensor and torch_internals.is_view(grad)
    return is_view and grad.untyped_storage().nbytes() > grad.nbytes


@contextmanager
def _requesting_views(parameters: Iterable[torch.Tensor]) -> Iterator[None]:
    """Discard the parameters' gradients, so that the enclosed rebuild replaces them with views.

    On exit, each gradient is a view of a new bucket, or None if DDP has not replaced it.
    """
    # DDP replaces only existing gradients. An expanded scalar serves as one, and needs almost no
    # memory.
    placeholders = {
        parameter: parameter.new_zeros(()).expand(parameter.shape) for parameter in parameters
    }
    for parameter, placeholder in placeholders.items():
        parameter.grad = placeholder
    try:
        yield
    finally:
        for parameter, placeholder in placeholders.items():
            if parameter.grad is placeholder:
                parameter.grad = None

"""Saves and restores the order of the parameters in DDP's gradient buckets.

DDP rebuilds its buckets once, in the order in which the gradients became ready in its first
synchronized backward pass. The order in which an all-reduce adds the ranks' values of an element
depends on its position in the bucket. With three or more ranks, a new instance would therefore
round its first step differently from the step that it repeats.

With ``gradient_as_bucket_view``, each gradient keeps its whole bucket allocated. A rebuild
therefore replaces these views, so that the gradients are not on the device twice.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit._compat import torch_internals
from reknit._compat.torch_features import BUCKET_ORDER
from reknit.worker.state.tensors.dtensors import is_dtensor

from .items import Items

SavedBuckets = tuple[str, str]
"""A model's bucket configuration, and its order, which is empty before the rebuild."""

# The order of a static graph that has run the first of the two backward passes that it needs. A
# new instance cannot return to that point.
_HALFWAY = "halfway"


def ddp_models(items: Items) -> dict[str, DistributedDataParallel]:
    """Return the DDP models that the items are or contain, by path."""
    return dict(_find_models("", sorted(items.modules().items())))


def _find_models(
    prefix: str, modules: Iterable[tuple[str, nn.Module]]
) -> Iterator[tuple[str, DistributedDataParallel]]:
    for name, module in modules:
        if isinstance(module, DistributedDataParallel):
            yield prefix + name, module
        else:
            yield from _find_models(f"{prefix}{name}.", module.named_children())


class BucketOrders:
    """The bucket orders of the declared DDP models. Rebuilding and restoring are collective.

    If torch lacks the private APIs, this warns once and then does nothing, since only rounding is
    affected.
    """

    def __init__(self, items: Items, report: Callable[[str], None]) -> None:
        self._items = items
        self._report = report
        # The orders of the models that have rebuilt their buckets, which never change again.
        self._final_orders: weakref.WeakKeyDictionary[nn.Module, str] = weakref.WeakKeyDictionary()
        # The models for which a snapshot has already been postponed.
        self._postponed_for: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._is_available = True

    def set_items(self, items: Items) -> None:
        """Continue with the items of another training."""
        self._items = items

    def rebuild_buckets(self) -> None:
        """Rebuild the buckets that are due, since DDP reveals an order only when it uses it."""
        self._orders(rebuilds=True)

    def rebuild_and_should_postpone(self) -> bool:
        """Rebuild the buckets, and return whether a snapshot should wait for a static graph.

        Each model postpones only one snapshot, because it may never run its second pass.
        """
        halfway = {model for _, model, order in self._orders(rebuilds=True) if order == _HALFWAY}
        postpones = not halfway.issubset(self._postponed_for)
        self._postponed_for.update(halfway)
        return postpones

    def read(self) -> dict[str, SavedBuckets]:
        """Return the buckets of each model, by path."""
        return {
            path: (torch_internals.bucket_configuration(model), order)
            for path, model, order in self._orders()
        }

    def restore(self, saved: Mapping[str, SavedBuckets], *, early: bool = False) -> bool:
        """Give each model its saved buckets, unless the script now configures it differently.

        An ``early`` call precedes a regular one. It handles only the models whose saved gradients
        will be loaded directly into their buckets, and does not warn.

        Returns:
            False if it has warned that a model's buckets cannot be restored.
        """
        is_exact = True
        for path, model, order in self._orders():
            if path not in saved or (early and not model.gradient_as_bucket_view):
                continue
            configuration, wanted = saved[path]
            if wanted in ("", order) or configuration != torch_internals.bucket_configuration(
                model
            ):
                continue
            if wanted != _HALFWAY and set_order(model, wanted):
                self._final_orders[model] = wanted
            elif not early:
                is_exact = False
                self._report(
                    f"warning: the gradient buckets of {path} cannot be restored, so rounding may "
                    "differ"
                )
        return is_exact

    def _orders(self, *, rebuilds: bool = False) -> list[tuple[str, DistributedDataParallel, str]]:
        if not self._is_available:
            return []
        orders = []
        try:
            for path, model in ddp_models(self._items).items():
                order = self._final_orders.get(model) or torch_internals.bucket_order(model)
                if rebuilds and not order:
                    rebuild(model)
                    order = torch_internals.bucket_order(model)
                if order:
                    self._final_orders[model] = order
                elif torch_internals.has_traced_static_graph(model):
                    order = _HALFWAY
                orders.append((path, model, order))
        except (AttributeError, KeyError) as error:
            self._is_available = False
            self._report(
                f"warning: {BUCKET_ORDER.name} failed ({error!r}), so {BUCKET_ORDER.without_it}"
            )
            return []
        return orders


def set_order(model: DistributedDataParallel, order: str) -> bool:
    """Rebuild the buckets in a saved order, and return whether that has succeeded."""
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

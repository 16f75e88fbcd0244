"""Saves and restores the order of the parameters in DDP's gradient buckets.

DDP rebuilds its buckets once, in the order in which the gradients became ready in its first
synchronized backward pass. The order in which an all-reduce adds the ranks' values of an element
depends on its position in the bucket. With three or more ranks, a new instance would therefore
round its first step differently from the step that it repeats.

The saved buckets are given to the new instance directly. No forward or backward pass runs, so no
hook is called.
"""

from __future__ import annotations

import enum
import weakref
from collections.abc import Callable, Iterator, Mapping

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit._compat import torch_internals
from reknit._compat.torch_features import BUCKET_ORDER
from reknit.worker.state.items.items import Items

from . import bucket_views


class _NoOrder(enum.Enum):
    """The state of a model that has not rebuilt its buckets. Checkpoints store the values."""

    INITIAL = ""
    # A static graph has run the first of the two backward passes that it needs. A new instance
    # cannot return to that point.
    HALFWAY = "halfway"


_Order = str | _NoOrder
"""A model's final order as ``torch_internals.bucket_order`` returns it, or why it has none."""

SavedBuckets = tuple[str, str]
"""A model's bucket configuration and its encoded order, as a checkpoint stores them."""


def _encode(order: _Order) -> str:
    return order.value if isinstance(order, _NoOrder) else order


def _decode(stored: str) -> _Order:
    try:
        return _NoOrder(stored)
    except ValueError:
        return stored


def ddp_models(items: Items) -> dict[str, DistributedDataParallel]:
    """Return the DDP models that the items are or contain, by path."""

    def search(path: str, module: nn.Module) -> Iterator[tuple[str, DistributedDataParallel]]:
        if isinstance(module, DistributedDataParallel):
            yield path, module
        else:
            for name, child in module.named_children():
                yield from search(f"{path}.{name}", child)

    models: dict[str, DistributedDataParallel] = {}
    for name, module in sorted(items.modules().items()):
        models.update(search(name, module))
    return models


class BucketOrders:
    """The bucket orders of the DDP models in a ``State``.

    :meth:`rebuild_buckets`, :meth:`rebuild_and_should_postpone` and :meth:`restore` are collective.

    To save, call one of the first two and then :meth:`read`. To resume, pass that result to
    :meth:`restore` before the first forward pass.

    The orders are accessed through private APIs of torch. If reading or rebuilding them fails, this
    class warns once and then behaves as if there were no DDP models, since only rounding is
    affected.

    Args:
        items: The objects that were passed to ``State``. Models are looked up on each call, so they
            may be replaced.
        report: Prints a message for the user.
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
        """Rebuild the buckets that DDP would rebuild in its next forward pass.

        DDP does not reveal an order before it has used it, so this should precede :meth:`read`.
        """
        try:
            for model in self._models().values():
                if model not in self._final_orders:
                    bucket_views.rebuild(model)
        except (AttributeError, KeyError) as error:
            self._disable(error)

    def rebuild_and_should_postpone(self) -> bool:
        """Rebuild the buckets, and return whether a snapshot should wait for a static graph.

        With ``static_graph=True``, DDP needs two backward passes to determine the order, and a new
        instance cannot be restored to the point between them. Each model can postpone a snapshot
        only once, so that a model which never runs its second pass does not prevent all snapshots.
        """
        orders = self._orders()
        if any(isinstance(order, _NoOrder) for _, order in orders.values()):
            self.rebuild_buckets()
            orders = self._orders()
        halfway = [model for model, order in orders.values() if order is _NoOrder.HALFWAY]
        postpones = any(model not in self._postponed_for for model in halfway)
        self._postponed_for.update(halfway)
        return postpones

    def read(self) -> dict[str, SavedBuckets]:
        """Return the configuration and the bucket order of each model, by path."""
        return {
            path: (torch_internals.bucket_configuration(model), _encode(order))
            for path, (model, order) in self._orders().items()
        }

    def restore(self, saved: Mapping[str, SavedBuckets], *, early: bool = False) -> None:
        """Give each model its saved buckets, unless the script now configures it differently.

        Args:
            saved: The result of :meth:`read`.
            early: Whether this is a preliminary call, which a regular call must follow. It handles
                only the models with ``gradient_as_bucket_view``, so that their saved gradients can
                be loaded directly into the buckets. It leaves warnings to the regular call.
        """
        for path, (model, order) in self._orders().items():
            if early and not model.gradient_as_bucket_view:
                continue
            if path not in saved:
                continue
            configuration, stored_order = saved[path]
            wanted = _decode(stored_order)
            if wanted is _NoOrder.INITIAL or wanted == order:
                continue  # There is no order to restore, or the model already has it.
            if configuration != torch_internals.bucket_configuration(model):
                continue  # The saved order does not apply to these buckets.

            if not self._set_order(model, wanted) and not early:
                self._report(
                    f"warning: the gradient buckets of {path} cannot be restored, so rounding may "
                    "differ"
                )

    def _set_order(self, model: DistributedDataParallel, order: _Order) -> bool:
        """Rebuild a model's buckets in a saved order, and return whether that was possible."""
        if isinstance(order, _NoOrder) or not bucket_views.set_order(model, order):
            return False
        self._final_orders[model] = order
        return True

    def _models(self) -> dict[str, DistributedDataParallel]:
        return ddp_models(self._items) if self._is_available else {}

    def _disable(self, error: Exception) -> None:
        """Stop handling bucket orders, because this version of torch lacks the private API."""
        self._is_available = False
        self._report(
            f"warning: {BUCKET_ORDER.name} failed ({error!r}), so {BUCKET_ORDER.without_it}"
        )

    def _orders(self) -> dict[str, tuple[DistributedDataParallel, _Order]]:
        """Return each model and its order by path, or nothing if torch lacks the private API."""
        try:
            return {path: (model, self._order(model)) for path, model in self._models().items()}
        except (AttributeError, KeyError) as error:
            self._disable(error)
            return {}

    def _order(self, model: DistributedDataParallel) -> _Order:
        """Return a model's current order, and cache it once it is final."""
        if model in self._final_orders:
            return self._final_orders[model]
        order = torch_internals.bucket_order(model)
        if order:  # It is empty until DDP has rebuilt the buckets.
            self._final_orders[model] = order
            return order
        if torch_internals.has_traced_static_graph(model):
            return _NoOrder.HALFWAY
        return _NoOrder.INITIAL

"""Saves and restores the order of the parameters in DDP's gradient buckets.

DDP rebuilds its buckets once, in the order in which the gradients became ready in its first
synchronized backward pass. The order in which an all-reduce adds the ranks' values of an element
depends on its position in the bucket. With three or more ranks, a new instance would therefore
round its first step differently from the step that it repeats.

The saved buckets are given to the new instance directly. No forward or backward pass runs, so no
hook is called.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator, Mapping

from torch import nn
from torch.nn.parallel import DistributedDataParallel

from reknit._compat import torch_internals
from reknit._compat.torch_features import BUCKET_ORDER
from reknit.worker.state.declared.items import Items

from . import bucket_views

# The saved orders of a model that has not rebuilt its buckets. A static graph is halfway after the
# first of the two backward passes that it needs, and a new instance cannot return to that point.
_INITIAL = ""
_HALFWAY = "halfway"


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
    """The bucket orders of the DDP models in a ``State``. All methods are collective.

    Args:
        items: The objects that were passed to ``State``. Models are looked up on each call, so they
            may be replaced.
        report: Prints a message for the user.
    """

    def __init__(self, items: Items, report: Callable[[str], None]) -> None:
        self._items = items
        self._report = report
        # The orders of the models that have rebuilt their buckets, which never change again.
        self._final: weakref.WeakKeyDictionary[nn.Module, str] = weakref.WeakKeyDictionary()
        # The models for which a snapshot has already been postponed.
        self._awaited: weakref.WeakSet[nn.Module] = weakref.WeakSet()
        self._is_available = True

    def use(self, items: Items) -> None:
        """Continue with the items of another training. This is not collective."""
        self._items = items

    def postpones_snapshot(self) -> bool:
        """Return whether a snapshot should wait one step for a static graph.

        It waits only once for each model.
        """
        halfway = [model for model, order in self._orders().values() if order == _HALFWAY]
        postpones = any(model not in self._awaited for model in halfway)
        self._awaited.update(halfway)
        return postpones

    def read(self, *, rebuild: bool = True) -> dict[str, tuple[str, str]]:
        """Return the configuration and the bucket order of each model, by path.

        Only a rebuild is collective.
        """
        return {
            path: (torch_internals.bucket_configuration(model), order)
            for path, (model, order) in self._orders(rebuild=rebuild).items()
        }

    def restore(self, saved: Mapping[str, tuple[str, str]], *, early: bool = False) -> None:
        """Give each model its saved buckets, unless the script now configures it differently.

        Args:
            saved: The result of :meth:`read`.
            early: Whether another call follows. This one then handles only the models that keep
                their gradients in their buckets, so that the saved gradients need no additional
                memory.
        """
        for path, (model, order) in self._orders(rebuild=False).items():
            if early and not model.gradient_as_bucket_view:
                continue
            if path not in saved:
                continue
            configuration, wanted = saved[path]
            if wanted in (_INITIAL, order):
                continue
            if configuration != torch_internals.bucket_configuration(model):
                continue

            if wanted != _HALFWAY and bucket_views.set_order(model, wanted):
                self._final[model] = wanted
            elif not early:
                self._report(
                    f"warning: the gradient buckets of {path} cannot be restored, so rounding may "
                    "differ"
                )

    def _orders(self, *, rebuild: bool = True) -> dict[str, tuple[DistributedDataParallel, str]]:
        """Return each model and its order by path, or nothing if torch lacks the private API."""
        if not self._is_available:
            return {}
        try:
            return {
                path: (model, self._order(model, rebuild=rebuild))
                for path, model in ddp_models(self._items).items()
            }
        except (AttributeError, KeyError) as error:
            self._is_available = False
            self._report(
                f"warning: {BUCKET_ORDER.name} failed ({error!r}), so {BUCKET_ORDER.without_it}"
            )
            return {}

    def _order(self, model: DistributedDataParallel, *, rebuild: bool) -> str:
        """Return a model's final order, or ``_INITIAL`` or ``_HALFWAY`` if it has none yet."""
        if model in self._final:
            return self._final[model]

        if rebuild:
            # DDP does not reveal the order before it has used it. Its next forward pass would also
            # rebuild the buckets.
            bucket_views.rebuild(model)
        order = torch_internals.bucket_order(model)
        if order:
            self._final[model] = order
            return order
        return _HALFWAY if torch_internals.has_traced_static_graph(model) else _INITIAL

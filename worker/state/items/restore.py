"""Loads the items of a ``State`` from a snapshot or a checkpoint.

A job may fill its accelerator and the host's memory, so a restore avoids holding a tensor twice
where that is safe. Weights are read directly into the tensors of their module, and tensors that are
replaced are freed first.
"""

from __future__ import annotations

import collections
import functools
import operator
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch

from reknit._utils.errors import StateError
from reknit.checkpoint.formats.non_tensor_codec import decode
from reknit.worker.state.items import _torchdata_compat, accelerate_items
from reknit.worker.state.tensors.load_history import LoadHistory

from . import optimizers
from .encoded_item import EncodedItem, ItemKind
from .held_modules import HeldModules
from .in_place import update_in_place
from .items import Items, accessors, is_data_source
from .live_tensors import LiveTensors, is_transient
from .module_restorer import ModuleRestorer, has_standard_load
from .optional_wrapper import with_saved_names
from .restore_memory import RestoreMemory
from .tensor_reader import RestoreSource, TensorReader, tensor_indices

_LOAD_ERRORS = (ValueError, RuntimeError, LookupError, TypeError, AssertionError)
"""The exceptions with which ``load_state_dict()`` rejects a mismatched state."""


class Restorer:
    """Loads a saved state into the items of a ``State``, regardless of their declared order.

    :meth:`restore` frees the optimizers' state, and then loads the modules, the objects with
    tensors, the plain values, the gradients, the remaining objects and the generators.

    A resume may restore the items several times, each time with a new ``Restorer``::

        for epoch in state.loop(range(10)):  # First restore, because the next line uses the state.
            scheduler.step()
            for batch in state.loop(loader):  # Final restore, which undoes the repeated call.
                ...

    Most tensors do not change in between. The final restore therefore *offers* the live tensors to
    the ``TensorReader``, which skips reading a saved tensor if the offer still has its checksum.
    This class determines the order, and :class:`RestoreMemory` determines where tensors are put.

    Args:
        items: The items.
        saved: The saved state.
        unchecked: The items that may intentionally load other values than the saved ones. Their
            weights are changed only by their own ``load_state_dict()``.
        history: The checksums of the tensors that were already loaded. Pass the same object to all
            restores from ``saved``.
    """

    def __init__(
        self,
        items: Items,
        saved: RestoreSource,
        unchecked: Collection[str] = (),
        history: LoadHistory | None = None,
    ) -> None:
        self._history = LoadHistory() if history is None else history
        self._reader = TensorReader(items, saved, self._history)
        self._unchecked_names = unchecked
        self._items = items
        self._saved = saved
        self._live_tensors = LiveTensors(items, saved, self._reader)
        self._memory = RestoreMemory(saved, self._reader, self._live_tensors, self._history)
        # The cleared gradients that are views of DDP's buckets and can be refilled, by parameter.
        self._bucket_views: dict[torch.Tensor, torch.Tensor] = {}

    def restore(
        self,
        names: Collection[str],
        *,
        ignore_errors: bool = False,
        is_final: bool = True,
        is_true_on_all: Callable[[bool], bool] | None = None,
    ) -> None:
        """Load the named items.

        Pass either ``is_true_on_all`` for the final restore, or ``is_final=False`` for an earlier
        one. Only an earlier restore may set ``ignore_errors``.

        An object may call torch's ``set_optimizer_state_dict``, which initializes the state of a
        new optimizer only if no gradients exist. This determines when gradients are restored:

        * Objects with saved tensors load before the gradients, because they need that state.
        * Objects without tensors load after the gradients, so that an unused optimizer stays empty.

        The items' own methods may run collectives, so all ranks load them in sorted order. Nothing
        is rolled back: after an error, even an ignored one, items may be partly loaded or empty.
        Training must not continue until a final restore has succeeded.

        Args:
            names: The items to load, all of which must be in the saved state.
            ignore_errors: Whether to skip the items that cannot be loaded yet, for example because
                the script adds a parameter group before it reaches its inner loop. It requires a
                later restore without this flag, which reports the errors that persist.
            is_final: False if the items will be restored again.
            is_true_on_all: A collective that returns whether its argument is true on all ranks. A
                final restore requires it, and calls it exactly once. A process that restores alone
                passes ``bool``.

        Raises:
            StateError: If an item does not exist, or rejects its state. The message names the item.
        """
        objects = self._of_kind(names, "object", "unstarted loader")
        with_tensors = [name for name in objects if tensor_indices(self._encoded(name).state)]
        without_tensors = [name for name in objects if name not in with_tensors]
        plain_values = self._of_kind(names, "value", "declared value")
        generators = self._of_kind(names, "generator")

        with self._reader.restoring(is_final=is_final):
            freed = self._free_optimizers(objects, ignore_errors=ignore_errors)
            modules = self._load_modules(names, ignore_errors=ignore_errors)
            if is_final:
                assert is_true_on_all is not None, "a final restore requires is_true_on_all"
                _reload_if_changed(modules, is_true_on_all, ignore_errors=ignore_errors)

            # An object that was not freed holds both its old and its new tensors while it loads.
            self._memory.reuse_or_free_released(copied_objects=set(with_tensors) - freed)
            self._load_all(with_tensors + plain_values, ignore_errors=ignore_errors)

            for name, module in modules.items():
                with _loading(name, ignore_errors=ignore_errors):
                    module.load_gradients()
            # Generators are last, because loading any other item may draw from them.
            self._load_all(without_tensors + generators, ignore_errors=ignore_errors)
        self._history.record_names(names)

    def restore_generators(self, names: Collection[str]) -> None:
        """Load those of the named items that are random number generators."""
        self._load_all(self._of_kind(names, "generator"), ignore_errors=False)

    def decode(self, encoded: Any) -> Any:
        """Deserialize a saved value. Tensors that were shared within that value remain shared."""
        return decode(encoded, functools.cache(self._reader.read))

    def decode_item(self, name: str) -> Any:
        """Return the saved state of an item, without loading it into the ``State``."""
        return self.decode(self._encoded(name).state)

    def _encoded(self, name: str) -> EncodedItem:
        return EncodedItem.parse(self._saved.description.items[name])

    def _of_kind(self, names: Collection[str], *kinds: ItemKind) -> list[str]:
        return sorted(name for name in names if self._encoded(name).kind in kinds)

    def _free_optimizers(self, names: Collection[str], *, ignore_errors: bool) -> set[str]:
        """Clear the state of the optimizers that can load without it, and return their names."""
        freed = set()
        for name in names:
            with _loading(name, ignore_errors=ignore_errors):
                item = accelerate_items.unwrap_optimizer(self._object(name))
                if optimizers.can_free_state(item):
                    self._memory.release_optimizer_state(name, item)
                    freed.add(name)
        return freed

    def _object(self, name: str) -> Any:
        """Return the object that loads an item's state.

        This is the item, unless DeepSpeed manages it, or a resize has added or removed DDP's
        wrapper.
        """
        item = self._items.values.get(name)
        if item is None:
            raise StateError(
                f"the saved state contains {name}, but the script has not declared it",
                hint="pass it to State() before the loop",
            )
        item = self._items.stand_in(item)
        if self._saved.resized:
            return with_saved_names(item, self._saved.description.items[name])
        return item

    def _load_modules(
        self, names: Collection[str], *, ignore_errors: bool
    ) -> dict[str, ModuleRestorer]:
        """Load the modules among ``names``, and return the restorers of those that succeeded."""
        modules = {}
        for name in self._of_kind(names, "module"):
            with _loading(name, ignore_errors=ignore_errors):
                modules[name] = self._load_module(name)
        return modules

    def _load_module(self, name: str) -> ModuleRestorer:
        """Load a module except for its gradients, which the returned object can load."""
        module = self._object(name)
        # A custom `load_state_dict()` may need the old weights, which a direct read would destroy.
        in_place = name not in self._unchecked_names and has_standard_load(module)
        restorer = ModuleRestorer(
            module,
            self._encoded(name),
            self._reader,
            in_place=in_place,
            bucket_views=self._bucket_views,
        )
        with self._memory.offering(name, None if in_place else module.state_dict):
            restorer.load(
                self._live_tensors,
                was_restored=name in self._history.names,
                is_resized=self._saved.resized,
            )
        return restorer

    def _load_all(self, names: Collection[str], *, ignore_errors: bool) -> None:
        for name in names:
            with _loading(name, ignore_errors=ignore_errors):
                self._load(name)

    def _load(self, name: str) -> None:
        encoded = self._encoded(name)
        if encoded.kind == "unstarted loader":
            _torchdata_compat.set_pending_state(self._object(name), self.decode(encoded.state))
        elif encoded.kind in ("object", "generator"):
            self._load_object(name, encoded.state)
        else:
            self._load_plain_value(name, encoded)

    def _load_plain_value(self, name: str, encoded: EncodedItem) -> None:
        """Load a value in place if it was the object passed to ``State``, or else replace it."""
        # Old tensors on an accelerator are freed before the saved ones are allocated. They are not
        # offered for reuse, because the offer would keep them allocated.
        free_first = bool(self._memory.accelerator_indices(encoded.state))
        get_state = None
        if tensor_indices(encoded.state) and not free_first:
            get_state = functools.partial(operator.getitem, self._items.values, name)

        with self._memory.offering(name, get_state):
            if encoded.kind == "declared value" and name in self._items.originals:
                self._update_original(name, encoded, free_first=free_first)
            else:
                if free_first:
                    self._items.replace(name, None)
                self._items.replace(name, self.decode(encoded.state))

    def _update_original(self, name: str, encoded: EncodedItem, *, free_first: bool) -> None:
        """Load a value into the object passed to ``State``, and make that object the item again."""
        value = encoded.state
        declared = self._items.originals[name]
        if free_first and isinstance(declared, dict | list | collections.deque):
            declared.clear()
        if isinstance(declared, torch.Tensor):
            saved = decode(value, functools.partial(self._reader.read, target=declared))
        else:
            saved = self.decode(value)
        self._items.replace(name, update_in_place(declared, saved))
        if encoded.has_extras:  # The value is a parameter, and its extras are its gradient.
            declared.grad = None  # This frees the old gradient before the saved one is allocated.
            declared.grad = self.decode(encoded.extras)

    def _may_reuse_tensors(self, name: str, item: object) -> bool:
        """Return whether to search an object for tensors that an earlier restore has loaded."""
        if isinstance(item, HeldModules) or optimizers.can_free_state(item):
            return False  # Their tensors are overwritten in place, or have been released.
        # The search calls `state_dict()`, which may have side effects on a data source or on an
        # unchecked item.
        kind = self._encoded(name).kind
        return kind == "object" and name not in self._unchecked_names and not is_data_source(item)

    def _load_object(self, name: str, saved_state: Any) -> None:
        item = accelerate_items.unwrap_optimizer(self._object(name))
        get_state = accessors(item).read if self._may_reuse_tensors(name, item) else None
        with self._memory.offering(name, get_state):
            state = self._memory.decode_for(name, item, saved_state)
        if isinstance(item, torch.optim.Optimizer):
            optimizers.load(
                item, accessors(item).load, state, moved=self._live_tensors.moved_parameters(item)
            )
        else:
            accessors(item).load(state)


def _reload_if_changed(
    modules: Mapping[str, ModuleRestorer],
    is_true_on_all: Callable[[bool], bool],
    *,
    ignore_errors: bool,
) -> None:
    """Load the modules again if a load hook has changed weights on any rank."""
    # Hooks may run collectives, so either all ranks load their modules again, or none does.
    are_weights_intact = not any(module.hook_changed_weights for module in modules.values())
    if not is_true_on_all(are_weights_intact):
        for name, module in modules.items():
            with _loading(name, ignore_errors=ignore_errors):
                module.reload()


@contextmanager
def _loading(name: str, *, ignore_errors: bool) -> Iterator[None]:
    """Convert an item's rejection of its state to a ``StateError`` that names the item.

    The failure of a device or a peer keeps its type, because it does not indicate a mismatched
    state. ``ignore_errors`` suppresses ``StateError`` and all ``_LOAD_ERRORS``, including such
    failures.
    """
    try:
        yield
    except StateError:
        if not ignore_errors:
            raise
    except _LOAD_ERRORS as error:
        if ignore_errors:
            return
        if is_transient(error):
            raise
        raise StateError(
            f"failed to restore {name}: {type(error).__name__}: {error}",
            hint=(
                "create the object as in the run that saved it, or start a new run with "
                "--resume never"
            ),
        ) from error

"""Decides which memory receives the tensors of a restore.

An *encoded* value has indices in place of its tensors. A *target* is a live tensor into which a
saved tensor is read directly. An *offer* is a tensor of an earlier restore that can replace a read;
see ``OfferPool``.

A process with nested loops restores more than once. The code at the top of the interrupted epoch
runs again and needs the saved state. That code may also change the state, so the innermost loop
restores it again. Offers avoid reading the unchanged tensors twice.

For example, the first restore reads an optimizer's momentum into a new tensor. The second restore
*releases* that tensor: it takes it from the optimizer and offers it. If the tensor still has its
checksum and shares no memory, the optimizer gets it back. Otherwise, a new tensor replaces it.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import decode
from reknit.worker.state.group import report
from reknit.worker.state.items import deepspeed_items
from reknit.worker.state.tensors.load_history import LoadHistory

from . import optimizers
from .encoded_item import EncodedItem
from .held_modules import HeldModules
from .items import accessors
from .live_tensors import LiveTensors
from .tensor_reader import RestoreSource, TensorReader, tensor_indices

# Loading an object allocates a second copy of its tensors. If these copies need more device memory
# than this in total, the released tensors are freed first and must be read again. The limit is
# above 0, so that a gradient scaler or a metric does not cause a second read of the optimizer.
_MAX_EXTRA_DEVICE_BYTES = 1024 * 1024


class RestoreMemory:
    """Reuses the tensors of an earlier restore, and falls back to targets on a full device.

    ``Restorer`` calls the methods in this order:

    1. :meth:`release_optimizer_state` for each optimizer that can load without its state.
    2. :meth:`offering` around the loading of each module.
    3. :meth:`reuse_or_free_released` once.
    4. :meth:`offering` for each remaining item, with :meth:`decode_for` inside it for an object.

    Args:
        saved: The saved state, of which only the description is used.
        reader: Reads the saved tensors, and holds the offers.
        live_tensors: Finds the items' current tensors, and selects the targets among them.
        history: Records which items an earlier restore from ``saved`` has tried to load.
    """

    def __init__(
        self,
        saved: RestoreSource,
        reader: TensorReader,
        live_tensors: LiveTensors,
        history: LoadHistory,
    ) -> None:
        self._encoded_items = saved.description.items
        self._stored_tensors = saved.description.tensors
        self._reader = reader
        self._live_tensors = live_tensors
        self._history = history

    def release_optimizer_state(self, name: str, optimizer: Any) -> None:
        """Take the state from an optimizer, and offer it if an earlier restore has loaded it."""
        self._reader.offers.offer_released(self._loaded_earlier(name, accessors(optimizer).read))
        optimizers.free_state(optimizer)

    @contextmanager
    def offering(self, name: str, get_state: Callable[[], Any] | None) -> Iterator[None]:
        """Offer an item's tensors from an earlier restore for the duration of this context.

        Args:
            name: The name of the item.
            get_state: Returns the item's current state, like ``state_dict()``. Pass None if the
                item is overwritten in place, or if its tensors must not be inspected or kept.
        """
        with self._reader.offers.item_scope():
            if get_state is not None:
                self._reader.offers.offer_current(self._loaded_earlier(name, get_state))
            yield

    def reuse_or_free_released(self, *, copied_objects: Collection[str]) -> None:
        """Make the released tensors reusable, or free them if their device memory is needed.

        Args:
            copied_objects: The names of the objects that are still to be loaded, and that hold
                their old tensors while the new ones are allocated.
        """
        offers = self._reader.offers
        if self._needs_device_memory(copied_objects):
            offers.clear()
        else:
            offers.allow_reuse(self._live_tensors.unshared_indices(offers.released()))

    def decode_for(self, name: str, item: Any, encoded: Any) -> Any:
        """Return the argument for a ``load_state_dict()`` that may copy or keep the tensors.

        This may already overwrite tensors of the object, even if it then raises an exception.

        Args:
            name: The name of the item.
            item: The live object.
            encoded: Its saved state.

        Raises:
            torch.OutOfMemoryError: If the state does not fit on the device, even with targets.
        """
        if isinstance(item, deepspeed_items.EngineState):
            # The engine copies the weights into its partitions, so they are read onto the host.
            return decode(encoded, self._reader.weight_reader(encoded, targets={}))
        if isinstance(item, HeldModules):
            # A Trainer's additional modules are overwritten in place, like declared modules.
            targets = self._reader.match(encoded, self._live_tensors.by_path(item.restore_targets))
            return decode(encoded, self._reader.weight_reader(encoded, targets))
        return self._decode_with_fallbacks(name, item, encoded)

    def accelerator_indices(self, encoded: Any) -> dict[str, int]:
        """Return the indices of a saved value's tensors that were on an accelerator, by path."""
        return {
            path: index
            for path, index in tensor_indices(encoded).items()
            if self._stored_tensors[index].device != "cpu"
        }

    def _decode_with_fallbacks(self, name: str, item: Any, encoded: Any) -> Any:
        """Decode an object's state in up to three attempts, each of which needs less memory.

        1. Allocate new tensors, because the current ones may share memory with anything in the
           script. Only sharded parameters and optimizer state, whose owners are known, are
           overwritten and passed back, as torch's ``set_state_dict`` expects.
        2. If an earlier restore has left offers, free them and try again.
        3. Warn, and overwrite all tensors of the object that are not known to share memory.

        A failed attempt writes only saved values into its targets, so it is safe to repeat.
        *Claiming* a target reserves it, so that no other saved tensor is read into it.
        """
        indices = self._overwritable_indices(encoded)
        sharded_targets = self._live_tensors.claim_sharded_targets(item, encoded, indices)
        # An `except` block would keep the failed attempt's tensors alive through the traceback.
        with suppress(torch.OutOfMemoryError):
            return self._decode_into(encoded, sharded_targets)

        if name in self._history.names:
            self._reader.offers.clear()
            with suppress(torch.OutOfMemoryError):
                return self._decode_into(encoded, sharded_targets)

        report(
            f"warning: the device has no memory for a second copy of {name}, so State overwrites "
            "its current tensors; if they share memory with another object, create them with "
            "clone()"
        )
        return self._decode_into(encoded, self._live_tensors.claim_targets(item, indices))

    def _overwritable_indices(self, encoded: Any) -> dict[str, int]:
        """Return the indices of the tensors that were on an accelerator or sharded, by path."""
        sharded = {
            path: index
            for path, index in tensor_indices(encoded).items()
            if self._stored_tensors[index].sharded_like
        }
        return self.accelerator_indices(encoded) | sharded

    def _decode_into(self, encoded: Any, targets: Mapping[int, torch.Tensor]) -> Any:
        @functools.cache  # Tied tensors have the same index, and must remain one tensor.
        def read(index: int) -> torch.Tensor:
            return self._reader.read(index, target=targets.get(index))

        return decode(encoded, read)

    def _loaded_earlier(self, name: str, get_state: Callable[[], Any]) -> dict[int, torch.Tensor]:
        """Return an item's current tensors by saved index, or none during its first restore.

        ``get_state`` may run collectives, so whether it is called must not depend on this
        rank's tensors.
        """
        if name not in self._history.names:
            return {}
        return self._reader.match(self._encoded_state(name), self._live_tensors.by_path(get_state))

    def _needs_device_memory(self, names: Collection[str]) -> bool:
        """Return whether copying some objects would noticeably raise the peak device memory."""
        indices: set[int] = set()
        for name in names:
            indices.update(self.accelerator_indices(self._encoded_state(name)).values())
        needed = sum(self._stored_tensors[index].size for index in indices)
        return needed > _MAX_EXTRA_DEVICE_BYTES

    def _encoded_state(self, name: str) -> Any:
        return EncodedItem.parse(self._encoded_items[name]).state

"""Decides which memory receives the tensors of a restore.

A *coded* value has indices in place of its tensors. A *target* is a live tensor into which a saved
tensor is read directly. An *offer* is a tensor of an earlier restore that can replace a read; see
``OfferPool``.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import decode
from reknit.worker.state.adapters import deepspeed_items
from reknit.worker.state.group import report
from reknit.worker.state.tensors.load_history import LoadHistory

from . import optimizers
from .encoded_item import EncodedItem
from .held_modules import HeldModules
from .items import accessors
from .live_tensors import LiveTensors
from .tensor_reader import (
    RestoreSource,
    TensorReader,
    tensor_indices,
)

# Objects up to this total size are copied while the released tensors are kept. A gradient scaler
# or a metric would otherwise cause the entire optimizer state to be read again.
_SMALL_COPY_BYTES = 1024 * 1024


class RestoreMemory:
    """Reuses the tensors of an earlier restore, and falls back to targets on a full device."""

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
    def offering(self, name: str, read: Callable[[], Any] | None) -> Iterator[None]:
        """Offer the tensors that ``read`` returns while an item loads. None offers nothing."""
        with self._reader.offers.item_scope():
            if read is not None:
                self._reader.offers.offer_current(self._loaded_earlier(name, read))
            yield

    def reuse_or_free_released(self, *, copied_objects: Collection[str]) -> None:
        """Make the released tensors reusable, unless copies of some objects need their memory."""
        offers = self._reader.offers
        if self._needs_device_memory(copied_objects):
            offers.clear()
        offers.allow_reuse(self._live_tensors.unshared_indices(offers.released()))

    def decode_for(self, name: str, item: Any, coded: Any) -> Any:
        """Return the argument for a ``load_state_dict()`` that may copy or keep the tensors.

        The object receives new tensors, because its current ones may share memory with anything in
        the script. Sharded parameters and optimizer state have known owners, so they are
        overwritten and passed back, as ``set_state_dict`` expects. For all other tensors, that is
        the last resort on a full device.
        """
        if isinstance(item, deepspeed_items.EngineState):
            return decode(coded, self._reader.weight_reader(coded, {}))
        if isinstance(item, HeldModules):
            targets = self._reader.match(coded, self._live_tensors.by_path(item.restore_targets))
            return decode(coded, self._reader.weight_reader(coded, targets))

        indices = self.accelerator_indices(coded)
        indices |= {
            path: index
            for path, index in tensor_indices(coded).items()
            if self._stored_tensors[index].sharded_like
        }
        targets = self._live_tensors.claim_sharded_targets(item, coded, indices)

        with suppress(torch.OutOfMemoryError):
            return self._decode_into(coded, targets)
        if name in self._history.names:
            # Free the tensors that were kept from the earlier restore, and try again.
            self._reader.offers.clear()
            with suppress(torch.OutOfMemoryError):
                return self._decode_into(coded, targets)

        report(
            f"warning: the device has no memory for a second copy of {name}, so State overwrites "
            "its current tensors; if they share memory with another object, create them with "
            "clone()"
        )
        return self._decode_into(coded, self._live_tensors.claim_targets(item, indices))

    def accelerator_indices(self, coded: Any) -> dict[str, int]:
        """Return the indices of a saved value's tensors that were on an accelerator, by path."""
        return {
            path: index
            for path, index in tensor_indices(coded).items()
            if self._stored_tensors[index].device != "cpu"
        }

    def _decode_into(self, coded: Any, targets: Mapping[int, torch.Tensor]) -> Any:
        @functools.cache
        def read(index: int) -> torch.Tensor:
            return self._reader.read(index, target=targets.get(index))

        return decode(coded, read)

    def _loaded_earlier(self, name: str, read: Callable[[], Any]) -> dict[int, torch.Tensor]:
        """Return an item's current tensors by saved index, or none during its first restore.

        ``read`` may run collectives, so whether it is called must not depend on this rank's
        tensors.
        """
        if name not in self._history.names:
            return {}
        return self._reader.match(self._coded(name), self._live_tensors.by_path(read))

    def _needs_device_memory(self, names: Collection[str]) -> bool:
        """Return whether copying some objects would noticeably raise the peak device memory."""
        indices: set[int] = set()
        for name in names:
            indices.update(self.accelerator_indices(self._coded(name)).values())
        needed = sum(self._stored_tensors[index].size for index in indices)
        return needed > _SMALL_COPY_BYTES

    def _coded(self, name: str) -> Any:
        return EncodedItem.parse(self._encoded_items[name]).state

"""Reads saved tensors, and avoids allocating or reading a tensor twice during one resume.

An *encoded* value is a saved value in which each tensor is replaced by its index in the
description. An *engine* is a DeepSpeed engine, which loads its weights much as a module does.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol

import torch

from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import (
    has_plain_data,
    leaves,
    parse_dtype,
    tensor_index,
)
from reknit.worker.process.accelerator import HOST
from reknit.worker.state.tensors import devices, dtensors
from reknit.worker.state.tensors.load_history import LoadHistory

from .capture import identity
from .in_place import update_in_place
from .items import Items
from .offer_pool import OfferPool


class RestoreSource(Protocol):
    """A snapshot, a checkpoint, or the state that a ring worker has received from a peer."""

    description: Description
    resized: bool  # Whether it was saved with another world size.

    def read_into(self, stored: StoredTensor, target: torch.Tensor) -> None:
        """Copy a saved tensor into a tensor of the same global shape, on any device."""


class TensorReader:
    """Reads the tensors of a saved state, which are identified by their indices in its description.

    :meth:`read` is the general entry point, and :meth:`weight_reader` adapts it to modules. A
    caller that chooses the memory itself uses :meth:`allocate` and :meth:`fill`.

    A resume restores an item more than once if the script has nested loops. A tensor of the earlier
    restore is *intact* if it still has its checksum, and then saves a read from the source:

    * An intact destination, such as a parameter, is left unchanged.
    * For a new destination, the caller can *offer* the earlier tensor in :attr:`offers`. An intact
      offer is copied by :meth:`fill`, or returned itself by :meth:`take_reusable`.

    Offers only save time and memory. The restored values are the same without them.

    Args:
        items: The items of the ``State``, which determine the devices and the sharding.
        saved: The saved state.
        history: Recognizes the tensors that are still intact after an earlier restore.

    Attributes:
        container_tensors: The tensors that the script has passed to ``State`` inside containers, as
            in ``State(stats=[mean, std])``, by saved index. They are always restored in place,
            because the script may still refer to them.
        offers: The caller adds offers as ``OfferPool`` describes, and the reads consume them.
    """

    def __init__(self, items: Items, saved: RestoreSource, history: LoadHistory) -> None:
        self._items = items
        self._saved = saved
        self._history = history
        self._stored_tensors = saved.description.tensors
        self._accelerator = items.device()
        self._templates: dict[str, Any] = {}  # The modules' DTensors by path; see `_template`.

        contained = items.contained_tensors(saved.description.items)
        self.container_tensors = {
            index: contained[entry.declared_index]
            for index, entry in enumerate(self._stored_tensors)
            if entry.declared_index in contained
        }
        self.offers = OfferPool()
        self._records_checksums = False

    @contextmanager
    def restoring(self, *, is_final: bool) -> Iterator[None]:
        """Enclose one restore, and drop the unused offers at its end.

        Unless it is final, the reads record checksums, which the next restore compares. Reads
        outside this context are allowed, and record none. The context must not be nested.
        """
        self._records_checksums = not is_final
        try:
            yield
        finally:
            self._records_checksums = False
            self.offers.clear()

    def read(
        self, index: int, *, on_device: bool = True, target: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Return a saved tensor in the first destination that applies.

        1. Its entry in :attr:`container_tensors`, regardless of the arguments.
        2. ``target``, which is resized if necessary, but keeps its dtype and its device.
        3. A new tensor on the host, unless ``on_device``.
        4. A reused or new tensor on its saved device.
        """
        target = self.container_tensors.get(index, target)
        if target is not None:
            self._restore_in_place(index, target)
            return target
        if not on_device:
            return self._read_new(index, HOST)

        reused = self.take_reusable(index)
        if reused is not None:
            return reused
        return self._read_new(index, self.device(index))

    def weight_reader(
        self, encoded: Any, targets: Mapping[int, torch.Tensor]
    ) -> Callable[[int], torch.Tensor]:
        """Return a reader for a module or an engine, which copies weights to the device itself.

        The reader puts each weight into its entry in ``targets``, or else on the host. Tensors for
        ``set_extra_state()`` and an engine's extras are read onto their saved device instead,
        because their receiver may keep them without copying.

        The reader returns the same tensor for a repeated index, so that tied weights remain tied.
        It keeps all of its results allocated until the caller drops it.
        """
        extra_state = extra_state_indices(encoded)

        @functools.cache
        def read(index: int) -> torch.Tensor:
            if index in extra_state:
                return self.read(index)
            return self.read(index, on_device=False, target=targets.get(index))

        return read

    def match(self, encoded: Any, current: Mapping[str, torch.Tensor]) -> dict[int, torch.Tensor]:
        """Pair live tensors with saved ones that have the same path, shape, dtype and sharding.

        Args:
            encoded: A saved value.
            current: The tensors of the live value, by paths like those of :func:`tensor_indices`.

        Returns:
            The live tensors that have a match, by saved index.
        """
        indices = {
            path: index for path, index in tensor_indices(encoded).items() if path in current
        }
        keys = {path: shard_identity(current[path]) for path in indices}
        # Two paths may share one live tensor in a restarted script, although training had untied
        # them before the save. That tensor cannot hold both saved values, so it is omitted.
        sources = collections.defaultdict(set)
        for path, index in indices.items():
            sources[keys[path]].add(index)
        return {
            index: current[path]
            for path, index in indices.items()
            if len(sources[keys[path]]) == 1 and self._has_layout(current[path], index)
        }

    def take_reusable(self, index: int) -> torch.Tensor | None:
        """Return an offered tensor that has no owner and already has the saved values, or None.

        Such a tensor was *released* from an optimizer's state or from ``.grad``. If its checksum
        has changed, the offer is dropped, which frees its memory for a new allocation.
        """
        tensor = self.offers.reusable(index)
        if tensor is None or not self.can_hold(tensor, index):
            return None  # Any offer remains, because `fill` can still copy from it.
        self.offers.take_released(index)
        return tensor if self._history.intact({self._stored_tensors[index]: tensor}) else None

    def fill(self, index: int, target: torch.Tensor) -> None:
        """Copy the saved values into ``target``, from an intact offer or else from the source.

        Unlike in :meth:`read`, ``target`` must already have the saved shape.
        """
        self._copy_or_read(index, target, earlier=self.offers.take(index))

    def run_and_repair(
        self, action: Callable[[], None], targets: Mapping[int, torch.Tensor]
    ) -> bool:
        """Run ``action``, and then undo its changes to ``targets`` by reading them again.

        Args:
            action: Code that may write to the targets, such as a module's load hooks. If it raises
                an exception, nothing is repaired.
            targets: Tensors that already have their saved values, by saved index.

        Returns:
            Whether any target had to be read again.
        """
        tensors = {self._stored_tensors[index]: tensor for index, tensor in targets.items()}
        self._history.record(tensors)
        action()
        changed = tensors.keys() - self._history.intact(tensors)
        for entry in changed:
            self._saved.read_into(entry, tensors[entry])
        return bool(changed)

    def is_in_container(self, index: int) -> bool:
        """Return whether a saved tensor is restored into the tensor of a declared container."""
        return index in self.container_tensors

    def allocate(self, index: int, device: torch.device) -> torch.Tensor:
        """Return an uninitialized tensor with the layout of a saved one."""
        entry = self._stored_tensors[index]
        if not entry.sharded_like:
            return torch.empty(entry.shape, dtype=parse_dtype(entry.dtype), device=device)
        return torch.empty_like(dtensors.placeholder(entry, self._template(entry)), device=device)

    def can_hold(self, tensor: torch.Tensor, index: int) -> bool:
        """Return whether a tensor can take the place of a newly allocated one."""
        if not self._has_layout(tensor, index):
            return False
        shard = dtensors.local(tensor)
        return shard.is_contiguous() and shard.device == self.device(index)

    def device(self, index: int) -> torch.device:
        """Return the device to which a saved tensor is restored."""
        return devices.resolve(self._stored_tensors[index], self._accelerator)

    def _copy_or_read(
        self, index: int, target: torch.Tensor, *, earlier: torch.Tensor | None
    ) -> None:
        """Give ``target`` the values of ``earlier`` if that is intact, or else read them."""
        entry = self._stored_tensors[index]
        if earlier is None or not self._history.intact({entry: earlier}):
            self._saved.read_into(entry, target)
            if self._records_checksums:
                self._history.record({entry: target})
        elif earlier is not target:
            dtensors.local(target).detach().copy_(dtensors.local(earlier).detach())

    def _restore_in_place(self, index: int, target: torch.Tensor) -> None:
        """Restore a tensor of the script, which may be intact or have a different layout."""
        if self._has_layout(target, index):
            self.offers.take(index)  # Drop the offer, and check the target's checksum instead.
            self._copy_or_read(index, target, earlier=target)
        else:
            update_in_place(target, self._read_new(index, HOST))

    def _read_new(self, index: int, device: torch.device) -> torch.Tensor:
        tensor = self.allocate(index, device)
        self.fill(index, tensor)
        return tensor

    def _has_layout(self, tensor: torch.Tensor, index: int) -> bool:
        """Return whether a tensor is writable, and has the saved shape, dtype and sharding."""
        entry = self._stored_tensors[index]
        shard = dtensors.local(tensor)
        # A stride of 0 results from `expand()`, whose elements share memory.
        if not has_plain_data(shard) or shard.is_inference() or 0 in shard.stride():
            return False
        shape = entry.global_shape if entry.sharded_like else entry.shape
        expected = shape, parse_dtype(entry.dtype), dtensors.sharding(self._template(entry))
        return (tensor.shape, tensor.dtype, dtensors.sharding(tensor)) == expected

    def _template(self, entry: StoredTensor) -> Any:
        """Return the live DTensor whose sharding a saved shard adopts, or None if there is none.

        A device mesh cannot be saved, so ``sharded_like`` is the path of a module's DTensor with
        the same mesh and placements. It is empty for a tensor that is not sharded.
        """
        if entry.sharded_like and entry.sharded_like not in self._templates:
            self._templates = dict(self._items.sharded_tensors())
        return self._templates.get(entry.sharded_like)


def tensor_indices(encoded: Any) -> dict[str, int]:
    """Return the index of each tensor in a saved value by path, as in ``{".linear.bias": 1}``."""
    indices = {}
    for path, leaf in leaves(encoded, ""):
        index = tensor_index(leaf)
        if index is not None:
            indices[path] = index
    return indices


def extra_state_indices(encoded: Any) -> set[int]:
    """Return the indices of the tensors that a module or an engine may keep instead of copying.

    torch saves ``get_extra_state()`` under the key ``_extra_state``, and an engine's state has the
    buffers and flags of its module under ``extras``.
    """
    paths = tensor_indices(encoded)
    return {
        index
        for path, index in paths.items()
        if "._extra_state" in path or path.startswith(".extras.")
    }


def shard_identity(tensor: torch.Tensor) -> tuple[Any, ...] | None:
    """Return the ``identity`` of this rank's shard, or ``None`` if it has no plain data."""
    shard = dtensors.local(tensor)
    return identity(shard) if has_plain_data(shard) else None

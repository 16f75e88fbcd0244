"""Reads a checkpoint of ring mode or restart mode, and loads each tensor's data only on request."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from reknit._utils.errors import parsing
from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import decode, leaves, parse_dtype
from reknit.checkpoint.formats.state_dicts import read_skeleton
from reknit.checkpoint.manifest import read_manifest
from reknit.checkpoint.restore import CheckpointReader
from reknit.checkpoint.storage import StoragePath
from reknit.worker.state.saved import SavedState

from .layout import FlatState
from .source import CheckpointSource

# `non_tensor_codec` encodes a NumPy array as a list that starts with this tag and ends with the
# index of the tensor that holds its data.
_ARRAY_TAG = "N"


class LazyCheckpoint:
    """A checkpoint of which only a few blocks are in memory at a time.

    :meth:`state_dict` returns placeholders, and :meth:`read` or :meth:`copy` fetches their data. A
    placeholder is recognized by identity, so pass the object itself and not a view or a copy.

    An instance is not thread-safe.

    Example::

        checkpoint = LazyCheckpoint(path)
        placeholders = checkpoint.state_dict("model")
        weight = checkpoint.read(placeholders["head.weight"])

    Attributes:
        description: The state of rank 0.
        has_all_parameters: False if a sharded model also has plain parameters that differ between
            ranks, as with pipeline parallelism. Rank 0's state then lacks some of the model.

    Raises:
        CheckpointError: If a file is missing or damaged.
    """

    def __init__(self, path: StoragePath) -> None:
        self._saved: SavedState | FlatState
        if read_manifest(path).has_parts:  # Restart mode saves one part for each rank.
            source = CheckpointSource(path)
            self._saved = SavedState(source, rank=0, current_world_size=None)
            self.has_all_parameters = _has_all_parameters(path, source, self._saved)
        else:  # Ring mode saves one unsharded state.
            reader = CheckpointReader(path)
            layout = reader.index.layout
            self._saved = FlatState(
                read_skeleton(layout), layout, reader.read, has_accelerator=False
            )
            self.has_all_parameters = True

        self.description = self._saved.description
        # By tensor index. These references keep the `id()` keys of `_stored` valid.
        self._placeholders: dict[int, torch.Tensor] = {}
        self._stored: dict[int, StoredTensor] = {}  # By the `id()` of a placeholder.

    @parsing("the index of the checkpoint")
    def state_dict(self, name: str) -> Any:
        """Return the state of an item, in which each tensor is a placeholder on the meta device.

        ``name`` is a key of ``description.items``, such as "model" for ``State(model=...)``.
        """
        _kind, encoded, *_ = self.description.items[name]
        arrays = {leaf[-1] for _, leaf in leaves(encoded, "") if _is_array(leaf)}

        def tensor_at(index: int) -> torch.Tensor:
            placeholder = self._placeholder(index)
            if index in arrays:  # NumPy has no arrays without data.
                return self.read(placeholder)
            return placeholder

        return decode(encoded, tensor_at)

    def read(self, placeholder: torch.Tensor) -> torch.Tensor:
        """Return the whole tensor that a placeholder stands for."""
        tensor = torch.empty_like(placeholder, device="cpu")
        self.copy([(tensor, placeholder)])
        return tensor

    def copy(self, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Copy the data of each pair's placeholder into its tensor, which may be a DTensor.

        The tensors are read in their stored order, and each rank reads only what overlaps its
        shards.

        Args:
            pairs: Tuples ``(target, placeholder)`` of tensors with the same global shape.

        Raises:
            KeyError: If a placeholder is not from this object's :meth:`state_dict`.
        """

        def location(pair: tuple[torch.Tensor, torch.Tensor]) -> tuple[int, int]:
            _, placeholder = pair
            stored = self._stored[id(placeholder)]
            return stored.segment, stored.offset

        for target, placeholder in sorted(pairs, key=location):
            self._saved.read_into(self._stored[id(placeholder)], target)

    def _placeholder(self, index: int) -> torch.Tensor:
        if index not in self._placeholders:
            stored = self.description.tensors[index]
            shape = stored.global_shape or stored.shape
            tensor = torch.empty(shape, dtype=parse_dtype(stored.dtype), device="meta")
            self._placeholders[index] = tensor
            self._stored[id(tensor)] = stored
        return self._placeholders[index]


def _has_all_parameters(path: StoragePath, source: CheckpointSource, saved: SavedState) -> bool:
    """Return whether rank 0's state in a checkpoint of restart mode describes the whole model."""
    is_replicated = len({part.replicated_digest for part in source.parts}) == 1
    if is_replicated or not saved.description.has_shards:
        return True
    # The digests also cover optimizer states, so only the complete index shows whether parameters
    # differ.
    return read_skeleton(CheckpointReader(path).index.layout).has_all_parameters


def _is_array(leaf: object) -> bool:
    return isinstance(leaf, list) and leaf[0] == _ARRAY_TAG

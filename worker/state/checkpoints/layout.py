"""Arranges an unsharded state in one flat buffer, and reads it from there."""

from __future__ import annotations

from collections.abc import Mapping

import torch

from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.checkpoint.part_layout import encode_skeleton
from reknit.checkpoint.skeleton import SavedTensor, Skeleton
from reknit.checkpoint.tensor_layout import Entry, Layout, aligned
from reknit.runtime.errors import StateError, parsing


def flat_layout(description: Description, names: Mapping[int, str]) -> Layout:
    """Return a layout whose entries are the tensors of one unsharded state, in their order.

    Args:
        description: The state.
        names: The names of those entries that must not have the path of their tensor, by index.
    """
    entries, tensors, total = [], [], 0
    for index, stored in enumerate(description.tensors):
        if stored.sharded_like:
            raise StateError(f"{stored.path} is a DTensor, which only restart mode can save")
        entries.append(Entry(names.get(index, stored.path), stored.dtype, stored.shape, total, stored.size))
        tensors.append(SavedTensor((), ((index, ()),), stored.device, stored.declared_index, stored.device_offset))
        total = aligned(total + stored.size)
    return Layout(entries=tuple(entries), skeleton=encode_skeleton(description, tensors), total=total)


class FlatState:
    """Reads a state with a :func:`flat_layout` from memory. It is a source for ``restore.Restorer``.

    Args:
        skeleton: The decoded skeleton of ``layout``.
        layout: The position of each tensor.
        memory: The bytes of the state.
        has_accelerator: If false, tensors stay on the CPU even if they were saved from an accelerator.
    """

    resized = False

    @parsing("the metadata of the state")
    def __init__(
        self, skeleton: Skeleton, layout: Layout, memory: memoryview | bytearray | bytes, *, has_accelerator: bool
    ) -> None:
        layout.check()
        self._memory = memoryview(memory).cast("B")
        if len(self._memory) < layout.total:
            raise StateError(f"the buffer has {len(self._memory)} bytes, but the state needs {layout.total}")
        entries = [layout.entries[saved.shards[0][0]] for saved in skeleton.tensors]
        tensors = tuple(
            StoredTensor(
                entry.path,
                entry.dtype,
                entry.shape,
                saved.device if has_accelerator else "cpu",
                entry.size,
                offset=entry.offset,
                declared_index=saved.declared_index,
                device_offset=saved.device_offset,
            )
            for saved, entry in zip(skeleton.tensors, entries, strict=True)
        )
        self.description = Description(tensors=tensors, items=skeleton.items)

    def read(self, stored: StoredTensor) -> torch.Tensor:
        """Return a saved tensor as a new CPU tensor."""
        tensor = torch.empty(stored.shape, dtype=parse_dtype(stored.dtype), device="cpu")
        if stored.size:
            data = self._memory[stored.offset : stored.offset + stored.size]
            # The copy avoids a NumPy view of the tensor, which would prevent it from being resized later.
            source = torch.frombuffer(bytearray(data) if data.readonly else data, dtype=torch.uint8)
            tensor.view(-1).view(torch.uint8).copy_(source)
        return tensor

    def shards(self, stored: StoredTensor) -> list[StoredTensor]:
        """Return the only shard of a tensor."""
        return [stored]

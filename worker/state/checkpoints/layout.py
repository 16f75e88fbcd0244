"""Builds the index of a checkpoint in both modes, and reads a state that is stored in one flat buffer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch

from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.checkpoint.formats.skeleton import FORMAT, SavedTensor, Skeleton
from reknit.checkpoint.tensor_layout import Entry, Layout, aligned
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import StateError, parsing
from reknit.worker.state.description import LOOPS, Description, StoredTensor


def build_layout(descriptions: Sequence[Description], segment_starts: Mapping[int, int], total: int) -> Layout:
    """Return the layout of rank 0's state, with the shards of all ranks.

    Args:
        descriptions: The description of each rank.
        segment_starts: The offset of each segment in the checkpoint's data.
        total: The size of that data in bytes.
    """

    def start_of(stored: StoredTensor) -> int:
        # No rank stores a slice of a shared segment that has only empty shards.
        segment_start = segment_starts[stored.segment] if stored.size else segment_starts.get(stored.segment, 0)
        return segment_start + stored.offset

    first = descriptions[0]
    shards = [{(stored.global_offset, stored.shape): stored} for stored in first.tensors]
    sharded = {stored.path: own for stored, own in zip(first.tensors, shards, strict=True) if stored.sharded_like}
    for description in descriptions[1:]:
        for stored in description.tensors:
            if stored.sharded_like and stored.path in sharded:
                sharded[stored.path].setdefault((stored.global_offset, stored.shape), stored)
    ordered = sorted(
        (stored for own in shards for stored in own.values()),
        key=lambda stored: (start_of(stored), stored.size),
    )
    numbers = {id(stored): number for number, stored in enumerate(ordered)}
    tensors = [
        SavedTensor(
            stored.global_shape,
            tuple((numbers[id(shard)], shard.global_offset) for shard in own.values()),
            stored.device,
            stored.declared_index,
            stored.device_offset,
        )
        for stored, own in zip(first.tensors, shards, strict=True)
    ]
    entries = tuple(Entry(stored.path, stored.dtype, stored.shape, start_of(stored), stored.size) for stored in ordered)
    is_complete = len(set(map(_unsharded_checksums, descriptions))) == 1
    return Layout(entries=entries, skeleton=_skeleton(first, tensors, has_all_parameters=is_complete), total=total)


def _skeleton(description: Description, tensors: Sequence[SavedTensor], *, has_all_parameters: bool = True) -> bytes:
    skeleton = Skeleton(
        format=FORMAT,
        tensors=tuple(tensors),
        items={name: coded for name, coded in description.items.items() if name != LOOPS},
        optimizers=description.optimizers,
        parallel=description.parallel,
        configurations=description.configurations,
        has_all_parameters=has_all_parameters,
    )
    return msgpack_codec.encode(skeleton)


def _unsharded_checksums(description: Description) -> tuple[int, ...]:
    parameters = (description.tensors[index] for index in description.parameters)
    return tuple(stored.checksum for stored in parameters if not stored.sharded_like)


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
    return Layout(entries=tuple(entries), skeleton=_skeleton(description, tensors), total=total)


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

"""Arranges an unsharded state in one flat buffer, and reads it from there.

The buffer holds the bytes of each tensor in row-major order, at an aligned offset. A ``Layout`` has
an *entry* with the position of each tensor, and an encoded *skeleton* with everything else: the
nesting of the state, its non-tensor values, and the entries that make up each tensor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import numpy as np
import torch

from reknit._utils.errors import StateError, parsing
from reknit.checkpoint.chunks import chunk_span
from reknit.checkpoint.codec import parse_dtype
from reknit.checkpoint.description import Description, StoredTensor, aligned
from reknit.checkpoint.manifest import INDEX_NUMBER
from reknit.checkpoint.ring_format import (
    Entry,
    Index,
    Layout,
    SavedTensor,
    Skeleton,
    encode_skeleton,
)
from reknit.worker.state.tensors import dtensors

from .snapshot_contents import Snapshot

ReadRange = Callable[[int, memoryview], None]
"""Fills a buffer with the bytes of a state that start at an offset."""

# Tensors are read in pieces of at most this size, which bounds the temporary memory.
_PIECE_BYTES = 16 * 1024 * 1024


def flat_layout(description: Description, names: Mapping[int, str]) -> Layout:
    """Return a layout whose entries are the tensors of one unsharded state, in their order.

    Args:
        description: The state.
        names: Overrides of entry names, by tensor index. The default is the tensor's path.

    Raises:
        StateError: If the state contains a DTensor.
    """
    entries = []
    tensors = []
    total = 0
    for index, stored in enumerate(description.tensors):
        if stored.sharded_like:
            raise StateError(f"{stored.path} is a DTensor, which only restart mode can save")
        name = names.get(index, stored.path)
        entries.append(Entry(name, stored.dtype, stored.shape, total, stored.size))
        # An unsharded tensor has no global shape, and its only shard has no offset.
        no_offset = ()
        tensor = SavedTensor(
            shape=(),
            shards=((index, no_offset),),
            device=stored.device,
            declared_index=stored.declared_index,
            device_offset=stored.device_offset,
        )
        tensors.append(tensor)
        total = aligned(total + stored.size)

    skeleton = encode_skeleton(description, tensors)
    return Layout(entries=tuple(entries), skeleton=skeleton, total=total)


def _stored_tensor(saved: SavedTensor, layout: Layout, *, has_accelerator: bool) -> StoredTensor:
    """Reconstruct the description of a tensor that :func:`flat_layout` has arranged."""
    entry_index, _ = saved.shards[0]  # An unsharded tensor has exactly one shard.
    entry = layout.entries[entry_index]
    device = saved.device if has_accelerator else "cpu"
    return StoredTensor(
        entry.path,
        entry.dtype,
        entry.shape,
        device,
        entry.size,
        offset=entry.offset,
        declared_index=saved.declared_index,
        device_offset=saved.device_offset,
    )


class FlatState:
    """Reads a state with a :func:`flat_layout`. It is a source for ``restore.Restorer``.

    An instance is not thread-safe, because all reads share one scratch buffer.

    Args:
        skeleton: The decoded skeleton of ``layout``.
        layout: The position of each tensor.
        data: The bytes of the state, or a function that reads them. The bytes are not copied, so
            they must not change while this object is in use.
        has_accelerator: If false, tensors stay on the CPU even if they were saved from an
            accelerator.

    Raises:
        StateError: If ``data`` is shorter than the layout requires.
    """

    # `Restorer` checks this to adapt to a new world size, on which a flat state does not depend.
    resized = False

    @parsing("the metadata of the state")
    def __init__(
        self,
        skeleton: Skeleton,
        layout: Layout,
        data: memoryview | bytearray | bytes | ReadRange,
        *,
        has_accelerator: bool,
    ) -> None:
        layout.check()
        self._data = data if callable(data) else memoryview(data).cast("B")
        if isinstance(self._data, memoryview) and len(self._data) < layout.total:
            raise StateError(
                f"the buffer has {len(self._data)} bytes, but the state needs {layout.total}"
            )
        self._buffer = np.empty(_PIECE_BYTES, np.uint8).data

        tensors = tuple(
            _stored_tensor(saved, layout, has_accelerator=has_accelerator)
            for saved in skeleton.tensors
        )
        self.description = Description(
            tensors=tensors, items=skeleton.items, optimizers=skeleton.optimizers
        )

    def read_into(self, stored: StoredTensor, target: torch.Tensor) -> None:
        """Copy a saved tensor into a tensor of the same global shape, which may be sharded."""
        dtype = parse_dtype(stored.dtype)
        wanted = dtensors.own_block(target)
        offset = stored.offset
        # The blocks are consecutive in the buffer. Those outside this rank's shard are not read.
        for block in dtensors.Block.of(stored).split(_PIECE_BYTES // dtype.itemsize):
            size = block.numel * dtype.itemsize
            if block.intersect(wanted).numel:
                raw = torch.frombuffer(self._read(offset, size), dtype=torch.uint8)
                piece = raw.view(dtype).view(block.shape)
                dtensors.copy_overlap(dtensors.local(target), wanted, piece, block)
            offset += size

    def read_all(self, targets: Iterable[tuple[StoredTensor, torch.Tensor]]) -> None:
        """Read one tensor at a time, because all reads share a buffer."""
        for stored, target in targets:
            self.read_into(stored, target)

    def _read(self, offset: int, size: int) -> memoryview:
        """Return a byte range that is valid until the next call, and writable, as torch expects."""
        buffer = self._buffer[:size]
        if not isinstance(self._data, memoryview):
            self._data(offset, buffer)
        elif self._data.readonly:
            buffer[:] = self._data[offset : offset + size]
        else:
            return self._data[offset : offset + size]
        return buffer


def flat_files(
    snapshot: Snapshot, numbers: Iterable[int], chunk_bytes: int
) -> dict[int, memoryview]:
    """Return views of some files of a ring's checkpoint, which the snapshot must cover."""
    files = {}
    for number in numbers:
        if number == INDEX_NUMBER:
            index = Index(layout=snapshot.layout, script=snapshot.script_state)
            files[number] = memoryview(index.encode())
        else:
            first, end = chunk_span(snapshot.layout.total, chunk_bytes, number)
            files[number] = snapshot.memory[first - snapshot.offset : end - snapshot.offset]
    return files

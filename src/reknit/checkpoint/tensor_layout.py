"""Describes the layout of training state in one flat buffer, without importing torch.

A `Layout` holds the position of each tensor (`entries`) and the serialized non-tensor state
(`skeleton`). It accompanies the buffer when state is sent to a joining worker, and is the index of
a checkpoint in ring mode. `worker/state` creates layouts from live objects and applies them.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Iterator, Sequence

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, StateError

ALIGNMENT = 64
"""Byte alignment of each tensor. One cache line is sufficient for every dtype and vector unit."""

ITEM_BYTES: dict[str, int] = {
    "float64": 8,
    "float32": 4,
    "float16": 2,
    "bfloat16": 2,
    "float8_e4m3fn": 1,
    "float8_e4m3fnuz": 1,
    "float8_e5m2": 1,
    "float8_e5m2fnuz": 1,
    "float8_e8m0fnu": 1,
    "complex128": 16,
    "complex64": 8,
    "complex32": 4,
    "int64": 8,
    "int32": 4,
    "int16": 2,
    "int8": 1,
    "uint64": 8,
    "uint32": 4,
    "uint16": 2,
    "uint8": 1,
    "bool": 1,
}
"""Element size in bytes of each supported torch dtype."""


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The name, dtype, shape and byte offset of a tensor in the flat buffer."""

    path: str  # Name within the tracked state, such as `model.layers.0.weight`.
    dtype: str  # A key of `ITEM_BYTES`.
    shape: tuple[int, ...]  # `()` for a scalar.
    offset: int  # Byte offset in the buffer, a multiple of `ALIGNMENT`.
    size: int  # Size in bytes, which may be 0.


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """The positions of all tensors in a flat state buffer, together with the non-tensor state."""

    # Non-overlapping and sorted by offset.
    entries: tuple[Entry, ...] = ()
    # The non-tensor state; see `checkpoint/skeleton.py`.
    skeleton: bytes = b""
    # Size of the buffer in bytes, a multiple of `ALIGNMENT`.
    total: int = 0
    # In ring mode, `name dtype shape` of each module tensor, parameters before buffers. Equal on
    # all workers.
    signature: tuple[str, ...] = ()

    def encode(self) -> bytes:
        """Serialize the tensor layout and the non-tensor state as msgpack."""
        return msgpack_codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Layout:
        """Deserialize a tensor layout.

        Raise `WireError` if it is malformed, or `StateError` if it is inconsistent.
        """
        layout: Layout = msgpack_codec.decode(data, cls)
        layout.check()
        return layout

    def check(self) -> None:
        """Raise `StateError` if a tensor in the layout has an invalid dtype, shape or offset."""
        previous_end = 0
        for entry in self.entries:
            item_bytes = ITEM_BYTES.get(entry.dtype)
            if item_bytes is None:
                raise StateError(f"{entry.path} has the unsupported dtype {entry.dtype!r}")
            has_negative_length = any(length < 0 for length in entry.shape)
            if has_negative_length or entry.size != math.prod(entry.shape) * item_bytes:
                raise StateError(
                    f"{entry.path} has shape {entry.shape}, which does not match its size of "
                    f"{entry.size} bytes"
                )
            is_in_bounds = previous_end <= entry.offset <= self.total - entry.size
            if not is_in_bounds or entry.offset % ALIGNMENT != 0:
                raise StateError(
                    f"{entry.path} has the invalid offset {entry.offset} in a buffer of "
                    f"{self.total} bytes"
                )
            previous_end = entry.offset + entry.size


def aligned(size: int) -> int:
    """Round a number of bytes up to the next multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT


def chunk_count(total: int, chunk_bytes: int) -> int:
    """Return the number of chunks for a checkpoint of `total` bytes, which is at least 1."""
    return max(1, -(-total // chunk_bytes))


def chunk_span(total: int, chunk_bytes: int, chunk: int) -> tuple[int, int]:
    """Return the byte range `[first, end)` of a chunk in the flat buffer.

    The last chunk may be shorter.
    """
    first = chunk * chunk_bytes
    return first, min(first + chunk_bytes, total)


def split_range(
    bounds: Sequence[int], offset: int, target: memoryview
) -> Iterator[tuple[int, int, memoryview]]:
    """Split a read of `len(target)` bytes at `offset` into one read for each interval of `bounds`.

    With the bounds [0, 100, 200], a read of 30 bytes at offset 90 yields `(0, 90, target[:10])` and
    `(1, 0, target[10:])`.

    Yields:
        The number of an interval, the offset within that interval, and the corresponding piece of
        `target`.
    """
    while target:
        if not bounds[0] <= offset < bounds[-1]:
            raise CheckpointError(
                f"the metadata refers to byte {offset}, but the checkpoint has {bounds[-1]} bytes"
            )
        number = bisect.bisect_right(bounds, offset) - 1
        piece = target[: bounds[number + 1] - offset]
        yield number, offset - bounds[number], piece
        offset += len(piece)
        target = target[len(piece) :]


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """The tensors and other values of a checkpoint.

    Ring mode stores it, and for restart mode a reader derives it.
    """

    layout: Layout
    script: bytes = b""  # The serialized read position in an iterable dataset, if any.

    def encode(self) -> bytes:
        """Serialize the checkpoint index as msgpack."""
        return msgpack_codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Index:
        """Deserialize and validate the contents of a checkpoint's index file."""
        index: Index = msgpack_codec.decode(data, cls)
        index.layout.check()
        return index

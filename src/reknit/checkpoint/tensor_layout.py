"""Describes how training state is laid out in one flat buffer and split into chunks, without importing torch.

A `Layout` holds the position of each tensor (`entries`) and the serialized non-tensor state (`skeleton`). It
accompanies the buffer when state is sent to a joining worker, and is stored as a checkpoint's index. `worker/state`
creates layouts from live objects and applies them.
"""

from __future__ import annotations

import math

import msgspec

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import StateError, WireError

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


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """The name, dtype, shape and byte offset of a tensor in the flat buffer that holds the training state."""

    path: str  # Name within the tracked state, such as `model.layers.0.weight`.
    dtype: str  # A key of `ITEM_BYTES`.
    shape: tuple[int, ...]  # `()` for a scalar.
    offset: int  # Byte offset in the buffer, a multiple of `ALIGNMENT`.
    size: int  # Size in bytes, which may be 0.


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """The positions of all tensors in a flat state buffer, together with the non-tensor state."""

    entries: tuple[Entry, ...] = ()  # Non-overlapping and sorted by offset.
    skeleton: bytes = b""  # The non-tensor state; see `checkpoint/formats/skeleton.py`.
    total: int = 0  # Size of the buffer in bytes, a multiple of `ALIGNMENT`.
    # In ring mode, `name dtype shape` of each module tensor, parameters before buffers. Equal on all workers.
    signature: tuple[str, ...] = ()

    def encode(self) -> bytes:
        """Serialize the tensor layout and the non-tensor state as msgpack."""
        return msgpack_codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Layout:
        """Deserialize a tensor layout. Raise `WireError` if it is malformed, or `StateError` if it is inconsistent."""
        layout: Layout = msgpack_codec.decode(data, cls)
        layout.check()
        return layout

    def check(self) -> None:
        """Raise `StateError` if a tensor in the layout has an invalid dtype, shape or offset."""
        at = 0
        for entry in self.entries:
            item = ITEM_BYTES.get(entry.dtype)
            if item is None:
                raise StateError(f"{entry.path} has the unsupported dtype {entry.dtype!r}")
            if any(n < 0 for n in entry.shape) or entry.size != math.prod(entry.shape) * item:
                raise StateError(
                    f"{entry.path} has shape {entry.shape}, which does not match its size of {entry.size} bytes"
                )
            if entry.offset < at or entry.offset % ALIGNMENT or entry.offset + entry.size > self.total:
                raise StateError(
                    f"{entry.path} has the invalid offset {entry.offset} in a buffer of {self.total} bytes"
                )
            at = entry.offset + entry.size


def aligned(size: int) -> int:
    """Round a number of bytes up to the next multiple of `ALIGNMENT`."""
    return -(-size // ALIGNMENT) * ALIGNMENT


def chunk_count(total: int, chunk_bytes: int) -> int:
    """Return the number of chunks into which a checkpoint of `total` bytes is split, which is at least 1."""
    return max(1, -(-total // chunk_bytes))


def chunk_span(total: int, chunk_bytes: int, chunk: int) -> tuple[int, int]:
    """Return the byte range `[first, end)` of a chunk in the flat buffer. The last chunk may be shorter."""
    first = chunk * chunk_bytes
    return first, min(first + chunk_bytes, total)


class Index(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a checkpoint's index file: the tensor layout and the chunk size."""

    format: int = 1  # Version of the index format.
    layout: Layout
    chunk_bytes: int  # Size of every chunk except the last, unless `chunk_starts` is set.
    chunk_starts: tuple[int, ...] = ()  # The offset of each chunk, if the chunks have different sizes.
    script: bytes = b""  # The serialized read position in an iterable dataset, if any.

    @property
    def chunks(self) -> int:
        """The number of files into which the checkpoint's tensor data is split."""
        return len(self.chunk_starts) or chunk_count(self.layout.total, self.chunk_bytes)

    def span(self, chunk: int) -> tuple[int, int]:
        """Return the byte range `[first, end)` of a chunk in the flat buffer."""
        if not self.chunk_starts:
            return chunk_span(self.layout.total, self.chunk_bytes, chunk)
        is_last = chunk + 1 == len(self.chunk_starts)
        return self.chunk_starts[chunk], self.layout.total if is_last else self.chunk_starts[chunk + 1]

    def encode(self) -> bytes:
        """Serialize the checkpoint index as msgpack."""
        return msgpack_codec.encode(self)

    @classmethod
    def decode(cls, data: bytes | memoryview) -> Index:
        """Deserialize and validate the contents of a checkpoint's index file."""
        index: Index = msgpack_codec.decode(data, cls)
        if index.format != 1 or index.chunk_bytes < 1:
            raise WireError(
                f"unsupported checkpoint index: format {index.format} with chunks of {index.chunk_bytes} bytes"
            )
        bounds = [*(index.chunk_starts or (0,)), index.layout.total]
        if bounds[0] != 0 or bounds != sorted(bounds):
            raise WireError("the chunks in the checkpoint index do not cover its data")
        index.layout.check()
        return index

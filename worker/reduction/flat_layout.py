"""The layout of the flat gradient buffer that is all-reduced in each step.

A buffer has one section per dtype for the gradients, followed by the *trailer*: the sections for
module buffers, counts and the loss. It is sent in chunks, and its schema lists the tensors that it
contains. `block_sum` defines the order in which buffers are added.
"""

from __future__ import annotations

import dataclasses
import functools
import zlib
from collections.abc import Sequence

import msgspec
import numpy as np
import xxhash
from reknit.network.links.frames import LARGE_BUFFER_BYTES, LARGE_PIECE, PIECE
from reknit.network.reduction.addition import ITEM_SIZES, Dtype, add

from reknit._utils import msgpack_codec
from reknit._utils.errors import MALFORMED, ReknitError, WireError
from reknit._utils.large_buffers import Buffer, anonymous

_DTYPES: dict[str, Dtype] = {dtype: dtype for dtype in ITEM_SIZES}
HUGE_PAGE_THRESHOLD = 1 << 22
"""Buffers of at least this size use huge pages, so that the first access causes fewer page
faults.
"""


class Section(msgspec.Struct, frozen=True):
    """A byte range of the flat gradient buffer with one dtype.

    A ``raw`` section is copied, not summed.
    """

    dtype: Dtype
    start: int
    end: int
    gradients: bool = False  # Whether it contains gradients. Such sections precede all others.


@dataclasses.dataclass(frozen=True, slots=True)
class BufferChunk:
    """A byte range of the flat gradient buffer that has one dtype and is sent as one message."""

    dtype: Dtype
    start: int
    end: int

    @property
    def nbytes(self) -> int:
        """The length of the chunk in bytes."""
        return self.end - self.start


@dataclasses.dataclass(frozen=True)
class Shape:
    """The layout of a flat gradient buffer.

    It is the same on all workers, but can change between steps.
    """

    sections: tuple[Section, ...]  # They are contiguous from offset 0.
    schema: bytes = b""  # The output of `pack_schema`.

    @property
    def nbytes(self) -> int:
        """The size in bytes of a flat gradient buffer with this layout."""
        return self.sections[-1].end if self.sections else 0

    @functools.cached_property
    def gradient_bytes(self) -> int:
        """The size in bytes of the gradient sections, which is also the offset of the trailer."""
        return max((section.end for section in self.sections if section.gradients), default=0)

    def chunks(self, size: int | None = None) -> tuple[BufferChunk, ...]:
        """Split the buffer into chunks of at most `size` bytes, which must be a multiple of 8."""
        if size is None:
            size = PIECE if self.nbytes < LARGE_BUFFER_BYTES else LARGE_PIECE
        return _split(self.sections, size)

    def ring_chunks(self, workers: int) -> tuple[BufferChunk, ...]:
        """Split the buffer for a ring all-reduce.

        A small ring needs fewer chunks to keep all of its links busy.
        """
        transfers = 2 * max(1, workers - 1)  # The number of links that each chunk crosses.
        # Large chunks are used if the pipeline still gets two of them for each transfer.
        if self.nbytes >= 2 * transfers * LARGE_PIECE:
            return self.chunks(LARGE_PIECE)
        return self.chunks()

    def matches(self, other: Shape) -> bool:
        """Return whether two buffer layouts place the same tensors at the same offsets."""
        if self is other:
            return True
        return self.sections == other.sections and self.schema == other.schema

    def encode(self) -> bytes:
        """Serialize this buffer layout for transmission to other workers."""
        rows = [
            [section.dtype, section.start, section.end, section.gradients]
            for section in self.sections
        ]
        return msgpack_codec.pack([rows, self.schema])

    @staticmethod
    def decode(data: bytes) -> Shape:
        """Deserialize a gradient buffer layout. Raises `WireError` if the data is invalid."""
        try:
            rows, schema = msgpack_codec.unpack(data)
            sections = tuple(
                Section(_DTYPES[dtype], int(start), int(end), bool(gradients))
                for dtype, start, end, gradients in rows
            )
            shape = Shape(sections, b"" + schema)  # Unlike `bytes`, this rejects an integer.
        except MALFORMED as error:
            raise WireError(f"invalid gradient buffer layout: {error}") from error

        offset = 0
        for section in sections:
            if section.start != offset or section.end < section.start:
                raise WireError("the gradient buffer layout has gaps")
            offset = section.end
        return shape

    def empty(self) -> Buffer:
        """Allocate an uninitialized gradient buffer with this layout.

        Raises `MemoryError` on failure.
        """
        if self.nbytes < HUGE_PAGE_THRESHOLD:
            return np.empty(self.nbytes, dtype=np.uint8)
        try:
            return np.frombuffer(anonymous(self.nbytes), np.uint8)[: self.nbytes]
        except OSError as error:
            raise MemoryError(
                f"failed to allocate a gradient buffer of {self.nbytes} bytes: {error.strerror}"
            ) from error


@functools.lru_cache(maxsize=4)
def _split(sections: tuple[Section, ...], size: int) -> tuple[BufferChunk, ...]:
    return tuple(
        BufferChunk(section.dtype, offset, min(offset + size, section.end))
        for section in sections
        for offset in range(section.start, section.end, size)
    )


@np.errstate(invalid="ignore", over="ignore")
def add_trailers(shape: Shape, left: Buffer, right: Buffer) -> Buffer:
    """Add the trailer `right` to the trailer `left` in place, and return `left`."""
    for section in shape.sections:
        if not section.gradients:
            part = slice(section.start - shape.gradient_bytes, section.end - shape.gradient_bytes)
            add(section.dtype, left[part], right[part], left[part])
    return left


GRADIENT = "gradient"


@dataclasses.dataclass(frozen=True, slots=True)
class TensorSpec:
    """The name, dtype, shape and role of one tensor in a flat gradient buffer."""

    name: str
    dtype: str  # The name of the torch dtype, without "torch.".
    shape: tuple[int, ...]
    role: str = GRADIENT  # "gradient", or the way in which a module buffer is merged.

    @property
    def description(self) -> str:
        """The tensor's dtype and shape as text, for error messages."""
        return f"{self.dtype} {self.shape}"


def pack_schema(items: Sequence[TensorSpec]) -> bytes:
    """Serialize the descriptions of a gradient buffer's tensors, given in layout order."""
    rows = [[item.name, item.dtype, list(item.shape), item.role] for item in items]
    return zlib.compress(msgpack_codec.pack(rows), level=1)


def unpack_schema(data: bytes) -> tuple[TensorSpec, ...]:
    """Deserialize the tensor descriptions of a gradient buffer.

    Raises `WireError` if the data is invalid.
    """
    if not data:
        return ()

    try:
        rows = msgpack_codec.unpack(msgpack_codec.inflate(data))
        return tuple(
            TensorSpec(str(name), str(dtype), tuple(map(int, shape)), str(role))
            for name, dtype, shape, role in rows
        )
    except MALFORMED as error:
        raise WireError(f"invalid gradient buffer schema: {error}") from error


def schema_difference(local_schema: bytes, peer_schema: bytes) -> str:
    """Describe the first difference between two schemas, or return "" if there is none."""
    if local_schema == peer_schema:
        return ""

    local = {tensor.name: tensor for tensor in unpack_schema(local_schema)}
    peer = {tensor.name: tensor for tensor in unpack_schema(peer_schema)}
    for name in sorted(local.keys() | peer.keys()):
        if name not in local:
            return f"{_describe_role(peer[name])} by the other workers but not by this one"
        if name not in peer:
            return f"{_describe_role(local[name])} by this worker but not by the other workers"
        if local[name].description != peer[name].description:
            return (
                f"{name} is {local[name].description} on this worker, but "
                f"{peer[name].description} on the peer"
            )
        if local[name].role != peer[name].role:
            return (
                f"{name} is reduced as {local[name].role!r} on this worker, but as "
                f"{peer[name].role!r} on the peer"
            )
    return "the order of the tensors differs"


def _describe_role(tensor: TensorSpec) -> str:
    if tensor.role == GRADIENT:
        return f"{tensor.name} is trained"
    return f"{tensor.name} is kept as a buffer"


class SchemaMismatch(ReknitError):
    """Raised when the workers' gradient buffers contain different tensors."""

    def __init__(self, step: int, own: bytes, other: bytes) -> None:
        super().__init__(
            f"the workers train different parameters in step {step}: "
            f"{schema_difference(own, other)}",
            hint=(
                "the set of trained parameters may depend only on the step number and on tracked "
                "state"
            ),
        )


def rolling_hash(chain: int, _shape: Shape, buffer: Buffer) -> int:
    """Extend `chain`, the hash of all earlier all-reduce results, with the result in `buffer`.

    All transports share this signature, but only a process group's hash depends on the layout.
    """
    digest = xxhash.xxh3_64(chain.to_bytes(8, "little"))
    digest.update(buffer.data)
    return digest.intdigest()

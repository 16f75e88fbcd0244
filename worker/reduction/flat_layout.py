"""The layout of the flat gradient buffer that is all-reduced in each step, and operations on such buffers.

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

from reknit._utils import msgpack_codec
from reknit._utils.errors import MALFORMED, ReknitError, WireError
from reknit._utils.large_buffers import Buffer, anonymous
from reknit.network.links.frames import LARGE, LARGE_PIECE, PIECE
from reknit.network.reduction.addition import ITEM_SIZES, Dtype, add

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
class Chunk:
    """A byte range of the flat gradient buffer that has a single dtype and is sent as one message."""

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

    def chunks(self, size: int = 0) -> tuple[Chunk, ...]:
        """Split the buffer into chunks of at most `size` bytes (a multiple of 8, chosen automatically if 0)."""
        return _split(self.sections, size or (PIECE if self.nbytes < LARGE else LARGE_PIECE))

    def ring_chunks(self, workers: int) -> tuple[Chunk, ...]:
        """Split the buffer for a ring all-reduce.

        A small ring needs fewer chunks to keep all of its links busy.
        """
        transfers = 2 * max(1, workers - 1)  # The number of links that each chunk crosses.
        return self.chunks(LARGE_PIECE if self.nbytes >= 2 * transfers * LARGE_PIECE else 0)

    def matches(self, other: Shape) -> bool:
        """Return whether two buffer layouts place the same tensors at the same offsets."""
        return self is other or (self.sections == other.sections and self.schema == other.schema)

    def encode(self) -> bytes:
        """Serialize this buffer layout for transmission to other workers."""
        return msgpack_codec.pack(
            [[[s.dtype, s.start, s.end, s.gradients] for s in self.sections], self.schema]
        )

    @staticmethod
    def decode(data: bytes) -> Shape:
        """Deserialize a gradient buffer layout. Raises `WireError` if the data is invalid."""
        try:
            sections, schema = msgpack_codec.unpack(data)
            shape = Shape(
                tuple(Section(_DTYPES[d], int(a), int(b), bool(g)) for d, a, b, g in sections),
                b"" + schema,
            )
        except MALFORMED as error:
            raise WireError(f"invalid gradient buffer layout: {error}") from error
        ends = [0, *(s.end for s in shape.sections)]
        if any(
            s.start != end or s.end < s.start for s, end in zip(shape.sections, ends, strict=False)
        ):
            raise WireError("the gradient buffer layout has gaps")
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
def _split(sections: tuple[Section, ...], size: int) -> tuple[Chunk, ...]:
    return tuple(
        Chunk(s.dtype, at, min(at + size, s.end))
        for s in sections
        for at in range(s.start, s.end, size)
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
    """Serialize the descriptions of the tensors in a flat gradient buffer, given in layout order."""
    return zlib.compress(
        msgpack_codec.pack([[i.name, i.dtype, list(i.shape), i.role] for i in items]), 1
    )


def unpack_schema(data: bytes) -> tuple[TensorSpec, ...]:
    """Deserialize the tensor descriptions of a gradient buffer.

    Raises `WireError` if the data is invalid.
    """
    try:
        plain = msgpack_codec.unpack(msgpack_codec.inflate(data)) if data else []
        return tuple(TensorSpec(str(n), str(d), tuple(map(int, s)), str(h)) for n, d, s, h in plain)
    except MALFORMED as error:
        raise WireError(f"invalid gradient buffer schema: {error}") from error


def schema_difference(here: bytes, there: bytes) -> str:
    """Describe the first difference between the tensors in two gradient buffers, or return "" if there is none."""
    ours, theirs = ({item.name: item for item in unpack_schema(data)} for data in (here, there))
    for name in sorted({*ours, *theirs}):
        mine = ours.get(name)
        other = theirs.get(name)
        if mine == other:
            continue
        if mine is None or other is None:
            item, route = (
                (other, "by the other workers but not by this one")
                if mine is None
                else (mine, "by this worker but not by the other workers")
            )
            assert item is not None
            doing = "is trained" if item.role == GRADIENT else "is kept as a buffer"
            return f"{name} {doing} {route}"
        return f"{name} is {mine.description} on this worker, but {other.description} on the peer"
    return "" if here == there else "the order of the tensors differs"


class SchemaMismatch(ReknitError):
    """Raised when this worker's gradient buffer contains different tensors than those of the other workers."""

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
    """Extend `chain`, the hash of all earlier all-reduce results, with the result in `buffer`."""
    digest = xxhash.xxh3_64(chain.to_bytes(8, "little"))
    digest.update(buffer.data)
    return digest.intdigest()

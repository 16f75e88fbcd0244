"""The flat buffer that a step reduces, cut into sections by arithmetic and into pieces by size; and the fold itself.

The fold is the whole of promise P2: for every element, `((g0 + g1) + g2) + ...` in slot order, whoever owns which slot.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Literal

import msgspec
import numpy as np

from reknit.runtime import msgpack_codec
from reknit.runtime.errors import MALFORMED, WireError
from reknit.runtime.large_buffers import Buffer, anonymous
from reknit.worker.links.frames import LARGE, LARGE_PIECE, PIECE

_DTYPES: dict[str, Literal["f4", "f8", "raw"]] = {"f4": "f4", "f8": "f8", "raw": "raw"}
HUGE = 1 << 22
"""Bytes from which a buffer lies in huge pages: touching 100 MB for the first time takes 20 ms then, else 220 ms."""


class Section(msgspec.Struct, frozen=True):
    """Bytes `[start, end)` of the flat buffer, summed as `f4` or `f8`, or `raw`: slot 0's bytes, not summed."""

    dtype: Literal["f4", "f8", "raw"]
    start: int
    end: int
    # so many bytes at its beginning hold gradients; what follows (buffers, counts) may be NaN or Inf in a healthy
    # model.
    gradients: int = 0


@dataclasses.dataclass(frozen=True, slots=True)
class Piece:
    """Bytes `[start, end)` within one section; `gradients` of them, at its beginning, hold gradients."""

    dtype: Literal["f4", "f8", "raw"]
    start: int
    end: int
    gradients: int = 0

    @property
    def nbytes(self) -> int:
        """Its length."""
        return self.end - self.start


@dataclasses.dataclass(frozen=True)
class Shape:
    """The flat buffer's shape, equal on all workers that reduce a step. Another step may have another one."""

    sections: tuple[Section, ...]  # contiguous from 0, each a multiple of its item size
    holds: bytes = b""  # what lies in them, for the main thread (`worker.inventory`); opaque here

    @property
    def nbytes(self) -> int:
        """Bytes of a buffer."""
        return self.sections[-1].end if self.sections else 0

    def pieces(self, size: int = 0) -> tuple[Piece, ...]:
        """Cut into pieces of at most `size` bytes (a multiple of 8; 0: as suits the buffer), never across a section."""
        return _cut(self.sections, size or (PIECE if self.nbytes < LARGE else LARGE_PIECE))

    def fits(self, other: Shape) -> bool:
        """True if buffers of both hold the same things in the same places."""
        return self is other or (self.sections == other.sections and self.holds == other.holds)

    def encode(self) -> bytes:
        """Bytes that tell it to another worker."""
        return msgpack_codec.pack([[[s.dtype, s.start, s.end, s.gradients] for s in self.sections], self.holds])

    @staticmethod
    def decode(data: bytes) -> Shape:
        """Decode `encode`. Raises WireError: the bytes do not fit."""
        try:
            sections, holds = msgpack_codec.unpack(data)
            shape = Shape(tuple(Section(_DTYPES[d], int(a), int(b), int(g)) for d, a, b, g in sections), b"" + holds)
        except MALFORMED as error:
            raise WireError(f"the shape of a flat buffer does not fit: {error}") from error
        ends = [0, *(s.end for s in shape.sections)]
        if any(s.start != end or s.end < s.start for s, end in zip(shape.sections, ends, strict=False)):
            raise WireError("the shape of a flat buffer has gaps")
        return shape

    def empty(self) -> Buffer:
        """A new buffer with undefined content. Raises MemoryError: there is no room."""
        if self.nbytes < HUGE:
            return np.empty(self.nbytes, dtype=np.uint8)
        try:
            return np.frombuffer(anonymous(self.nbytes), np.uint8)[: self.nbytes]
        except OSError as error:
            raise MemoryError(f"no room for a buffer of {self.nbytes} bytes: {error.strerror}") from error


@functools.lru_cache(maxsize=4)
def _cut(sections: tuple[Section, ...], size: int) -> tuple[Piece, ...]:
    return tuple(
        Piece(s.dtype, at, min(at + size, s.end), max(0, min(size, s.start + s.gradients - at)))
        for s in sections
        for at in range(s.start, s.end, size)
    )


def fold(start: Buffer, slots: Sequence[Buffer], piece: Piece, out: Buffer) -> None:
    """Add a piece of whole slot buffers, in slot order, to the fold of all before them; `out` may be `start` itself."""
    if piece.dtype == "raw" or not slots:
        if out is not start:
            out[:] = start
        return
    before, total = start.view(piece.dtype), out.view(piece.dtype)
    for slot in slots:
        np.add(before, slot[piece.start : piece.end].view(piece.dtype), out=total)
        before = total


def doubtful(values: Buffer, piece: Piece) -> bool:
    """True if the gradients in a piece may hold NaN or Inf; False is certain. Cheap while the piece is in the cache.

    A sum of squares is finite only if every value is; it may overflow though every value is finite.
    """
    if not piece.gradients:
        return False
    gradients = values[: piece.gradients].view(piece.dtype)
    return not math.isfinite(np.dot(gradients, gradients))


def finite(slot: Buffer, cut: Sequence[Piece]) -> bool:
    """True if all gradients of a slot are finite."""
    return not any(
        piece.gradients
        and doubtful(slot[piece.start : piece.end], piece)
        and not np.isfinite(slot[piece.start : piece.start + piece.gradients].view(piece.dtype)).all()
        for piece in cut
    )

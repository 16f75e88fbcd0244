"""The layout of the flat buffers that a step sums.

A flat buffer starts with one section of gradients per dtype. The rest is the *trailer*, which holds
the module buffers and the loss, and is always in host memory.
"""

from __future__ import annotations

import dataclasses
import math
import zlib
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.large_buffers import Buffer
from reknit.network.reduction.block_sum import Blocks, Dtype
from reknit.worker.device.inventory import HOST

GRADIENT = "gradient"
SECTION_DTYPES: dict[Dtype, torch.dtype] = {
    "bf16": torch.bfloat16,
    "f4": torch.float32,
    "f8": torch.float64,
}
_ALIGNMENT = 8


class Section(NamedTuple):
    """A byte range with one dtype."""

    dtype: Dtype
    start: int
    end: int
    gradients: bool = False


class Shape:
    """The layout of a flat buffer. It never changes, so a cache can use the object as its key.

    Args:
        sections: Contiguous from offset 0, with the gradients first. Each size is a positive
            multiple of 8.
        schema: The result of `pack_schema`.
    """

    def __init__(self, sections: Sequence[Section], schema: bytes = b"") -> None:
        self.sections = tuple(sections)
        self.schema = schema
        self.nbytes = sections[-1].end
        self.gradient_bytes = max((part.end for part in sections if part.gradients), default=0)
        self.digest = xxhash.xxh3_64_intdigest(schema)


@dataclasses.dataclass(slots=True, eq=False)
class SlotSum:
    """The sum of consecutive slots, which is a term of the canonical order (see `Blocks`)."""

    slots: range
    buffer: Buffer  # A whole flat buffer. With `on_device`, only its trailer is valid at first.
    on_device: torch.Tensor | None = None  # The bytes of the gradient sections.
    wait: Callable[[int], None] | None = None  # For the download of so many bytes into `buffer`.

    def read(self, start: int, end: int) -> Buffer:
        """Return a part of `buffer`, once it is valid."""
        if self.wait is not None:
            self.wait(end)
        return self.buffer[start:end]


class Sum(NamedTuple):
    """One member's part in the ordered sum of a step."""

    step: int
    chain: int
    shape: Shape
    blocks: Blocks
    ranges: Sequence[range]  # The used slots of each rank, possibly none.
    terms: Sequence[SlotSum]  # This member's slots, in order. The transport only reads them.
    total: SlotSum  # The transport fills its buffer, or its trailer and `on_device`.
    device: torch.device = HOST  # That of the gradients.


class Packing:
    """Places tensors, given by dtype and shape, in one section per dtype from ``offset`` on."""

    def __init__(
        self, tensors: Sequence[tuple[torch.dtype, Sequence[int]]], offset: int, *, gradients: bool
    ) -> None:
        self._tensors = tensors
        self._lengths: dict[torch.dtype, list[int]] = {}
        self._extents: dict[torch.dtype, slice] = {}
        self.sections: list[Section] = []
        self.padding: list[slice] = []
        self.end = offset
        for name, dtype in SECTION_DTYPES.items():
            lengths = [math.prod(shape) for kind, shape in tensors if kind is dtype]
            start = self.end
            stop = start + dtype.itemsize * sum(lengths)
            self.end = stop + -stop % _ALIGNMENT
            if lengths:
                self._lengths[dtype] = lengths
                self._extents[dtype] = slice(start - offset, stop - offset)
            if start < stop:
                self.sections.append(Section(name, start, self.end, gradients))
            if stop < self.end:
                self.padding.append(slice(stop, self.end))

    def values(self, data: torch.Tensor) -> list[torch.Tensor]:
        """Return one vector per dtype, as views of the bytes that start at the offset."""
        return [data[extent].view(dtype) for dtype, extent in self._extents.items()]

    def split(self, values: list[torch.Tensor]) -> list[torch.Tensor]:
        """Split such vectors into one view for each tensor."""
        parts = {
            dtype: iter(vector.split(lengths))
            for (dtype, lengths), vector in zip(self._lengths.items(), values, strict=True)
        }
        return [next(parts[dtype]).view(shape) for dtype, shape in self._tensors]


def as_real(tensor: torch.Tensor) -> torch.Tensor:
    """Return a real view, which has a further dimension of size 2 if the tensor is complex."""
    return torch.view_as_real(tensor.resolve_conj()) if tensor.is_complex() else tensor


class TensorSpec(NamedTuple):
    """An entry of the schema, which must be the same on all members."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    role: str = GRADIENT  # For a module buffer, the name of its merge rule.


def pack_schema(specs: list[TensorSpec]) -> bytes:
    """Serialize and compress a schema."""
    return zlib.compress(msgpack_codec.pack(specs), level=1)


def unpack_schema(schema: bytes) -> list[TensorSpec]:
    """Invert `pack_schema`, or raise `WireError`."""
    return msgpack_codec.decode(msgpack_codec.inflate(schema), list[TensorSpec])


def schema_difference(own_schema: bytes, peer_schema: bytes) -> str:
    """Describe the first difference between two unequal schemas."""
    own = {spec.name: spec for spec in unpack_schema(own_schema)}
    peer = {spec.name: spec for spec in unpack_schema(peer_schema)}
    for name, spec in sorted((peer | own).items()):
        use = "trained" if spec.role == GRADIENT else "kept as a buffer"
        if name not in own:
            return f"{name} is {use} by the other workers but not by this one"
        if name not in peer:
            return f"{name} is {use} by this worker but not by the other workers"
        other = peer[name]
        if spec.role != other.role:
            return (
                f"{name} is reduced as {spec.role!r} on this worker, but as {other.role!r} on "
                "the peer"
            )
        if spec != other:
            return (
                f"{name} is {spec.dtype} {spec.shape} on this worker, but "
                f"{other.dtype} {other.shape} on the peer"
            )
    return "the order of the tensors differs"

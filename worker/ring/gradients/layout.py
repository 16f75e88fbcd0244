"""Describes the flat buffers that a step sums, in the terms that the transports need.

A flat buffer starts with one section of gradients per dtype. The rest is the *trailer*, which holds
the module buffers and the loss, and is always in host memory.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

import xxhash

from reknit._utils.large_buffers import Buffer
from reknit.network.reduction.block_sum import Blocks, Dtype

if TYPE_CHECKING:
    import torch


class Section(NamedTuple):
    """A byte range with one dtype. The sum of a ``raw`` section is its value in slot 0."""

    dtype: Dtype
    start: int
    end: int
    gradients: bool = False


class Shape:
    """The layout of a flat buffer. It never changes, so a cache can use the object as its key.

    Args:
        sections: Contiguous from offset 0, with the gradients first. Each size is a positive
            multiple of 8.
        schema: The serialized list of the tensors in the buffer.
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
    buffer: Buffer  # A whole flat buffer. Only its trailer is used if `on_device` is set.
    on_device: torch.Tensor | None = None  # The bytes of the gradient sections.


class Sum(NamedTuple):
    """One member's part in the ordered sum of a step."""

    step: int
    chain: int
    shape: Shape
    blocks: Blocks
    ranges: Sequence[range]  # The used slots of each rank, possibly none.
    terms: Sequence[SlotSum]  # This member's slots, in order. The transport only reads them.
    total: SlotSum  # The transport fills its buffer, or its trailer and `on_device`.

"""The canonical order in which the gradients of a step's micro-batches (slots) are added.

The slots are divided into *blocks* of consecutive slots. The slots of each block are added from
left to right, and so are the sums of the blocks. With 6 slots and a block size of 3, every element
of the result is::

    ((g0 + g1) + g2) + ((g3 + g4) + g5)

The order depends only on the block size, so the result is bitwise identical for any assignment of
slots to workers. A worker can add the slots of a block as it computes them, and then needs only one
buffer for that block. If a block is divided among workers, only the owner of its first slot can do
so, and the partial sum of the *open* block is sent to the next worker together with the total of
the preceding blocks.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Literal, TypeVar

from reknit._utils.large_buffers import Buffer

if TYPE_CHECKING:
    import torch

T = TypeVar("T", Buffer, "torch.Tensor")
Target = Literal["total", "open"]
"""The partial sum that an addition updates: the total of the preceding blocks, or the sum of the
open block.
"""


@dataclasses.dataclass(frozen=True, slots=True, eq=False)
class SlotSum:
    """The sum of the slots in `range(first, end)`, a subexpression of the canonical sum."""

    first: int
    end: int
    # A flat buffer in host memory. Its gradient sections are unused if `on_device` is set.
    buffer: Buffer
    # The bytes of the gradient sections, if the transport reduces them there.
    on_device: torch.Tensor | None = None

    @property
    def slots(self) -> range:
        """The slots that the sum contains."""
        return range(self.first, self.end)


@dataclasses.dataclass(frozen=True, slots=True)
class Blocks:
    """The division of one step's slots into blocks."""

    # The number of slots per block.
    size: int = 1
    # The number of slots that contain samples. The last block ends with them.
    used: int = sys.maxsize

    def is_boundary(self, slot: int) -> bool:
        """Return whether no block contains both `slot` and the slot before it."""
        return slot % self.size == 0 or slot >= self.used

    def is_open(self, end: int) -> bool:
        """Return whether the slots before `end` need two sums: the total and the open block."""
        return end > self.size and not self.is_boundary(end)

    def can_merge(self, left: range, right: range) -> bool:
        """Return whether the canonical order adds the sum of `right` directly to `left`'s."""
        if left.stop != right.start:
            return False
        if self.is_boundary(right.start):
            return left.start == 0 and self.is_boundary(right.stop)
        return self.is_boundary(left.start) and len(right) == 1

    def can_grow(self, slots: range) -> bool:
        """Return whether the canonical order can add later slots directly to the sum of `slots`."""
        return slots.start == 0 or self.can_merge(slots, range(slots.stop, slots.stop + 1))

    def first_term(self, slots: range) -> range:
        """Return the longest prefix of a nonempty range whose sum is part of the canonical sum."""
        if slots.start == 0:
            if self.is_open(slots.stop):
                return range(slots.stop - slots.stop % self.size)
            return slots
        if self.is_boundary(slots.start):
            return slots[: self.size]
        return slots[:1]

    def split(self, slots: range) -> tuple[range, ...]:
        """Divide a range's used slots into the fewest terms of the canonical sum."""
        terms = []
        rest = range(slots.start, min(slots.stop, self.used))
        while rest:
            term = self.first_term(rest)
            terms.append(term)
            rest = rest[len(term) :]
        return tuple(terms)

    def sum(self, terms: Iterable[tuple[range, T]], add: Callable[[T, T, Target], T]) -> T:
        """Add consecutive terms whose sum is part of the canonical sum.

        See `add` for the arguments.
        """
        total, open_block = self.add(None, None, terms, add)
        result = open_block if total is None else total
        assert result is not None
        return result

    def add(
        self,
        total: T | None,
        open_block: T | None,
        terms: Iterable[tuple[range, T]],
        add: Callable[[T, T, Target], T],
    ) -> tuple[T | None, T | None]:
        """Add further terms, and return the new total and the sum of the open block.

        Args:
            total: The sum of the first block and of all complete blocks before the terms, or None
                if there is none.
            open_block: The sum of the slots before the terms that are in the same block, unless
                that is the first one.
            terms: Consecutive ranges of slots, each with its sum.
            add: Adds two values. The left one can be a term, so it must not be overwritten if the
                terms are kept.
        """
        for slots, value in terms:
            if slots.start < self.size:
                total = value if total is None else add(total, value, "total")
                continue
            open_block = value if open_block is None else add(open_block, value, "open")
            if self.is_boundary(slots.stop):
                total = open_block if total is None else add(total, open_block, "total")
                open_block = None
        return total, open_block

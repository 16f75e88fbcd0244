"""The canonical order in which the gradients of a step's micro-batches (slots) are added.

The slots are divided into *blocks* of consecutive slots. The slots of each block are added from
left to right, and so are the sums of the blocks. With 6 slots and a block size of 3, every element
of the result is::

    ((g0 + g1) + g2) + ((g3 + g4) + g5)

Floating-point addition is not associative. This order depends only on the block size, so the result
is bitwise identical for any assignment of slots to workers.

A *term* is a range of slots whose sum is a subexpression of that formula. A worker may add the
slots of a term as it computes them, and then needs only one buffer for that term. Above, `g3 + g4`
is a term, but `g2 + g3` and `g4 + g5` are not.

A block is *open* while only some of its slots have been added. If worker A has slots 0 to 3, it
sends two sums to worker B: the *total* `(g0 + g1) + g2`, and the open block `g3`. B adds `g4` and
`g5` to the open block, and then adds that block to the total. The first block is never open,
because its slots are added directly to the total.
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
    # The bytes of the gradient sections, if the transport reduces them in device memory.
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
    # The number of slots that contain samples. The last block ends there, even if it is not full.
    used: int = sys.maxsize

    def is_boundary(self, slot: int) -> bool:
        """Return whether no block contains both `slot` and the slot before it."""
        return slot % self.size == 0 or slot >= self.used

    def is_open(self, end: int) -> bool:
        """Return whether the slots before `end` need two sums: the total and the open block."""
        return end > self.size and not self.is_boundary(end)

    def can_merge(self, left: range, right: range) -> bool:
        """Return whether the sums of two terms may be added to form a larger term.

        With a block size of 3, a complete block (slots 3-5) may be added to the total (slots 0-2),
        and a single slot (5) may be added to the preceding slots of its block (3-4).
        """
        if left.stop != right.start:
            return False
        if self.is_boundary(right.start):
            return left.start == 0 and self.is_boundary(right.stop)
        return self.is_boundary(left.start) and len(right) == 1

    def can_grow(self, slots: range) -> bool:
        """Return whether the canonical order can add later slots directly to the sum of `slots`."""
        return slots.start == 0 or self.can_merge(slots, range(slots.stop, slots.stop + 1))

    def first_term(self, slots: range) -> range:
        """Return the longest term at the start of a nonempty range."""
        if slots.start == 0:
            if self.is_open(slots.stop):
                return range(slots.stop - slots.stop % self.size)
            return slots
        if self.is_boundary(slots.start):
            return slots[: self.size]
        return slots[:1]

    def split(self, slots: range) -> tuple[range, ...]:
        """Divide a range's used slots into the fewest terms.

        With a block size of 3, slots 1-7 become the terms 1, 2, 3-5 and 6-7.
        """
        terms = []
        rest = range(slots.start, min(slots.stop, self.used))
        while rest:
            term = self.first_term(rest)
            terms.append(term)
            rest = rest[len(term) :]
        return tuple(terms)

    def sum(self, terms: Iterable[tuple[range, T]], add: Callable[[T, T, Target], T]) -> T:
        """Return the sum of consecutive terms that together form a larger term.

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
            total: The total of the slots before `terms`, without the open block, or None.
            open_block: The sum of the open block that `terms` continue, or None.
            terms: Consecutive ranges of slots, each with its sum.
            add: Called as `add(left, right, target)`, and returns the sum. `left` can be a value
                from `terms`, so `add` must not overwrite it if the caller still needs that value.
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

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

A fixed order gains nothing if the gradients themselves vary. With the block size `ANY_ORDER`, every
range of slots is a term, so each worker has only one.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterable
from typing import Literal, TypeVar

import numpy as np

from reknit._utils.large_buffers import Buffer as Buffer  # noqa: PLC0414 - It is part of this interface.

# bfloat16, float32 or float64.
Dtype = Literal["bf16", "f4", "f8"]
ITEM_SIZES: dict[Dtype, int] = {"bf16": 2, "f4": 4, "f8": 8}

ANY_ORDER = 0

# The partial sum that an addition updates.
Target = Literal["total", "open"]
T = TypeVar("T")


@dataclasses.dataclass(frozen=True, slots=True)
class Blocks:
    """The division of one step's slots into blocks."""

    # The number of slots per block, or `ANY_ORDER`.
    size: int = 1
    # The number of slots that contain samples. The last block ends there, even if it is not full.
    used: int = sys.maxsize

    def is_boundary(self, slot: int) -> bool:
        """Return whether no block contains both `slot` and the slot before it."""
        return self.size == ANY_ORDER or slot % self.size == 0 or slot >= self.used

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
        if self.size == ANY_ORDER:
            return True
        if self.is_boundary(right.start):
            return left.start == 0 and self.is_boundary(right.stop)
        return self.is_boundary(left.start) and len(right) == 1

    def can_grow(self, slots: range) -> bool:
        """Return whether the canonical order can add later slots directly to the sum of `slots`."""
        return slots.start == 0 or self.can_merge(slots, range(slots.stop, slots.stop + 1))

    def first_term(self, slots: range) -> range:
        """Return the longest term at the start of a nonempty range."""
        if slots.start == 0 or self.size == ANY_ORDER:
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
        sums = self.add(None, None, terms, add)
        total, open_block = sums
        result = open_block if total is None else total
        assert result is not None
        return result

    def sum_bytes(self, dtype: Dtype, terms: Iterable[tuple[range, Buffer]]) -> Buffer:
        """Return the `sum` of byte ranges without changing them. A single term is not copied."""
        return self.sum(terms, lambda left, right, _: add(dtype, left, right, np.empty_like(left)))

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


def add(dtype: Dtype, left: Buffer, right: Buffer, out: Buffer) -> Buffer:
    """Write the sum to `out`, rounded as by `torch.add`."""
    if dtype == "bf16":
        _add_bfloat16(left, right, out)
    else:
        np.add(left.view(dtype), right.view(dtype), out=out.view(dtype))
    return out


def _add_bfloat16(left: Buffer, right: Buffer, out: Buffer) -> None:
    """Add in float32, and round to the nearest bfloat16 value, or to the even one in a tie.

    NumPy has no such type, and importing ml_dtypes holds the GIL for over a second. A bfloat16
    value is the upper half of a float32 value. The lower half of a NaN stays zero, so the rounding
    cannot turn it into a different value.
    """
    bits = np.left_shift(left.view(np.uint16), 16, dtype=np.uint32)
    addend = np.left_shift(right.view(np.uint16), 16, dtype=np.uint32)
    np.add(bits.view(np.float32), addend.view(np.float32), out=bits.view(np.float32))
    bits += 0x7FFF + ((bits >> 16) & 1)
    out.view(np.uint16)[:] = bits >> 16

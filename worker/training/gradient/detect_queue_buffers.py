"""Tells a queue from a statistic: a mean over the micro-batches would be neither of them.

Every micro-batch of a step starts from the same buffer, so each puts its entries at the same place of a queue.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch


def looks_queued(before: torch.Tensor, after: torch.Tensor, pointers: Iterable[tuple[int, int]]) -> bool:
    """True if a micro-batch has put entries into a queue, which lie along the first or the last dimension.

    `pointers`: (before, after) of each single whole number that the same module keeps as a buffer.
    """
    if not before.dim():
        return False
    pairs = [(before, after)] if before.dim() == 1 else [(before, after), (before.movedim(-1, 0), after.movedim(-1, 0))]
    moved = [(a, b) for a, b in pointers if a != b]
    return any(_is_shifted(x, y) or _is_shifted(y, x) or any(_is_filled(x, y, *p) for p in moved) for x, y in pairs)


def _is_shifted(old: torch.Tensor, new: torch.Tensor) -> bool:
    """Entries were put in front, and the others moved on; the other way round, with both swapped, at the end."""
    size = len(old)
    flat = old.reshape(size, -1)
    if size < 3 or bool((flat[0] == flat[1]).all()):  # nothing to be recognised
        return False
    found = (new.reshape(size, -1) == flat[0]).all(1).nonzero().view(-1).tolist()
    return any(0 < by < size - 1 and torch.equal(new[by:], old[: size - by]) for by in found[:4])


def _is_filled(old: torch.Tensor, new: torch.Tensor, pointer: int, then: int) -> bool:
    """Just the entries from the pointer's old value up to its new one were written."""
    size = len(old)
    wrote = (old != new).reshape(size, -1).any(1).nonzero().view(-1).tolist()
    count = (then - pointer) % size
    return 0 < len(wrote) < size and len(wrote) == count and set(wrote) == {(pointer + n) % size for n in range(count)}

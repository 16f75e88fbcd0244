"""Keeps the tensors of an earlier restore, so that the next one need not read them again."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import torch


class OfferPool:
    """Holds *offers*: live tensors that may still contain a saved tensor, by that tensor's index.

    An item's *current* tensors still belong to it, so they can only be copied. *Released* tensors
    were taken from their owners, as optimizer state and gradients are. After :meth:`allow_reuse`,
    they can also replace a new allocation.

    Taking an offer drops the pool's reference, so that its memory can be freed. The pool never
    inspects a tensor, so the caller must verify the checksum of each offer that it takes.

    A resume restores the same saved state more than once if the script has nested loops. Each
    restore uses a pool on one thread, in this order::

        pool.offer_released({0: momentum})  # All released tensors precede `allow_reuse`.
        pool.allow_reuse({0})
        if pool.reusable(0) is not None:
            momentum = pool.take_released(0)  # The caller now owns this tensor.
        with pool.item_scope():  # Once for each item, at any point. Scopes must not be nested.
            pool.offer_current({1: average})
            source = pool.take(1)  # The caller may only copy from this tensor.
        pool.clear()
    """

    def __init__(self) -> None:
        self._current: dict[int, torch.Tensor] = {}
        self._released: dict[int, torch.Tensor] = {}
        self._reusable_indices: set[int] = set()

    @contextmanager
    def item_scope(self) -> Iterator[None]:
        """Limit the offers of :meth:`offer_current` to the loading of one item."""
        try:
            yield
        finally:
            self._current.clear()

    def offer_current(self, tensors: Mapping[int, torch.Tensor]) -> None:
        """Offer an item's tensors until the end of the enclosing :meth:`item_scope`."""
        self._current.update(tensors)

    def offer_released(self, tensors: Mapping[int, torch.Tensor]) -> None:
        """Offer optimizer state or gradients that are being taken from their owners."""
        self._released.update(tensors)

    def released(self) -> dict[int, torch.Tensor]:
        """Return the released tensors that have not been taken."""
        return dict(self._released)

    def allow_reuse(self, indices: set[int]) -> None:
        """Declare which released tensors share no memory, and can thus get a new owner.

        The declaration holds until the next call or :meth:`clear`.
        """
        self._reusable_indices = indices

    def reusable(self, index: int) -> torch.Tensor | None:
        """Return a released tensor whose reuse is allowed, without taking it."""
        return self._released.get(index) if index in self._reusable_indices else None

    def take_released(self, index: int) -> torch.Tensor | None:
        """Remove and return the released tensor for an index, if any."""
        return self._released.pop(index, None)

    def take(self, index: int) -> torch.Tensor | None:
        """Remove both kinds of offers for an index, and return one, preferably the current one."""
        released = self.take_released(index)
        return self._current.pop(index, released)

    def clear(self) -> None:
        """Drop all offers. This is always safe, because their tensors can be read again."""
        self._current.clear()
        self._released.clear()
        self._reusable_indices = set()

"""Tracks whether the workers agree on the sample order, and on the errors that the data causes."""

from __future__ import annotations

from collections.abc import Callable


class SampleOrderCheck:
    """Makes the workers compare a custom sampler's order once per generation and epoch.

    Args:
        order_of: Returns a step's epoch and the digest of its order, or None if there is none.
    """

    def __init__(self, order_of: Callable[[int], tuple[int, int] | None]) -> None:
        self._order_of = order_of
        # The generation and epoch of the latest successful comparison.
        self._agreed: tuple[int, int] | None = None

    def unverified_digest(self, generation: int, step: int) -> int | None:
        """Return the digest of a step's sample order, if the workers have yet to compare it."""
        order = self._order_of(step)
        if order is None:
            return None
        epoch, digest = order
        return None if self._agreed == (generation, epoch) else digest

    def mark_verified(self, generation: int, step: int) -> None:
        """Record that the workers agree on the order of a step's epoch."""
        self._agreed = None
        order = self._order_of(step)
        if order is not None:
            epoch, _ = order
            self._agreed = (generation, epoch)


class CaughtErrors:
    """Tracks the errors that the script has caught instead of producing a gradient.

    An error that all workers catch is caused by the data, and is accepted from then on. Any other
    error is *suspect*, because it may be specific to this worker, such as running out of memory.

    Attributes:
        latest: The latest suspect error in the current step, if any.
    """

    def __init__(self) -> None:
        self.latest: str | None = None
        self._accepted: set[str] = set()

    def record(self, error: str) -> bool:
        """Record an error, and return whether it is suspect."""
        if error in self._accepted:
            return False
        self.latest = error
        return True

    def end_step(self, *, has_passed_comparison: bool) -> None:
        """Accept the latest error if its step has passed a comparison, and otherwise forget it."""
        if self.latest is not None and has_passed_comparison:
            self._accepted.add(self.latest)
        self.latest = None

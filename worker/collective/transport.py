"""What the engine asks of a transport: the sum of a step's flat gradients, and what the step agreed on.

Links, roll call, mending, feeds and the control piece stay on the ring's TCP links whatever the transport is.
"""

from __future__ import annotations

from typing import Protocol

from .reduction import Reduction
from .step_agreement import Settled


class Transport(Protocol):
    """A way to add up. The engine thread alone calls it."""

    def reduce(self, work: Reduction) -> tuple[Settled, int]:
        """Reduce one step; spares and learners take part without slots.

        Returns:
            What was settled, and the new result chain.
        """

    def close(self) -> None:
        """Give up what is under way and free everything; idempotent."""


class Tcp:
    """The ring's own links: pieces folded in slot order on their way round. See docs/ring.md."""

    def reduce(self, work: Reduction) -> tuple[Settled, int]:
        """See `Transport`."""
        return work.run()

    def close(self) -> None:
        """See `Transport`: the links are not ours."""

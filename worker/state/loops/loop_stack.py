"""The ``state.loop()`` calls that are running."""

from __future__ import annotations

from collections.abc import Sequence

from .frames import Moment, OpenLoop


class LoopStack:
    """The open loops. The index of a loop is its *depth*, which is 0 for the outermost one.

    The loops that start in one iteration of an enclosing loop are *siblings*, such as a training
    loop and a validation loop in one epoch. An *ordinal* is the number of earlier siblings.

    Attributes:
        loops: A live, read-only view of the open loops, outermost first.
    """

    def __init__(self) -> None:
        self._loops: list[OpenLoop] = []
        self.loops: Sequence[OpenLoop] = self._loops

    @property
    def next_ordinal(self) -> int:
        """The ordinal of a loop that would start now."""
        return len(self._loops[-1].inner_loop_ends) if self._loops else 0

    def push(self, loop: OpenLoop) -> None:
        """Open a loop inside the innermost one."""
        if self._loops:
            self._loops[-1].frame.encloses_loops = True
        self.add_sibling(end=None)  # `record_end` replaces the placeholder.
        self._loops.append(loop)

    def add_sibling(self, end: Moment | None) -> None:
        """Count a loop in the current iteration of the innermost one, without opening it."""
        if self._loops:
            self._loops[-1].inner_loop_ends.append(end)

    def record_end(self, depth: int, end: Moment) -> None:
        """Record the moment at which the inner loop at ``depth`` has ended."""
        ordinal = self._loops[depth].frame.ordinal
        self._loops[depth - 1].inner_loop_ends[ordinal] = end

    def pop(self, depth: int) -> None:
        """Remove the loop at ``depth``, and the loops inside it."""
        del self._loops[depth:]

    def drop_abandoned(self, depth: int) -> None:
        """Remove the loops inside the one at ``depth``, without recording their ends.

        A loop is still open after a ``break`` if the script holds its unfinished iterator.
        """
        del self._loops[depth + 1 :]

    def sibling_ends(self) -> list[list[Moment | None]]:
        """Return the ends of each open loop's siblings, by depth and ordinal."""
        return [[], *(outer.inner_loop_ends for outer in self._loops[:-1])]

    def can_reenter_enclosing_loops(self) -> bool:
        """Return whether a resume could reenter the current iterations of the enclosing loops."""
        return all(outer.iteration_start is not None for outer in self._loops[:-1])

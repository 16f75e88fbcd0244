"""The ``state.loop()`` calls that are running."""

from __future__ import annotations

from collections.abc import Sequence

from .frames import Moment, OpenLoop


class LoopStack:
    """The open loops. The index of a loop is its *depth*, which is 0 for the outermost one.

    The loops that start in one iteration of an enclosing loop are *siblings*, such as a training
    loop and a validation loop in one epoch. An *ordinal* is the number of earlier siblings.

    Each loop has one entry in ``inner_loop_ends`` for each inner loop of its current iteration,
    indexed by ordinal. The entry is ``None`` until :meth:`record_end` stores a ``Moment``, which
    has the RNG state and the counters. A resume skips a finished sibling, and restores that moment
    instead. The caller must reset ``inner_loop_ends`` at the start of each iteration.

    Attributes:
        loops: A live, read-only view of the open loops, outermost first.
    """

    def __init__(self) -> None:
        self._loops: list[OpenLoop] = []
        self.loops: Sequence[OpenLoop] = self._loops
        self._has_loop_error = False

    @property
    def has_loop_error(self) -> bool:
        """Whether a loop itself, as opposed to its body, has raised an exception.

        Enclosing loops receive only ``GeneratorExit``, and use this to distinguish that error from
        ``break``. It outlives the failed loop, until any ``ScriptLoop`` starts an iteration.
        """
        return self._has_loop_error

    def record_loop_error(self) -> None:
        """Record that a loop has raised an exception, for example from its loader."""
        self._has_loop_error = True

    def clear_loop_error(self) -> None:
        """Forget the error when a new iteration starts."""
        self._has_loop_error = False

    @property
    def next_ordinal(self) -> int:
        """The ordinal of a loop that would start now."""
        return len(self._loops[-1].inner_loop_ends) if self._loops else 0

    def push(self, loop: OpenLoop) -> None:
        """Open a loop inside the innermost one. Its frame must have :attr:`next_ordinal`."""
        if self._loops:
            self._loops[-1].frame.encloses_loops = True
        self.add_sibling(end=None)  # `record_end` replaces the placeholder.
        self._loops.append(loop)

    def add_sibling(self, end: Moment | None) -> None:
        """Count a loop in the current iteration of the innermost one, without opening it."""
        if self._loops:
            self._loops[-1].inner_loop_ends.append(end)

    def record_end(self, depth: int, end: Moment) -> None:
        """Record the moment at which an inner loop has ended, before :meth:`pop` removes it.

        ``depth`` must be at least 1, because the enclosing loop stores the moment.
        """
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
        """Return the ends of each open loop's siblings, by depth and ordinal.

        The outermost loop has no siblings, so the first list is empty. The lists are not copies.
        """
        return [[], *(outer.inner_loop_ends for outer in self._loops[:-1])]

    def can_reenter_enclosing_loops(self) -> bool:
        """Return whether a resume could reenter the current iterations of the enclosing loops.

        That needs the moment at which each iteration started. To save time, a loop stops recording
        it after many iterations without an inner loop.
        """
        return all(outer.iteration_start is not None for outer in self._loops[:-1])

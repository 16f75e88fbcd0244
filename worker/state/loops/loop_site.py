"""Remembers the RNGs and counters of an inner loop's loader from one epoch to the next.

A *site* is the first, second or a later inner loop in each iteration of an enclosing loop::

    for epoch in state.loop(range(10)):
        for batch in state.loop(first_loader):  # Site 0, with one loop in each epoch.
            ...
        for batch in state.loop(second_loader):  # Site 1, with one loop in each epoch.
            ...

A site outlives its loops, so a snapshot at site 1 also includes the RNG of ``first_loader``.
``pipeline_state.py`` describes variables, readings and histories.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal, TypedDict

from . import pipeline_state
from .pipeline import IntegerVariable
from .pipeline_state import SavedVariable, VariableHistory, VariableReading

# The amounts by which an epoch counter grows in one loop. It can be 2, because a loader that starts
# worker processes calls `iter()` on its sampler twice.
_EPOCH_INCREMENTS = (1, 2)

DatasetLengths = dict[str, int | None]
"""The length of each map-style dataset, by the path of its loader."""

BetweenLoops = Literal["kept", "reset", "changed"]
"""What happens to a variable between the end of one loop and the start of the next one.

* ``kept``: It is unchanged, like a sampler's generator that only this loop uses.
* ``reset``: It returns to its initial value, like a position that the script sets to 0.
* ``changed``: It gets any other value, like a generator that an evaluation also draws from.
"""


class SiteState(TypedDict):
    """What the earlier loops at a :class:`Site` have left behind."""

    # The variables that the latest loop has changed, unless a loop is running.
    at_end: list[SavedVariable]
    # By the first path of each variable.
    between_loops: dict[str, BetweenLoops]
    lengths: DatasetLengths
    # Whether each complete loop has yielded as many items as `len()` announced, or `None` before
    # the first complete loop.
    is_length_exact: bool | None


class Site:
    """The record of one site, which only its methods change.

    Each loop at the site passes through these stages:

    1. A loop that starts at its first item examines :attr:`end_values`. It calls
       :meth:`observe_changes` if the site ``has_run``, and may otherwise :meth:`restore` them. A
       resumed loop omits this stage, because the snapshot has its variables.
    2. :meth:`start_loop` discards those values.
    3. :meth:`record_wrong_length` is called if the iterator's length differs from ``len()``.
    4. :meth:`end_loop` records the values for the next loop.

    Args:
        saved: The state from before a restart, if any.

    Attributes:
        state: The part of the record that a snapshot saves.
        has_run: Whether this process has started a loop here.
    """

    def __init__(self, saved: SiteState | None = None) -> None:
        # Whether no loop has started from its first item here since a restart.
        self._follows_restart = saved is not None
        if saved is None:
            saved = SiteState(at_end=[], between_loops={}, lengths={}, is_length_exact=None)
        self.state = saved
        self.has_run = False
        self._histories: set[VariableHistory] = set()
        # The variables that `restore` has set. The next loop verifies that decision.
        self._restored_paths: set[str] = set()

    @property
    def end_values(self) -> list[SavedVariable]:
        """The variables that the previous loop has changed. It is empty while a loop runs."""
        return self.state["at_end"]

    @property
    def is_length_exact(self) -> bool | None:
        """Whether all complete loops have yielded ``len()`` items, or None before the first."""
        return self.state["is_length_exact"]

    @property
    def must_check_length(self) -> bool:
        """Whether the next epoch is the first new one after a restart, and ``len()`` is exact."""
        return self._follows_restart and bool(self.is_length_exact)

    def has_lengths(self, lengths: DatasetLengths) -> bool:
        """Return whether the datasets of the latest loop had these lengths."""
        return self.state["lengths"] == lengths

    def between_loops(self, variable: SavedVariable) -> BetweenLoops:
        """Return what is expected to happen to a variable before the next loop."""
        return self.state["between_loops"][variable["paths"][0]]

    def kept_variables(self) -> list[SavedVariable]:
        """Return the values with which the next loop is expected to start."""
        return [saved for saved in self.state["at_end"] if self.between_loops(saved) == "kept"]

    def has_used(self, reading: VariableReading) -> bool:
        """Return whether the latest loop at this site had the same variable."""
        return reading.history in self._histories

    def restore(self, current: VariableReading, saved: SavedVariable) -> None:
        """Give a variable the value with which the last loop before the restart ended."""
        pipeline_state.restore(current, saved)
        self._restored_paths.add(saved["paths"][0])

    def observe_changes(
        self, previous: Iterable[tuple[VariableReading, SavedVariable]]
    ) -> list[str]:
        """Record what has happened to the values with which the previous loop ended.

        Returns:
            The paths that :meth:`restore` has set, although the script changes them between loops.
        """
        wrongly_restored = []
        for current, saved in previous:
            path = saved["paths"][0]
            if current.digest == pipeline_state.digest(saved["value"]):
                self.state["between_loops"][path] = "kept"
                continue
            self.state["between_loops"][path] = "reset" if current.is_initial else "changed"
            if path in self._restored_paths:
                wrongly_restored.append(path)
        self._restored_paths.clear()
        return wrongly_restored

    def start_loop(
        self, readings: Iterable[VariableReading], lengths: DatasetLengths, *, is_resumed: bool
    ) -> None:
        """Record that a loop starts or resumes with these variables and datasets."""
        if not is_resumed:
            self._follows_restart = False
        self.has_run = True
        self._histories = {reading.history for reading in readings}
        self.state["at_end"] = []
        self.state["lengths"] = lengths

    def record_wrong_length(self) -> None:
        """Record permanently that a complete loop has not yielded ``len()`` items."""
        self.state["is_length_exact"] = False

    def end_loop(
        self,
        readings: Iterable[tuple[VariableReading, VariableReading]],
        count: int,
        total: int | None,
    ) -> None:
        """Record that a loop has ended after ``count`` of its ``total`` items.

        ``readings`` has each variable at the start and at the end of the loop. The history of a
        variable is marked if a later loop would continue from its new value.
        """
        if count == total and self.is_length_exact is None:
            self.state["is_length_exact"] = True
        for before, after in readings:
            self._record_change(before, after, count)

    def _record_change(self, before: VariableReading, after: VariableReading, count: int) -> None:
        """Record how a loop over ``count`` items has changed a variable."""
        if after.digest == before.digest:
            return
        self.state["at_end"].append(after.save())

        # These defaults apply until `observe_changes` has seen the start of a further loop.
        path = after.variable.paths[0]
        is_integer = isinstance(after.variable, IntegerVariable)
        if is_integer and not _is_epoch_counter(after.value - before.value, count):
            # This is a position within the epoch, which does not affect a later loop.
            self.state["between_loops"].setdefault(path, "reset")
            return
        self.state["between_loops"].setdefault(path, "kept")
        if count > 0:
            after.history.mark_changed_by_loop()


def _is_epoch_counter(increment: int, count: int) -> bool:
    """Return whether an integer that grew by ``increment`` in ``count`` items counts epochs.

    In a loop over 100 batches, an epoch counter grows by 1 or 2, and a position by at least 100. In
    a loop over 2 batches, an increment of 2 could be either, and is treated as a position.
    """
    return increment in _EPOCH_INCREMENTS and increment < count

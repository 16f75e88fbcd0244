"""Remembers what an inner loop leaves in its pipeline from one epoch to the next.

A *site* is the first, second or a later inner loop in each iteration of an enclosing loop::

    for epoch in state.loop(range(10)):
        for batch in state.loop(first_loader):  # Site 0 runs ten loops.
            ...
        for batch in state.loop(second_loader):  # So does site 1.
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
"""Whether a loop finds the value that the previous one left, the initial value, or any other."""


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

    def between_loops(self, variable: SavedVariable) -> BetweenLoops:
        """Return what is expected to happen to a variable before the next loop."""
        return self.state["between_loops"][variable["paths"][0]]

    def kept_variables(self) -> list[SavedVariable]:
        """Return the values with which the next loop is expected to start."""
        return [saved for saved in self.state["at_end"] if self.between_loops(saved) == "kept"]

    def has_used(self, reading: VariableReading) -> bool:
        """Return whether the latest loop at this site had the same variable."""
        return reading.history in self._histories

    def start_epoch(self) -> bool:
        """Record that a loop starts at its first item, and return whether to check its length.

        Only the first such loop after a restart is checked, and only if ``len()`` has been exact.
        """
        checks_length = self._follows_restart and bool(self.state["is_length_exact"])
        self._follows_restart = False
        return checks_length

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

    def record_start(self, readings: Iterable[VariableReading], lengths: DatasetLengths) -> None:
        """Record that a loop starts or resumes with these variables and datasets."""
        self.has_run = True
        self._histories = {reading.history for reading in readings}
        self.state["at_end"] = []
        self.state["lengths"] = lengths

    def record_length(self, *, is_exact: bool) -> None:
        """Record whether a complete loop has yielded ``len()`` items. A mismatch is permanent."""
        if self.state["is_length_exact"] is not False:
            self.state["is_length_exact"] = is_exact

    def record_end(self, before: VariableReading, after: VariableReading, count: int) -> None:
        """Record how a loop over ``count`` items has changed a variable."""
        if after.digest == before.digest:
            return
        self.state["at_end"].append(after.save())

        # These defaults apply until `observe_changes` has seen the start of a further loop.
        path = after.variable.paths[0]
        is_integer = isinstance(after.variable, IntegerVariable)
        if is_integer and not _is_epoch_counter(after.value - before.value, count):
            self.state["between_loops"].setdefault(path, "reset")
            return
        self.state["between_loops"].setdefault(path, "kept")
        if count > 0:
            after.history.changes_in_loop = True


def _is_epoch_counter(increment: int, count: int) -> bool:
    """Return whether an integer that grew by ``increment`` in ``count`` items counts epochs.

    In a loop over 100 batches, an epoch counter grows by 1 or 2, and a position by at least 100. In
    a loop over 2 batches, an increment of 2 could be either, and is treated as a position.
    """
    return increment in _EPOCH_INCREMENTS and increment < count

"""Remembers the RNGs and counters of an inner loop's loader from one epoch to the next.

A *site* is the first, second or a later inner loop in each iteration of an enclosing loop::

    for epoch in state.loop(range(10)):
        for batch in state.loop(first_loader):  # Site 0, with one loop in each epoch.
            ...
        for batch in state.loop(second_loader):  # Site 1, with one loop in each epoch.
            ...

A site outlives its loops, so a snapshot at site 1 also includes the RNG of ``first_loader``.

A *variable* is an RNG, a counter or an index list in a loader. A *reading* is its value at one
moment, and its *history* identifies it across loops. After a restart, it is identified by its
*paths*, which are the chains of attributes that lead to it, such as ``.sampler.generator``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Sequence
from typing import Literal, TypedDict

from . import pipeline_state
from .pipeline import IntegerVariable, Pipeline
from .pipeline_state import Histories, SavedVariable, VariableHistory, VariableReading

# The amounts by which an epoch counter grows in one loop. It can be 2, because a loader that starts
# worker processes calls `iter()` on its sampler twice.
_EPOCH_INCREMENTS = (1, 2)

DatasetLengths = dict[str, int | None]
"""The length of each map-style dataset, by the path of its loader."""

BetweenLoops = Literal["kept", "reset", "changed", "unknown"]
"""What happens to a variable between the end of one loop and the start of the next one.

* ``kept``: It is unchanged, like a sampler's generator that only this loop uses.
* ``reset``: It returns to its initial value, like a position that the script sets to 0.
* ``changed``: It gets any other value, like a generator that an evaluation also draws from.
* ``unknown``: The only loop so far was too short to distinguish an epoch counter from a position.

The end of the first loop gives only a prediction: ``kept`` for an RNG or an index list, and the
result of :func:`_classify_integer` for an integer. The start of each further loop in the same
process replaces it with the observed behavior.
"""


class SiteState(TypedDict):
    """What the earlier loops at a :class:`Site` have left behind."""

    # The final values of the variables that the latest loop has changed. Empty while a loop runs.
    at_end: list[SavedVariable]
    # By the first path of each variable. Every variable in `at_end` has an entry.
    between_loops: dict[str, BetweenLoops]
    # The lengths with which the latest loop has started.
    lengths: DatasetLengths
    # Whether each complete loop has yielded as many items as `len()` announced, or `None` before
    # the first complete loop.
    is_length_exact: bool | None


@dataclasses.dataclass(frozen=True, slots=True)
class Carryover:
    """The problems with carrying values from one loop to the next. The defaults mean none.

    A site's first loop in a process either has no predecessor, or may have lost and ambiguous
    values. Only its second loop can find wrongly restored values.

    Attributes:
        has_predecessor: Whether the loop follows a known loop at this site. It is false in the
            first epoch of a training, and after a restart if no saved variable matches the loader
            or the length of a dataset differs.
        has_lost_values: Whether a saved value was not restored, because other code changes it.
            For example, an evaluation iterates over the training loader after each epoch.
        ambiguous: The paths that were not restored, although they may count epochs.
        wrongly_restored: The paths that were restored for the previous loop, although the script
            has turned out to change them between loops. For example, the script creates a loader
            with the same seed in each epoch, and restarted before a second epoch could show that.
    """

    has_predecessor: bool = True
    has_lost_values: bool = False
    ambiguous: Sequence[str] = ()
    wrongly_restored: Sequence[str] = ()


@dataclasses.dataclass(frozen=True, slots=True)
class LoopStart:
    """What a site has found at the start of a loop.

    Attributes:
        is_first: Whether this is the first loop that this process runs at the site.
        readings: The variables with which the loop starts.
        new_readings: Those of them that the site's previous loop in this process did not have.
            With ``state.loop(loaders[epoch % 2])``, all readings are new in each epoch.
        must_check_length: Whether fewer than ``len()`` items would indicate a faulty resume. This
            holds for the first new epoch after a restart, if ``len()`` has been exact so far.
        carryover: What has become of the values with which the previous loop ended.
    """

    is_first: bool
    readings: list[VariableReading]
    new_readings: list[VariableReading]
    must_check_length: bool = False
    carryover: Carryover = dataclasses.field(default_factory=Carryover)


# The current reading of each variable, and the value with which the previous loop ended.
_Matches = list[tuple[VariableReading, SavedVariable]]


class Site:
    """Carries the variables of one site from each loop to the next, also across a restart.

    Each loop calls :meth:`start_loop` or :meth:`resume_loop`, and then :meth:`end_loop` at most
    once. Without that call, the next loop has no values to restore or compare. Only
    :meth:`start_loop` modifies the script's objects. A site prints nothing, and returns its
    findings as a :class:`LoopStart`.

    The first loop after a restart gets the value with which its predecessor ended if all of these
    conditions hold:

    * The datasets have their saved lengths.
    * The restarted script has not set the variable itself.
    * The variable is ``kept`` between loops (see :data:`BetweenLoops`).

    For example, the script in the module docstring resumes at site 1 of epoch 3:

    1. Site 0 is created from its saved state, but its loop of epoch 3 had finished and is skipped.
    2. In epoch 4, ``first_loader`` still has its initial RNG state, and would repeat the order of
       epoch 0. :meth:`start_loop` restores the state with which the loop of epoch 3 had ended.
    3. In epoch 5, :meth:`start_loop` checks that the script has not changed the RNG between the two
       loops. If it has, the restore may have been wrong, and ``wrongly_restored`` reports that.

    Args:
        histories: Reads the variables for all sites.
        saved: The result of :meth:`state_dict` from before a restart, if any.
    """

    def __init__(self, histories: Histories, saved: SiteState | None = None) -> None:
        self._histories = histories
        if saved is None:
            self._state = SiteState(at_end=[], between_loops={}, lengths={}, is_length_exact=None)
        else:
            self._state = _copy(saved)
        # Whether this process has started or resumed a loop at the site.
        self._has_run = False
        # The first `start_loop` after a restart requests this check, even after a `resume_loop`.
        self._is_length_check_due = saved is not None
        self._used_by_latest_loop: set[VariableHistory] = set()
        # The variables that `_restore` has set. The next loop verifies that decision.
        self._restored_paths: set[str] = set()

    def state_dict(self) -> SiteState:
        """Return the state for a snapshot. Later loops do not change the result."""
        return _copy(self._state)

    @property
    def is_length_exact(self) -> bool | None:
        """Whether all complete loops have yielded ``len()`` items, or None before the first."""
        return self._state["is_length_exact"]

    def kept_variables(self) -> list[SavedVariable]:
        """Return the values with which the next loop is expected to start."""
        return [saved for saved in self._state["at_end"] if self._between_loops(saved) == "kept"]

    def start_loop(self, pipeline: Pipeline, lengths: DatasetLengths) -> LoopStart:
        """Start a loop at its first item.

        The first loop of this process restores the eligible values. Any later loop records what
        the script has done to the values since the previous loop.
        """
        previous = self._histories.match(pipeline, self._state["at_end"])
        if self._has_run:
            carryover = Carryover(wrongly_restored=self._observe_changes(previous))
        else:
            carryover = self._restore(previous, lengths)

        readings, new_readings = self._enter_loop(pipeline, lengths)
        start = LoopStart(
            is_first=not self._has_run,
            readings=readings,
            new_readings=new_readings,
            must_check_length=self._is_length_check_due and bool(self.is_length_exact),
            carryover=carryover,
        )
        self._has_run = True
        self._is_length_check_due = False
        return start

    def resume_loop(self, pipeline: Pipeline, lengths: DatasetLengths) -> LoopStart:
        """Continue an interrupted loop, whose variables the caller has restored."""
        readings, new_readings = self._enter_loop(pipeline, lengths)
        start = LoopStart(is_first=not self._has_run, readings=readings, new_readings=new_readings)
        self._has_run = True
        return start

    def record_wrong_length(self) -> None:
        """Record permanently that a complete loop has not yielded ``len()`` items."""
        self._state["is_length_exact"] = False

    def end_loop(self, readings: Iterable[VariableReading], count: int, total: int | None) -> None:
        """Record that a loop has ended after ``count`` of its ``total`` items.

        ``readings`` are the variables with which the loop has started. The variables that differ
        from them now are saved for the next loop.
        """
        if count == total and self.is_length_exact is None:
            self._state["is_length_exact"] = True
        at_start = {reading.variable: reading for reading in readings}
        for after in self._histories.observe(at_start):
            self._record_change(at_start[after.variable], after, count)

    def _between_loops(self, variable: SavedVariable) -> BetweenLoops:
        return self._state["between_loops"][variable["paths"][0]]

    def _enter_loop(
        self, pipeline: Pipeline, lengths: DatasetLengths
    ) -> tuple[list[VariableReading], list[VariableReading]]:
        """Replace the previous loop, and return all readings and those of new variables."""
        readings = self._histories.observe(pipeline.variables)
        new = [reading for reading in readings if reading.history not in self._used_by_latest_loop]
        self._used_by_latest_loop = {reading.history for reading in readings}
        self._state["at_end"] = []
        self._state["lengths"] = lengths
        return readings, new

    def _select(self, matches: _Matches, behavior: BetweenLoops) -> _Matches:
        return [
            (current, saved) for current, saved in matches if self._between_loops(saved) == behavior
        ]

    def _restore(self, previous: _Matches, lengths: DatasetLengths) -> Carryover:
        """Restore the values that meet the three conditions in the class docstring."""
        is_same_loader = bool(previous) and self._state["lengths"] == lengths
        if not is_same_loader:
            return Carryover(has_predecessor=False)

        # A value that the restarted script has set itself is neither restored nor reported.
        untouched = [(current, saved) for current, saved in previous if current.is_untouched(saved)]
        for current, saved in self._select(untouched, "kept"):
            pipeline_state.restore(current, saved)
            self._restored_paths.add(saved["paths"][0])
        return Carryover(
            has_lost_values=bool(self._select(untouched, "changed")),
            ambiguous=[saved["paths"][0] for _, saved in self._select(untouched, "unknown")],
        )

    def _observe_changes(self, previous: _Matches) -> list[str]:
        """Record what has happened between two loops, and return the wrongly restored paths."""
        wrongly_restored = []
        for current, saved in previous:
            path = saved["paths"][0]
            if current.digest == pipeline_state.digest(saved["value"]):
                self._state["between_loops"][path] = "kept"
                continue
            self._state["between_loops"][path] = "reset" if current.is_initial else "changed"
            if path in self._restored_paths:
                wrongly_restored.append(path)
        self._restored_paths.clear()
        return wrongly_restored

    def _record_change(self, before: VariableReading, after: VariableReading, count: int) -> None:
        """Record how a loop over ``count`` items has changed a variable."""
        if after.digest == before.digest:
            return
        self._state["at_end"].append(after.save())

        expected: BetweenLoops = "kept"
        if isinstance(after.variable, IntegerVariable):
            expected = _classify_integer(after.value - before.value, count)
        # This prediction applies until `_observe_changes` has seen the start of a further loop.
        self._state["between_loops"].setdefault(after.variable.paths[0], expected)
        if expected == "kept" and count > 0:
            # Only a kept value makes later loops depend on this loop. A position starts over.
            after.history.mark_changed_by_loop()


def _copy(state: SiteState) -> SiteState:
    """Copy the containers of a state. A site never modifies the saved values in them."""
    return SiteState(
        at_end=list(state["at_end"]),
        between_loops=dict(state["between_loops"]),
        lengths=dict(state["lengths"]),
        is_length_exact=state["is_length_exact"],
    )


def _classify_integer(increment: int, count: int) -> BetweenLoops:
    """Return what to expect of an integer that grew by ``increment`` in ``count`` items.

    In a loop over 100 batches, an epoch counter grows by 1 or 2, and a position by at least 100. In
    a loop over 1 or 2 batches, both can grow equally. Such an integer is not restored, because
    restoring a position would skip an epoch.
    """
    if increment not in _EPOCH_INCREMENTS:
        return "reset"
    return "kept" if increment < count else "unknown"

"""Distinguishes the state of a pipeline from its configuration, and restores that state.

A *pipeline* is a loop's iterable with the loaders and samplers inside it. Its *variables* are RNGs,
integers and index lists, and the *owner* of a variable is the object that holds it.

An integer is state if it has changed since a loop first saw its owner. It is restored only if the
restarted script has not chosen a different value, such as a new batch size. For example, with a
sampler that counts its epochs:

1. The first loop observes ``sampler.epoch == 0``, which its history keeps as ``initial``.
2. The fourth loop starts with 3, so a snapshot saves ``value=3, initial=0``.
3. After a restart, the new sampler has 0 again, so the resume sets it to 3. If the script had set
   it to 7, it would remain 7.

A value that an earlier restore or the owner's ``load_state_dict()`` has set is not a choice of the
script. An RNG or a reordered index list is restored even if it differs from its first value, except
on a rank that a resize has added. :func:`may_restore` implements these rules.
"""

from __future__ import annotations

import collections
import dataclasses
import weakref
from collections.abc import Iterable
from typing import Any, TypedDict

from reknit.worker.state.checks.step_digests import of_value
from reknit.worker.state.items.items import has_state_dict

from .pipeline import IndexListVariable, IntegerVariable, Pipeline, RngVariable, Variable

# Bounds the memory of a script that creates an RNG in each epoch. The oldest RNG loses its history.
# If a loop uses it again, its value at that time counts as the initial one.
_MAX_PINNED_GENERATORS = 256


class SavedVariable(TypedDict):
    """The saved value of a :class:`Variable`."""

    # The chains of attributes that lead from the iterable to the variable. There is at least one.
    paths: list[str]
    value: Any
    # The digest of the first value that a loop saw.
    initial: int
    # The integer that the owner's own `load_state_dict()` may have set before the loop resumes, or
    # `None` if that does not apply. For example, a sampler's cursor that was 0 at the start of the
    # loop and 40 at the snapshot has `value=0, loaded=40`.
    loaded: int | None


@dataclasses.dataclass(slots=True, eq=False)
class VariableHistory:
    """What the loops of this process have observed about a variable."""

    # The digest of its first value. `restore` replaces it with the one from before the restart.
    initial_digest: int
    # The list object that was first seen, or `None` for an RNG or an integer. Only a list that is
    # shuffled in place carries state, so the variable is ignored once the sampler replaces it.
    original_list: Any
    # Whether a loop has left a value from which a later loop would continue.
    changes_in_loop: bool = False
    # The digest of the latest value that a resume or a skipped training has restored.
    # A restart skips each training that had finished, and restores only its final state.
    restored_digest: int | None = None

    def mark_changed_by_loop(self) -> None:
        """Record that a loop has advanced the variable, so that later loops depend on this loop."""
        self.changes_in_loop = True


@dataclasses.dataclass(frozen=True, slots=True)
class VariableReading:
    """The value of a variable at one moment."""

    variable: Variable
    history: VariableHistory
    value: Any
    digest: int

    @property
    def is_initial(self) -> bool:
        """Whether this is the first value that a loop saw."""
        return self.digest == self.history.initial_digest

    def is_untouched(self, saved: SavedVariable) -> bool:
        """Return whether the restarted script has not changed the value.

        It is then the first value, or the one that a skipped training has restored.
        """
        return self.digest in (saved["initial"], self.history.restored_digest)

    def was_loaded_by_owner(self, saved: SavedVariable) -> bool:
        """Return whether this is the integer that the owner's ``load_state_dict()`` would set."""
        return isinstance(self.variable, IntegerVariable) and self.value == saved["loaded"]

    def save(self, loaded: int | None = None) -> SavedVariable:
        """Return the reading in a form that ``State`` can serialize."""
        return SavedVariable(
            paths=self.variable.paths,
            value=self.value,
            initial=self.history.initial_digest,
            loaded=loaded,
        )


class Histories:
    """Keeps the history of each variable for as long as its owner exists.

    The histories belong to the owner and not to the loop's iterable, because a script may create a
    new ``DataLoader`` around the same sampler in each epoch. All loops of a process share one
    instance, which only the training thread calls. A finalizer may remove an owner's entry at any
    time, so no method may iterate over ``_by_owner``.
    """

    def __init__(self) -> None:
        self._by_owner: dict[int, dict[str, VariableHistory]] = {}
        # Generators that do not support weak references. Keeping them prevents a reuse of their
        # IDs.
        self._pinned: collections.deque[object] = collections.deque()
        self._unclaimed: list[SavedVariable] = []

    def add_unclaimed(self, saved: Iterable[SavedVariable]) -> None:
        """Remember the saved variables of an inner loop that was not running at the snapshot.

        They are *unclaimed* until a loop of this process starts with matching variables. If that
        loop is elsewhere in the script, they are not restored, and ``DataOrder`` warns about it.
        """
        self._unclaimed.extend(saved)

    def match_unclaimed(self, pipeline: Pipeline) -> list[tuple[VariableReading, SavedVariable]]:
        """Return the result of :meth:`match` for the unclaimed variables.

        A starting loop must call this before :meth:`claim`, which removes its matches.
        """
        return self.match(pipeline, self._unclaimed)

    def claim(self, readings: Iterable[VariableReading]) -> None:
        """Remove the unclaimed values that match one of these variables in path and first value."""
        used: set[tuple[str, int]] = set()
        for reading in readings:
            used.update((path, reading.history.initial_digest) for path in reading.variable.paths)

        def is_used(saved: SavedVariable) -> bool:
            return any((path, saved["initial"]) in used for path in saved["paths"])

        self._unclaimed = [saved for saved in self._unclaimed if not is_used(saved)]

    def observe(self, variables: Iterable[Variable]) -> list[VariableReading]:
        """Read the variables, and record the initial value of each new one.

        The result omits a variable whose type has changed, and an index list that was replaced.
        """
        readings = []
        for variable in variables:
            histories = self._of_owner(variable)
            history = histories.get(variable.name)
            indices = variable.indices if isinstance(variable, IndexListVariable) else None
            if history is not None and history.original_list is not indices:
                continue  # The sampler has replaced its list.
            value = variable.read()
            if value is None:
                continue

            current = digest(value)
            history = histories.setdefault(variable.name, VariableHistory(current, indices))
            readings.append(VariableReading(variable, history, value, current))
        return readings

    def match(
        self, pipeline: Pipeline, saved: Iterable[SavedVariable]
    ) -> list[tuple[VariableReading, SavedVariable]]:
        """Pair each saved value with the current value of its variable, if that still exists.

        Like :meth:`observe`, this records the initial value of each new variable.
        """
        pairs = []
        for entry in saved:
            variable = pipeline.find(entry["paths"])
            if variable is not None:
                pairs += [(reading, entry) for reading in self.observe([variable])]
        return pairs

    def _of_owner(self, variable: Variable) -> dict[str, VariableHistory]:
        """Return the histories of a variable's owner by name, and start to track a new owner.

        An owner that cannot be tracked gets a temporary dictionary, so its values always look
        initial.
        """
        key = id(variable.owner)  # An owner may be unhashable.
        if key not in self._by_owner and not self._track_lifetime(variable):
            return {}
        return self._by_owner.setdefault(key, {})

    def _track_lifetime(self, variable: Variable) -> bool:
        """Ensure that no later object inherits the owner's histories by reusing its ID.

        Returns:
            Whether that is possible.
        """
        try:
            weakref.finalize(variable.owner, self._by_owner.pop, id(variable.owner), None)
        except TypeError:  # The owner does not support weak references.
            if not isinstance(variable, RngVariable):
                # A strong reference could keep the worker processes of a deleted loader alive.
                return False
            self._pinned.append(variable.owner)
            if len(self._pinned) > _MAX_PINNED_GENERATORS:
                del self._by_owner[id(self._pinned.popleft())]
        return True


def digest(value: Any) -> int:
    """Return a digest of the value of a variable. An integer is its own digest."""
    return value if type(value) is int else of_value(value)


def save(readings: Iterable[VariableReading]) -> list[SavedVariable]:
    """Return the readings that a resume of their loop needs.

    Call this at the snapshot, with the readings from the start of the loop. It also reads the
    present value of each integer whose owner has a ``state_dict()``.
    """
    saved = []
    for reading in readings:
        at_snapshot = _integer_in_owner_state(reading.variable)
        has_advanced = at_snapshot is not None and at_snapshot != reading.value
        # Even an unchanged RNG is saved, because it may have been seeded from the clock.
        if not reading.is_initial or has_advanced or isinstance(reading.variable, RngVariable):
            saved.append(reading.save(loaded=at_snapshot))
    return saved


def _integer_in_owner_state(variable: Variable) -> int | None:
    """Return the present value of an integer whose owner has a ``state_dict()``.

    A reading is from the start of the loop, but the owner saves the value that it has now. A resume
    must recognize that value, so that it does not mistake it for a choice of the script.
    """
    if isinstance(variable, IntegerVariable) and has_state_dict(variable.owner):
        return variable.read()
    return None


def may_restore(current: VariableReading, saved: SavedVariable, *, rank_is_new: bool) -> bool:
    """Return whether a resumed loop replaces the current value of a variable with the saved one."""
    if current.is_untouched(saved) or current.was_loaded_by_owner(saved):
        return True
    # A rank that a resize has added reads the values that another rank has saved. It keeps its
    # current value, because the script may have seeded each rank differently.
    if rank_is_new:
        return False
    # An unseeded RNG, or a list that it has shuffled, differs in each process, and is restored
    # anyway. A different integer or set of indices is a choice of the script.
    if isinstance(current.variable, IndexListVariable):
        return current.variable.is_permutation_of(saved["value"])
    return isinstance(current.variable, RngVariable)


def restore(current: VariableReading, saved: SavedVariable) -> None:
    """Restore a variable together with its history, which the next restart needs.

    ``current`` still has the previous value afterwards, so observe the variable again to read it.
    """
    current.variable.write(saved["value"])
    current.history.initial_digest = saved["initial"]
    current.history.restored_digest = digest(saved["value"])

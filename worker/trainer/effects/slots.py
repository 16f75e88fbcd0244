"""Enforces the rule that a micro-batch changes only what has a merge rule.

Each slot starts from the values at the start of the step. Its effect is recorded and undone, so an
audit or a recovery leaves no trace. The effects travel with the step's proposal, and every worker
merges them after the commit.
"""

from __future__ import annotations

import collections
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, NoReturn, TypeVar

from reknit._compat.torch_internals import next_hook_id
from reknit.worker.ring.data.batches import derive_seed, seed_generator
from reknit.worker.state.attributes.descriptions import (
    ABSENT,
    Address,
    Description,
    Place,
    pack,
    unpack,
)
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.variables import ScriptVariables

from .advice import propose_rules, undeclared_error
from .effects import VARIABLES, Effect, Effects, in_place, name_places, refusal
from .merging import (
    Merger,
    Problem,
    Undefined,
    are_equal,
    is_absent,
    is_missing,
    is_opaque,
    like,
    merge_statistic,
    to_numbers,
)
from .rules import BUFFERS, COUNT_OF_BATCHES, NORMALIZATION, Rules

T = TypeVar("T")
_MODEL = "model"
_MIN_IDLE_SECONDS = 1.0


class SlotEffects:
    """Call `begin_step`, `run` each slot, and pass all effects to `apply`.

    A model can have thousands of modules. Unless a rule may apply to their attributes, they are
    therefore compared only after a worker's last slot, and after each slot of a few steps.

    Args:
        patterns: See `Rules`.
        data_roots: The roots that loading may change. The ring seeds their generators itself.

    Attributes:
        latest: The effect of the latest slot, which is empty if that has changed nothing.
    """

    def __init__(
        self,
        attributes: ChangedAttributes,
        patterns: Mapping[str, str],
        data_roots: Collection[str],
        seed: int,
    ) -> None:
        self.latest = b""
        self._attributes = attributes
        self._variables = ScriptVariables(attributes.owners, tuple)
        self._modules = attributes.modules
        self._rules = Rules(patterns, self._modules)
        self._effects = Effects(attributes, self._variables, self._rules)
        self._merges_model = self._rules.may_merge_model
        self._roots = list(self._effects.watches)
        self._data_roots = data_roots
        self._seed = seed
        self._slot_seconds = 0.0
        self._strides: dict[Address, int] = {}  # What each slot adds to a `count`.
        self._merged_variables: set[Place] = set()
        self._is_model_unchecked = self._was_loaded = False

    def state_dict(self) -> dict[str, Any]:
        """Return the variables that the slots have changed. Other items save the attributes."""
        describe = self._attributes.describer.describe
        places = sorted(self._merged_variables)
        return {"variables": [(place, describe(self._effects.value(place))) for place in places]}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the variables. This may happen between two slots, together with other items."""
        for place, description in saved.get("variables", ()):
            if place[0] in self._variables.owners:  # The script may have been edited.
                self._merged_variables.add(place)
                self._effects.write(place, in_place(description))
        self._was_loaded = True

    def begin_step(
        self, step: int, slots: Sequence[int], repeat: Callable[[int], Callable[[], Any]]
    ) -> None:
        """Make the current values those from which each slot starts.

        Args:
            slots: The slots that have samples.
            repeat: Drops the gradients, loads any slot, and returns a function that computes it.
        """
        self._attributes.reserved = ()  # A rollback may have abandoned the previous step.
        self._step = step
        self._slots = slots
        self._load_again = repeat
        self._effects.is_thorough = step.bit_count() <= 1
        self._attributes.poll(thorough=self._effects.is_thorough)
        self._variables.accept(thorough=self._effects.is_thorough)

    def run(self, slot: int, compute: Callable[[], T], *, is_last: bool) -> T:
        """Compute a slot, set `latest` to its effect, and undo that.

        Raises:
            UsageError: If the slot has changed a value without a merge rule.
        """
        self._accept_foreign_changes()
        self._first_hook = next_hook_id()
        had_unchecked_slots = self._is_model_unchecked
        self._is_model_unchecked = not (is_last or self._merges_model or self._effects.is_thorough)
        strides = dict(self._strides)
        result, effect = self._record(slot, compute)
        if problems := self._find_problems(slot, effect):
            self._refuse_or_accept(problems, self._slots if had_unchecked_slots else [slot])
        elif self._strides == strides or slot == self._slots[0]:
            self.latest = pack(list(effect.items())) if effect else b""
            return result

        # The gradients have been replaced, or the slot has started with a wrong count.
        strides = dict(self._strides)
        result, effect = self._record(slot, self._repeat(slot))
        if problems := self._find_own_problems(slot, effect):
            self._refuse(problems)
        if unequal := [
            address for address, n in self._strides.items() if strides.get(address) != n
        ]:
            raise refusal(f"the micro-batches do not increment {name_places(unequal)} equally")
        self.latest = pack(list(effect.items())) if effect else b""
        return result

    def _repeat(self, slot: int) -> Callable[[], Any]:
        compute = self._load_again(slot)
        self._accept_foreign_changes()
        return compute

    def _accept_foreign_changes(self) -> None:
        if self._was_loaded:
            self._was_loaded = False
            self._attributes.poll("slots", thorough=True)
        self._attributes.poll("loading", roots=self._data_roots)
        self._variables.accept()
        # The ring writes the committed values to the buffers before each slot and after the sum.
        self._attributes.watches[BUFFERS].accept_versions()

    def _record(self, slot: int, compute: Callable[[], T]) -> tuple[T, Effect]:
        """Compute a slot from the counts that the earlier ones would leave, and undo its effect."""
        position = self._slots.index(slot)
        for address, stride in self._strides.items():
            if stride and position:
                self._effects.write(
                    address, _shifted(self._effects.read(address), stride * position)
                )
        # All slots would otherwise draw the same numbers.
        for root in set(self._roots).difference(self._data_roots):
            for address, generator in self._effects.watches[root].generators():
                if root == _MODEL and len(address) == 2 and address[0] in self._modules:
                    continue  # The ring itself seeds an attribute of a layer.
                seed_generator(
                    generator, derive_seed(repr((address, self._step, slot)), self._seed)
                )

        self._effects.trace()
        started = time.monotonic()
        result = compute()
        self._slot_seconds = time.monotonic() - started
        self._attributes.reserved = skipped = [_MODEL] if self._is_model_unchecked else []
        effect = self._effects.take([root for root in self._roots if root not in skipped])
        offsets = {address: stride * position for address, stride in self._strides.items()}
        self._strides = dict.fromkeys(self._strides, 0)
        rules = {address: self._rules.find(address) for address in effect}
        earlier = self._effects.read_all(
            address
            for address in effect
            if rules[address] in (None, "count") and not effect[address][0]
        )
        for address, (extends, value) in list(effect.items()):
            before, rule = earlier.get(address), rules[address]
            if rule == "count":
                with suppress(Undefined, RuntimeError):  # The merge reports a wrong kind of value.
                    alone = _shifted(value, -offsets.get(address, 0))
                    start, end = to_numbers([None if is_missing(before) else before, alone])
                    self._strides[address] = int(end - start)
                    effect[address] = False, alone
            elif not (rule or extends or is_opaque(value)) and are_equal(before, value):
                del effect[address]
        return result, effect

    def _find_problems(self, slot: int, effect: Effect) -> list[Problem]:
        # The statistics of a normalization layer always fit, and reading them waits for the device.
        doubtful = {key: each for key, each in effect.items() if not self._rules.is_statistic(key)}
        return self._merge({slot: doubtful}, [slot])[1]

    def _find_own_problems(self, slot: int, effect: Effect) -> list[Problem]:
        """Like `_find_problems`, but first remove from the effect what other threads change."""
        seconds = max(self._slot_seconds, _MIN_IDLE_SECONDS)
        foreign = self._effects.changed_by_threads(effect, seconds)
        self._effects.untraced |= foreign
        for address in foreign:
            del effect[address]
        return self._find_problems(slot, effect)

    def _merge(
        self, effects: Mapping[int, Effect], slots: Sequence[int]
    ) -> tuple[Effect, list[Problem]]:
        """Return the effect of several slots in sequence."""
        by_address = collections.defaultdict[tuple[Address, bool], dict[int, Description]](dict)
        for slot in sorted(effects):
            for address, (extends, value) in effects[slot].items():
                by_address[address, extends][slot] = value

        merger = Merger(self._rules, slots)
        merged: Effect = {}
        # A `log()` in a slot may delete a list of metrics, which the later slots then start again.
        for (address, _), values in list(by_address.items()):
            deletions = [slot for slot, value in values.items() if is_absent(value)]
            if deletions and self._rules.find(address) == "append":
                added = by_address.pop((address, False)) | by_address.pop((address, True), {})
                later = {slot: added[slot] for slot in sorted(added) if slot > max(deletions)}
                merged[address] = False, merger.extension(address, later) if later else ABSENT
        earlier = self._effects.read_all(address for address, extends in by_address if not extends)
        for (address, extends), values in by_address.items():
            before = None if extends else earlier[address]
            rule = self._rules.find(address)
            # One slot may replace a container in which another one changes a member.
            replaced = (address[:end] for end in range(2, len(address) + extends))
            if any((each, False) in by_address for each in replaced):
                raise refusal(
                    f"the micro-batches change {name_places([address])} in different ways"
                )
            if extends:
                merged[address] = True, merger.extension(address, values)
            elif rule == NORMALIZATION:
                counter = (*address[:-1], COUNT_OF_BATCHES)
                counts = by_address.get((counter, False), {})
                batches = earlier[counter] if counts else self._effects.read(counter)
                momentum: Any = self._modules[address[1]].momentum
                merged[address] = False, merge_statistic(before, values, batches, counts, momentum)
            else:
                merged[address] = False, merger.value(address, before, values)
        return merged, merger.problems

    def _try_again(self, slot: int) -> Effect | None:
        """Return the effect of a slot, or None if the script fails because it runs twice."""
        with suppress(Exception):
            return self._record(slot, self._repeat(slot))[1]
        self._effects.take(self._roots)
        return None

    def _refuse_or_accept(self, problems: list[Problem], slots: Sequence[int]) -> None:
        """Refuse the changes if the slots repeat them. Otherwise a signal has caused them."""
        places = {problem.address[:2] for problem in problems}
        foreign = [change for change in self._effects.changes if change.place in places]
        self._is_model_unchecked = False
        known = set(self._effects.untraced)
        is_foreign = all(change.kind != "overwritten" for change in foreign)
        for slot in slots:
            effect = self._try_again(slot) if is_foreign else None
            if effect is None or self._find_own_problems(slot, effect):
                threaded = self._effects.untraced - known
                self._refuse([each for each in problems if each.address not in threaded])
        self._effects.redo(foreign)
        self._effects.untraced.update(problem.address for problem in problems)
        self._attributes.poll()
        self._variables.accept()

    def _refuse(self, problems: list[Problem]) -> NoReturn:
        """Raise the error that names what any slot of this step changes without a rule."""
        self._is_model_unchecked = False
        found = {problem.address: problem for problem in problems}
        creations: Effect = {}  # The containers in which the trials set their values.
        for slot in self._slots:
            effect = self._try_again(slot) or {}
            found = {one.address: one for one in self._find_problems(slot, effect)} | found
            creations = effect | creations

        def trial(slot: int, values: Mapping[Address, Description]) -> dict[Address, Description]:
            repeat = self._repeat(slot)

            def compute() -> dict[Address, Description]:
                for address, (extends, value) in creations.items():
                    is_parent = any(other[: len(address)] == address != other for other in values)
                    if is_parent and not extends:
                        self._effects.write(address, value)
                for address, value in values.items():
                    self._effects.write(address, value)
                repeat()
                return {address: self._effects.read(address) for address in values}

            return self._record(slot, compute)[0]

        adds_hooks = next_hook_id() != self._first_hook
        rules = propose_rules(list(found.values()), self._slots, trial, adds_hooks=adds_hooks)
        self._effects.take(self._roots)  # A trial may have failed.
        raise undeclared_error(rules, self._effects)

    def apply(self, packed: Mapping[int, bytes]) -> None:
        """Give each value what the slots of the step would have made of it in sequence.

        Raises:
            UsageError: If the slots contradict a rule. The optimizer has not stepped yet.
        """
        if self._is_model_unchecked:  # A recovery has taken this worker's last slot.
            self._is_model_unchecked = False
            self._attributes.reserved = ()
            if problems := self._find_problems(self._slots[0], self._effects.take([_MODEL])):
                self._refuse(problems)
        if not packed:
            return
        self._accept_foreign_changes()
        effects = {slot: dict(unpack(data)) for slot, data in packed.items()}
        merged, problems = self._merge(effects, self._slots)
        if different := [problem.address for problem in problems if problem.rule == "same"]:
            raise refusal(
                f"dynamic RoPE rescales {name_places(different)} for the longest sequence so far, "
                "so a micro-batch depends on the lengths of the previous ones"
            )
        if problems:
            self._refuse(problems)
        for address, (extends, value) in merged.items():
            self._effects.write(address, value, extends=extends)
            if address[0] in self._variables.owners:
                self._merged_variables.add(address[:2])
        roots = [root for root in self._roots if root not in (VARIABLES, _MODEL)]
        self._attributes.poll("slots", roots=[*roots, _MODEL] if self._merges_model else roots)


def _shifted(count: Description, amount: int) -> Description:
    count = 0 if is_missing(count) else count
    (number,) = to_numbers([count])
    return like(count, number + amount)

"""Learns how a script updates each attribute in its slots.

An *examination* computes some slots in sequence, as plain ``python`` would, and eliminates the
rules that give another value. It is due in the first steps that change an attribute, at growing
intervals, and whenever the remaining rules disagree. Two further rules compute slots again:

* ``derived``: The value follows from the others, as an average does from a sum and a count. Each
  worker combines all slots but the last, and then computes that one.
* ``replayed``: Each worker computes all slots in sequence.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from reknit.worker.state.attributes.descriptions import Address, Description

from .combination import RULES, Rule, Undefined, Update, combine, distance, fit_decay, is_missing

_MAX_NAMED_PATTERNS = 32  # For each place. Its keys may be the names of samples.
_EARLY_EXAMINATIONS = 3


class Rules:
    """The rules that remain for each *pattern*, which is a group of similar updates.

    All workers have the same rules, because only the main process calls `learn`.

    Attributes:
        strides: By how much each slot increases a counter. A slot starts with the count that the
            earlier slots would leave, so that a condition such as ``calls % 10 == 0`` holds in the
            same slots as under ``python``. It is 0 for a counter that has once behaved otherwise.
    """

    def __init__(self) -> None:
        self.strides: dict[Address, int] = {}
        self._remaining: dict[str, list[Rule]] = {}  # The best one is first.
        self._steps: dict[str, int] = {}  # In which each pattern has occurred.
        self._named: dict[str, int] = {}  # The number of patterns of each place.

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain data."""
        return {
            "strides": list(self.strides.items()),
            "remaining": self._remaining,
            "steps": self._steps,
            "named": self._named,
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Reverse `state_dict`."""
        self.strides = dict(saved["strides"])
        self._remaining = dict(saved["remaining"])
        self._steps = dict(saved["steps"])
        self._named = dict(saved["named"])

    def count_step(self, updates: Iterable[Update], slots: int) -> dict[Address, str]:
        """Count a step's updates, and return the pattern of each."""
        patterns = {update.address: self._pattern(update, slots) for update in updates}
        for pattern in set(patterns.values()):
            self._steps[pattern] += 1
        return patterns

    def _pattern(self, update: Update, slots: int) -> str:
        path, name, *keys = update.address
        place = f"{path}.{name}"
        # A first value is often special, and so is one that some slots leave alone.
        traits = update.extends, is_missing(update.before), len(update.values) == slots
        pattern = repr((place, [key if type(key) is str else ... for key in keys], traits))
        if pattern not in self._steps:
            self._named[place] = self._named.get(place, 0) + 1
            if self._named[place] > _MAX_NAMED_PATTERNS:
                pattern = repr((place, len(keys), traits))
        self._steps.setdefault(pattern, 0)
        return pattern

    def is_due(self, patterns: Iterable[str]) -> bool:
        """Return whether a step with these patterns has a regular examination."""
        counts = {self._steps[pattern] for pattern in patterns}
        return any(count <= _EARLY_EXAMINATIONS or math.log(count, 4) % 1 == 0 for count in counts)

    @property
    def has_replays(self) -> bool:
        """Whether any pattern is replayed."""
        return any(rules[0] == "replayed" for rules in self._remaining.values())

    def rule(self, pattern: str) -> Rule:
        """Return the best remaining rule."""
        return self._remaining.get(pattern, RULES)[0]

    def is_certain(self, update: Update, pattern: str) -> bool:
        """Return whether an update needs no examination of all slots."""
        rules = self._remaining.get(pattern)
        if rules is None or self.has_broken_stride(update):
            return False
        if rules[0] in ("derived", "replayed"):
            return True
        try:
            best, *others = [combine(rule, update) for rule in rules]
        except Undefined:
            return False
        return not update.opaque_kinds and all(distance(best, other) <= 1 for other in others)

    def has_broken_stride(self, update: Update) -> bool:
        """Return whether some slots have started with a wrong count."""
        stride = self.strides.get(update.address, 0)
        return stride not in (0, _stride(update))

    def learn_strides(self, updates: Sequence[Update], truth: Mapping[Address, Any]) -> bool:
        """Find the counters, and return whether the slots should have started with other counts."""
        has_changed = False
        for update in updates:
            stride = _stride(update)
            is_new = stride and update.address not in self.strides and len(update.values) > 1
            if self.has_broken_stride(update):
                self.strides[update.address] = 0
                has_changed = True
            elif is_new and combine("sum", update) == truth[update.address]:
                self.strides[update.address] = stride or 0
                has_changed = True
        return has_changed

    def matching(
        self, update: Update, pattern: str, truth: Description, *, is_noisy: bool
    ) -> list[Rule]:
        """Return the remaining rules that give ``truth``, or the closest one for a noisy value."""
        rules = self._remaining.get(pattern, RULES)
        if update.opaque_kinds or rules[0] in ("derived", "replayed"):
            return []
        distances = _distances(rules, update, truth)
        has_decay = any(type(rule) is float for rule in rules)
        if is_noisy:  # Such as a duration.
            closest = min(distances, key=distances.__getitem__, default=None)
            return [closest] if closest and distances[closest] < math.inf else []
        if min(distances.values(), default=math.inf) > 1 and not has_decay:
            distances = _distances(fit_decay(update, truth), update, truth)
            return [rule for rule in distances if distances[rule] <= 1][:1]
        return sorted(
            (rule for rule in distances if distances[rule] <= 1), key=distances.__getitem__
        )

    def learn(self, pattern: str, rules: list[Rule]) -> None:
        """Replace the remaining rules of a pattern."""
        self._remaining[pattern] = rules


def _distances(rules: Iterable[Rule], update: Update, truth: Description) -> dict[Rule, float]:
    distances = {}
    for rule in rules:
        with contextlib.suppress(Undefined):
            distances[rule] = distance(combine(rule, update), truth)
    return distances


def _stride(update: Update) -> int | None:
    """Return what each slot has added to an integer, if all have added the same."""
    before = 0 if is_missing(update.before) else update.before
    values = list(update.values.values())
    if len(values) != update.last_slot + 1 or any(
        type(each) is not int for each in (before, *values)
    ):
        return None
    return values[0] - before if len(set(values)) == 1 else None

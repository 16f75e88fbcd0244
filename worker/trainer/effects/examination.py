"""Computes some slots of a step in sequence, and compares that with what they have done alone."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable, Mapping, Sequence

import torch

from reknit.worker.process.script_misuse import warn_once
from reknit.worker.state.attributes.descriptions import Address, Description

from .combination import Rule, Update, distance, is_missing
from .effects import NOT_DESCRIBED, Effect, Effects, name_places
from .rules import Rules

Repeat = Callable[[int], torch.Tensor]
"""Computes a slot again without changing ``.grad``, and returns a summary of its gradient."""

_GRADIENT_TOLERANCE = 1e-5
_NOISE_FACTOR = 8  # By how much a difference must exceed that of nondeterministic kernels.
_NOISE_SAMPLES = 3


@dataclasses.dataclass
class Examination:
    """Teaches the rules, and leaves all attributes as they were at the start of the step.

    Attributes:
        feeding: The names of the changed places, if a gradient depends on one of them.
        needs_replay: Whether the rules do not apply to this step, although they may to later ones.
    """

    effects: Effects
    rules: Rules
    patterns: Mapping[Address, str]
    repeat: Repeat
    feeding: str = ""
    needs_replay: bool = False

    def run(self, step_updates: Sequence[Update], slots: Sequence[int]) -> None:
        """Examine the first ``slots`` of the step."""
        last = slots[-1]
        updates = [each.until(last) for each in step_updates if min(each.values) <= last]
        *_, gradient = map(self.repeat, slots)
        truth, effect = self._take_truth(updates)
        gradient_alone, effect_alone = self._compute_alone(last)
        if self._exceeds_noise(gradient, gradient_alone, last):
            self.feeding = name_places(effect)
        elif not step_updates or self.rules.learn_strides(updates, truth):
            self.needs_replay = True
        elif not all(_is_related(address, truth) for address in effect):
            # For example, a slot empties a list when the earlier slots have filled it.
            self._give_up(updates or step_updates)
        else:
            self._learn(updates, truth, effect_alone, last)

    def _take_truth(self, updates: Sequence[Update]) -> tuple[dict[Address, Description], Effect]:
        truth = {
            each.address: self.effects.read(each.address) for each in updates if not each.extends
        }
        effect = self.effects.take()
        for update in updates:
            if update.extends:
                extends, members = effect.get(update.address, (True, update.before))
                truth[update.address] = members if extends else NOT_DESCRIBED
        return truth, effect

    def _compute_alone(self, slot: int) -> tuple[torch.Tensor, Effect]:
        offsets = self.effects.advance_counters(self.rules.strides, slot)
        return self.repeat(slot), self.effects.take(offsets)

    def _exceeds_noise(self, in_sequence: torch.Tensor, alone: torch.Tensor, slot: int) -> bool:
        difference = (in_sequence - alone).norm()
        if not difference > _GRADIENT_TOLERANCE * alone.norm():  # NaN shows nothing.
            return False
        noise = [(self._compute_alone(slot)[0] - alone).norm() for _ in range(_NOISE_SAMPLES)]
        return bool(difference > _NOISE_FACTOR * max(noise))

    def _learn(
        self,
        updates: Sequence[Update],
        truth: Mapping[Address, Description],
        effect_alone: Effect,
        last: int,
    ) -> None:
        unresolved = []
        for update in updates:
            address, pattern = update.address, self.patterns[update.address]
            noise = 0.0
            if last in update.values and address in effect_alone:
                noise = distance(update.values[last], effect_alone[address][1])
            if matching := self.rules.matching(
                update, pattern, truth[address], is_noisy=1 < noise < math.inf
            ):
                self.rules.learn(pattern, matching)
            else:
                unresolved.append(update)
        if not unresolved:
            return
        may_derive = all(self._may_derive(update) for update in unresolved)
        if may_derive:
            for update in unresolved:
                self.rules.learn(self.patterns[update.address], ["derived"])
        if not (may_derive and self._is_derived(updates, truth, last)):
            self._give_up(unresolved)

    def _may_derive(self, update: Update) -> bool:
        if update.extends or self.rules.rule(self.patterns[update.address]) == "replayed":
            return False
        # A cache that only some slots renew must stay consistent with the length beside it.
        is_always_written = len(update.values) == update.last_slot + 1
        is_new_object = is_missing(update.before) and update.opaque_kinds - {"activation"}
        return is_always_written and not is_new_object

    def _is_derived(
        self, updates: Sequence[Update], truth: Mapping[Address, Description], last: int
    ) -> bool:
        rules: dict[Address, Rule] = {
            each.address: self.rules.rule(self.patterns[each.address]) for each in updates
        }
        self.effects.write([update.until(last - 1) for update in updates], rules)
        self.repeat(last)
        found, _ = self._take_truth(updates)
        derived = [address for address, rule in rules.items() if rule == "derived"]
        return all(distance(found[address], truth[address]) <= 1 for address in derived)

    def _give_up(self, updates: Sequence[Update]) -> None:
        for update in updates:
            self.rules.learn(self.patterns[update.address], ["replayed"])
        names = name_places(update.address for update in updates)
        warn_once(
            f"replayed {names}",
            f"what a micro-batch writes to {names} depends on the previous one, so every worker "
            "computes all micro-batches of each step that changes it; to train faster, only "
            "append to a list or add to a sum in a micro-batch, and derive the rest in log()",
        )


def _is_related(address: Address, known: Mapping[Address, object]) -> bool:
    """Return whether an address is a known one, or is inside or around one."""
    return address in known or any(
        address[: len(other)] == other[: len(address)] for other in known
    )

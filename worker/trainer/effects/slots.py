"""Counts what each slot changes in the script's objects exactly once, and in the slots' order.

Each slot starts from the values at the start of the step. Its effect is recorded and undone, so an
audit or a recovery leaves no trace. The effects travel with the step's proposal, and every worker
combines them after the commit.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch

from reknit.worker.ring.data.batches import derive_seed, seed_generator
from reknit.worker.state.attributes.descriptions import Address, pack, unpack
from reknit.worker.state.attributes.item import ChangedAttributes

from .combination import Update
from .effects import BUFFERS, Effects, check_dynamic_rope, refusal
from .examination import Examination, Repeat
from .rules import Rules

_EXAMINED_SLOTS = 8  # Of a regular examination.

FollowMain = Callable[[Callable[[], dict[str, Any]]], dict[str, Any]]


class SlotEffects:
    """Call `begin_step`, wrap each slot in `recording`, and pass all effects to `apply`.

    Args:
        seeded: The roots whose random generators the ring does not seed for each slot itself.

    Attributes:
        latest: The effect of the latest slot, which is empty if that has changed nothing.
    """

    def __init__(self, attributes: ChangedAttributes, seeded: Collection[str], seed: int) -> None:
        self.rules = Rules()
        self.latest = b""
        self._attributes = attributes
        self._effects = Effects(attributes)
        self._seeded = seeded
        self._seed = seed
        self._step = 0
        self._was_loaded = False

    def state_dict(self) -> dict[str, Any]:
        """Return the rules."""
        return self.rules.state_dict()

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the rules. This may happen between two slots, together with other items."""
        self.rules.load_state_dict(saved)
        self._was_loaded = True

    def begin_step(self, step: int) -> None:
        """Make the current values those from which each slot starts."""
        self._step = step
        self._effects.is_thorough = step.bit_count() <= 1
        self._attributes.poll(thorough=self._effects.is_thorough)

    @contextmanager
    def recording(self, slot: int, *, is_main: bool) -> Iterator[None]:
        """Set `latest` to the effect of the slot that runs in this context, and undo that."""
        self._accept_foreign_changes()
        offsets = self._effects.advance_counters(self.rules.strides, slot)
        self._seed_generators(slot)
        yield
        effect = self._effects.take(offsets)
        is_needed = effect or (is_main and self.rules.has_replays)
        self.latest = pack((is_main, list(effect.items()))) if is_needed else b""

    def _accept_foreign_changes(self) -> None:
        if self._was_loaded:
            self._was_loaded = False
            self._attributes.poll("slots", thorough=True)
        # The ring writes the committed values to the buffers before each slot and after the sum.
        self._attributes.watches[BUFFERS].accept_versions()

    def _seed_generators(self, slot: int) -> None:
        # All slots would otherwise draw the same numbers.
        for root in self._seeded:
            for address, generator in self._attributes.watches[root].generators():
                key = repr((address, self._step, slot))
                seed_generator(generator, derive_seed(key, self._seed))

    def apply(
        self,
        packed: Mapping[int, bytes],
        slots: Sequence[int],
        compute: Repeat,
        follow_main: FollowMain,
    ) -> bool:
        """Give each attribute its value after the step's ``slots``.

        Returns:
            Whether this worker has computed all slots again for that.

        Raises:
            UsageError: If a slot's gradient depends on what an earlier slot has changed.
        """
        self._accept_foreign_changes()

        def repeat(slot: int) -> torch.Tensor:
            self._seed_generators(slot)
            return compute(slot)

        def replay() -> bool:
            for slot in slots:
                repeat(slot)
            self._attributes.poll()
            return True

        recorded = {slot: unpack(data) for slot, data in packed.items()}
        check_dynamic_rope([dict(recorded[slot][1]) if slot in recorded else {} for slot in slots])
        # A replayed update may occur only on the main process, which has no slot in a short step.
        if self.rules.has_replays and not any(is_main for is_main, _ in recorded.values()):
            return replay()
        effects = {slot: dict(changes) for slot, (_, changes) in recorded.items() if changes}
        if not effects:
            return False

        updates = self._effects.collect(effects, slots[-1])
        patterns = self.rules.count_step(updates, len(slots))
        needs_replay = not updates
        if self.rules.is_due(patterns.values()) or not self._is_certain(updates, patterns):
            verdict = follow_main(lambda: self._examine(updates, patterns, slots, repeat))
            if verdict["feeding"]:
                raise refusal(
                    f"the gradient of a micro-batch depends on {verdict['feeding']}, which the "
                    "previous micro-batch has changed"
                )
            self.rules.load_state_dict(unpack(verdict["rules"]))
            needs_replay = verdict["needs_replay"]

        rules = {address: self.rules.rule(pattern) for address, pattern in patterns.items()}
        if needs_replay or "replayed" in rules.values():
            return replay()
        if "derived" in rules.values():
            self._effects.write([update.until(slots[-1] - 1) for update in updates], rules)
            repeat(slots[-1])
        else:
            self._effects.write(updates, rules)
        self._attributes.poll("slots")
        return False

    def _is_certain(self, updates: Sequence[Update], patterns: Mapping[Address, str]) -> bool:
        certain = (self.rules.is_certain(update, patterns[update.address]) for update in updates)
        return bool(updates) and all(certain)

    def _examine(
        self,
        updates: Sequence[Update],
        patterns: Mapping[Address, str],
        slots: Sequence[int],
        repeat: Repeat,
    ) -> dict[str, Any]:
        examination = Examination(self._effects, self.rules, patterns, repeat)
        examination.run(updates, slots[:_EXAMINED_SLOTS])
        is_decided = examination.feeding or examination.needs_replay
        if len(slots) > _EXAMINED_SLOTS and not (is_decided or self._is_certain(updates, patterns)):
            examination.run(updates, slots)
        return {
            "feeding": examination.feeding,
            "needs_replay": examination.needs_replay,
            "rules": pack(self.rules.state_dict()),
        }

"""Records and undoes what a slot changes in the script's objects, and writes combined values."""

from __future__ import annotations

import collections
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_names
from reknit.worker.process.current_session import restart_mode_hint
from reknit.worker.state.attributes.descriptions import (
    Address,
    Description,
    TooLarge,
    is_generator,
    pack,
    put,
)
from reknit.worker.state.attributes.item import ChangedAttributes
from reknit.worker.state.attributes.watch import Change

from .combination import Rule, Update, combine

BUFFERS = "buffers"  # The root that has the dictionary of buffers of each module.

Effect = dict[Address, tuple[bool, Description]]
"""Whether each changed address was extended, and its value or its new members."""

NOT_DESCRIBED = ("opaque", "data")
_MAX_VALUE_BYTES = 2**20


class Effects:
    """Reads and writes values by addresses that are equal on all workers.

    Attributes:
        is_thorough: See `Watch`.
    """

    def __init__(self, attributes: ChangedAttributes) -> None:
        self.is_thorough = True
        self._attributes = attributes
        self._describer = attributes.describer

    def advance_counters(self, strides: Mapping[Address, int], slot: int) -> dict[Address, int]:
        """Give the counters their values before a slot, and return what `take` must subtract."""
        offsets = {}
        for address, stride in strides.items():
            if stride and slot and type(count := self._value(address)) is int:
                offsets[address] = slot * stride
                self._put(address, count + slot * stride)
        return offsets

    def take(self, offsets: Mapping[Address, int] = {}) -> Effect:
        """Return and undo the changes since the start of the step."""
        changes = self._attributes.changes(thorough=self.is_thorough)
        effect = self._describe_changes(changes)
        for address in offsets.keys() & effect:
            if type(count := effect[address][1]) is int:
                effect[address] = False, count - offsets[address]
        if irreversible := self._attributes.undo(changes):
            raise refusal(
                f"a micro-batch changes {name_places(irreversible)} in place, which is too large "
                "to restore for each micro-batch"
            )
        return effect

    def _describe_changes(self, changes: Sequence[Change]) -> Effect:
        # A slot may also have changed a value that it has then replaced.
        assigned = {change.address for change in changes if change.kind == "assigned"}
        whole = {change.address for change in changes if change.kind != "extended"}
        effect = {}
        for address, kind, new, old in changes:
            is_covered = any(address[:end] in whole for end in range(2, len(address)))
            if is_covered or is_generator(new) or (kind != "assigned" and address in assigned):
                continue
            value = new
            if kind == "extended" and (
                limit := getattr(self._attributes.value(address), "maxlen", 0)
            ):
                value = collections.deque(new, limit)
            description = self._describe(value, address)
            is_assigned_buffer = address[0] == BUFFERS and kind == "assigned"
            if is_assigned_buffer and getattr(old, "shape", None) != getattr(new, "shape", None):
                description = NOT_DESCRIBED  # Only its module knows whether it is persistent.
            effect[self._describer.describe_address(address)] = kind == "extended", description
        return effect

    def collect(self, effects: Mapping[int, Effect], last_slot: int) -> list[Update]:
        """Group the slots' effects by address. Return nothing if some exclude each other."""
        updates: dict[Address, Update] = {}
        for slot in sorted(effects):
            for address, (extends, value) in effects[slot].items():
                if address not in updates:
                    before = self._describe([], address) if extends else self.read(address)
                    updates[address] = Update(address, extends, before, {}, last_slot)
                if updates[address].extends != extends:
                    return []
                updates[address].values[slot] = value
        parents = {address[:end] for address in updates for end in range(2, len(address))}
        if any(not updates[address].extends for address in parents & updates.keys()):
            return []
        return list(updates.values())

    def read(self, address: Address) -> Description:
        """Describe the live value at an address."""
        return self._describe(self._value(address), address)

    def write(self, updates: Iterable[Update], rules: Mapping[Address, Rule]) -> None:
        """Give each address its combined value, except for opaque ones."""
        for update in updates:
            if not update.values or update.opaque_kinds:
                continue
            rule = rules[update.address]
            value = combine("last change" if rule == "derived" else rule, update)
            live = self._value(update.address)
            if update.extends:
                live.extend(self._describer.restore(value))
            elif (restored := self._describer.restore(value, live)) is not live:
                self._put(update.address, restored)

    def _describe(self, value: Any, address: Address) -> Description:
        try:
            return self._describer.describe(
                value, address, is_effect=True, max_bytes=_MAX_VALUE_BYTES
            )
        except TooLarge:
            return NOT_DESCRIBED

    def _value(self, address: Address) -> Any:
        return self._attributes.value(self._describer.restore_address(address))

    def _put(self, address: Address, value: Any) -> None:
        *parent, key = self._describer.restore_address(address)
        put(self._attributes.value(tuple(parent)), key, value)


def check_dynamic_rope(effects: Sequence[Effect]) -> None:
    """Refuse slots that have rescaled a rotary embedding differently, given the effects of all.

    Dynamic RoPE keeps the frequencies of the longest sequence so far. An examination can miss that
    dependence, because it is small and affects only the steps that set a new record.
    """
    changed = {address for effect in effects for address in effect}
    if not any(str(address[-1]).endswith("max_seq_len_cached") for address in changed):
        return
    for address in sorted(changed, key=str):
        is_frequency = address[0] == BUFFERS and str(address[-1]).endswith("inv_freq")
        if is_frequency and len({pack(effect.get(address)) for effect in effects}) > 1:
            raise refusal(
                f"dynamic RoPE rescales {name_places([address])} for the longest sequence so far, "
                "so a micro-batch depends on the lengths of the previous ones"
            )


def name_places(addresses: Iterable[Address]) -> str:
    """Return the names of some places for a message. A buffer is named like an attribute."""
    names = {
        ".".join(map(str, address[1:3] if address[0] == BUFFERS else address[:2]))
        for address in addresses
    }
    return format_names(sorted(names), 3)


def refusal(reason: str) -> UsageError:
    """Return the error for slots that cannot be computed in parallel."""
    return UsageError(
        f"ring mode does not support this Trainer: {reason}", hint=restart_mode_hint()
    )

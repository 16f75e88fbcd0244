"""The objects that the data orders of all loops share."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING

from reknit.worker.state.declared import random_state
from reknit.worker.state.verification.step_digests import of_value

from .pipeline_state import Histories

if TYPE_CHECKING:
    from reknit.worker.state.coordinator import Coordinator
    from reknit.worker.state.declared.items import Items


@dataclasses.dataclass(frozen=True, slots=True)
class OrderContext:
    """What all loops of a ``State`` share."""

    items: Items
    coordinator: Coordinator
    # Called with an iterable and the reason why it may not resume exactly.
    warn: Callable[[object, str], None]
    histories: Histories

    def generator_states(self) -> object:
        """Return a value that changes with each draw from a global or a declared generator."""
        global_state = random_state.capture(self.items.device())
        return global_state, of_value(self.items.generator_states())

    def is_declared(self, value: object) -> bool:
        """Return whether an object is an item of the ``State``."""
        return any(value is item for item in self.items.values.values())

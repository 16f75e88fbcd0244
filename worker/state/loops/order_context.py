"""The objects that the data orders of all loops share."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import TYPE_CHECKING

from reknit.worker.state.checks.step_digests import of_value
from reknit.worker.state.items import random_state

from .pipeline_state import Histories

if TYPE_CHECKING:
    from reknit.worker.state.items.items import Items
    from reknit.worker.state.session import Session


@dataclasses.dataclass(frozen=True, slots=True)
class OrderContext:
    """The objects with which a ``DataOrder`` restores and verifies the order of a loop's data.

    Attributes:
        items: The objects that the script has *declared*, by passing them to ``State()``.
        session: Communicates with the other ranks, and receives the results of the checks.
        warn: Called with an iterable and the reason why it may not resume exactly.
        histories: The initial values of the loaders' RNGs and counters. All loops of a process
            must share one instance, because they may share a sampler.
    """

    items: Items
    session: Session
    warn: Callable[[object, str], None]
    histories: Histories

    def generator_states(self) -> object:
        """Return a value that changes with each draw from a global or a declared RNG.

        The value is opaque, and is meant only for comparison with ``==``. Reading it draws nothing.
        """
        global_state = random_state.capture(self.items.device())
        return global_state, of_value(self.items.generator_states())

    def is_declared(self, value: object) -> bool:
        """Return whether an object is an item of the ``State``."""
        return any(value is item for item in self.items.values.values())

"""A typed view of one saved item of a ``State``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

ItemKind = Literal["module", "object", "unstarted loader", "generator", "value", "declared value"]
"""How an item is restored. Checkpoints store these strings, so they must not change.

* "module": By ``load_state_dict()``. It always has extras.
* "object": Into the script's existing object, usually by ``load_state_dict()``.
* "generator": Into the script's existing random number generator.
* "unstarted loader": As the state from which a torchdata loader will start its first iteration.
* "value": By assigning a new object to the item.
* "declared value": In place, because the script may refer to the object that it has passed to
  ``State``. It has extras if it is a parameter and gradients were saved.
"""


class EncodedItem(NamedTuple):
    """An item in a snapshot or a checkpoint.

    ``Description.items`` stores it as ``[kind, state]`` or ``[kind, state, extras]``.

    Its values are *encoded*: each tensor is replaced by its index in ``Description.tensors``.

    Attributes:
        kind: How the item is restored.
        state: The encoded ``state_dict()`` or plain value.
        extras: For a module, the encoded gradients, buffers and flags that ``state_dict()`` omits.
            For a parameter, its encoded gradient. It is ignored unless ``has_extras`` is true.
        has_extras: Whether ``extras`` was saved. A restore clears a parameter's gradient if None
            was saved, but leaves it unchanged if nothing was saved.
    """

    kind: ItemKind
    state: Any
    extras: Any = None
    has_extras: bool = False

    @classmethod
    def parse(cls, stored: Sequence[Any]) -> EncodedItem:
        """Return the view of a stored entry."""
        kind, state, *extras = stored
        if extras:
            return cls(kind, state, extras[0], has_extras=True)
        return cls(kind, state)

    def to_stored(self) -> list[Any]:
        """Return the entry for ``Description.items``."""
        if self.has_extras:
            return [self.kind, self.state, self.extras]
        return [self.kind, self.state]

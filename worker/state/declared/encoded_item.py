"""A typed view of one saved item of a ``State``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

ItemKind = Literal["module", "object", "unstarted loader", "generator", "value", "declared value"]
"""How an item is loaded. ``capture._ItemEncoder`` describes the kinds."""


class EncodedItem(NamedTuple):
    """An entry of ``Description.items``, which stores it as a list of two or three elements.

    Its values are *encoded*: each tensor is replaced by its index in ``Description.tensors``.

    Attributes:
        state: The encoded ``state_dict()`` or plain value.
        extras: The encoded ``module_extras`` of a module, or the encoded gradient of a parameter.
        has_extras: Whether ``extras`` was saved. A saved gradient may be ``None``.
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

"""Finds the attributes in which a script has stored its role as a plain ``bool``.

For example, ``self.is_main = local_rank in (-1, 0)`` stays false on a successor, which would then
skip a callback's saves. Such an attribute is true on the main process and false on the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping


class StaleGuardError(Exception):
    """A successor's script does not know its role. It then restarts as the main process."""


class StoredGuards:
    """The Boolean attributes that the script's setup has given to some objects.

    Attributes:
        true: The names of those that are true in this process.
    """

    def __init__(self, objects: Mapping[str, object]) -> None:
        values = {
            f"{name}.{attribute}": value
            for name, owner in objects.items()
            for attribute, value in getattr(owner, "__dict__", {}).items()
            if type(value) is bool
        }
        self.true = sorted(name for name in values if values[name])
        self._false = values.keys() - self.true
        self._stale: set[str] = set()

    def compare(self, true_on_main: Iterable[str]) -> None:
        """Receive the value of `true` from the main process."""
        self._stale |= self._false.intersection(true_on_main)

    def check_successor(self) -> None:
        """Raise `StaleGuardError` if an attribute may state that this is not the main process."""
        if self._stale:
            raise StaleGuardError(f"{min(self._stale)} was true only on the former main process")

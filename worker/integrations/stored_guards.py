"""Finds the variables in which a script has stored its role as a plain ``bool``.

For example, ``is_main = local_rank in (-1, 0)`` stays false on a successor, which would then skip
the script's saves. Such a variable is true on the main process and false on the other workers.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from reknit.worker.process.script_snapshot import is_user_file
from reknit.worker.state.attributes.owners import has_attributes, is_record_class


class StaleGuardError(Exception):
    """A successor's script does not know its role. It then restarts as the main process."""


class StoredGuards:
    """The Boolean variables of the script's running functions, and of their objects.

    Create it in the script's call of the Trainer.

    Attributes:
        true: The names of those that are true in this process.
    """

    def __init__(self, objects: Mapping[str, object]) -> None:
        values = dict(_flags(objects.items()))
        frame = inspect.currentframe()
        while frame := frame and frame.f_back:
            if is_user_file(frame.f_code.co_filename):
                values.update(_flags((frame.f_globals | frame.f_locals).items()))
        self.true = sorted(name for name in values if values[name])
        self._false = values.keys() - self.true
        self._stale: set[str] = set()

    def compare(self, true_on_main: Iterable[str]) -> None:
        """Receive the value of `true` from the main process."""
        self._stale |= self._false.intersection(true_on_main)

    def check_successor(self) -> None:
        """Raise `StaleGuardError` if a variable may state that this is not the main process."""
        if self._stale:
            raise StaleGuardError(f"{min(self._stale)} was true only on the former main process")


def _flags(variables: Iterable[tuple[str, Any]]) -> Iterator[tuple[str, bool]]:
    for name, value in variables:
        if type(value) is bool:
            yield name, value
        elif has_attributes(value) and is_record_class(type(value)):
            attributes = vars(value).items()
            yield from ((f"{name}.{key}", each) for key, each in attributes if type(each) is bool)

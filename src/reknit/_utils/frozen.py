"""A faster `dataclasses.replace` for the states that reducers copy several times for each event.

`dataclasses.replace` initializes every field again. With 50 fields, that takes half of the time of
a replay.
"""

from __future__ import annotations

import dataclasses
import functools
from typing import TYPE_CHECKING, Any

__all__ = ["replace"]


@functools.cache
def _copyable_fields(kind: type[Any]) -> frozenset[str] | None:
    """Return the fields of a dataclass, or None if only its constructor can make a copy."""
    if hasattr(kind, "__slots__") or hasattr(kind, "__post_init__"):
        return None
    return frozenset(field.name for field in dataclasses.fields(kind))


if TYPE_CHECKING:  # mypy checks the names and types of the fields only for this function.
    from dataclasses import replace
else:

    def replace(state: Any, /, **changes: Any) -> Any:
        """Return a copy of a dataclass with some fields replaced.

        Cached properties are computed again.
        """
        fields = _copyable_fields(type(state))
        if fields is None or not fields.issuperset(changes):
            return dataclasses.replace(state, **changes)
        values = vars(state) | changes
        if len(values) > len(fields):
            # The extra entries are cached properties, which may depend on the changed fields.
            values = {name: values[name] for name in fields}
        copy = object.__new__(type(state))
        object.__setattr__(copy, "__dict__", values)
        return copy

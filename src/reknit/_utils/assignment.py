"""Changes an attribute temporarily."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def assigned(owner: object, name: str, value: object) -> Iterator[None]:
    """Give an existing attribute a value in this context, and then restore its previous one."""
    previous = getattr(owner, name)
    setattr(owner, name, value)
    try:
        yield
    finally:
        setattr(owner, name, previous)

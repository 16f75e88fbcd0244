"""Wraps a method of one object for a limited time. Its class is not changed."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def wrapped(owner: object, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Make a method call ``wrapper(original, *args, **kwargs)`` in this context."""
    original = getattr(owner, name)
    is_instance_attribute = name in vars(owner)
    setattr(owner, name, functools.partial(wrapper, original))
    try:
        yield
    finally:
        if is_instance_attribute:
            setattr(owner, name, original)
        else:
            delattr(owner, name)

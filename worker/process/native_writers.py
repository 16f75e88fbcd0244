"""Intercepts the functions that save tensors, which write without `open` or an audit event."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable
from types import ModuleType
from typing import Any

import wrapt

# The module, the function, and the name of its second parameter, which is the file.
_WRITERS = (
    ("torch", "save", "f"),
    ("safetensors.torch", "save_file", "filename"),
    # A library may already have imported `save_file` by name, which looks this up at each call.
    ("safetensors.torch", "serialize_file", "filename"),
)

Observer = Callable[[Any], bool | None]
"""Receives the path that a call is about to write, and returns True to skip the call."""


def intercept(observer: Observer) -> None:
    """Call an observer before each write, for the rest of this process's life."""
    for module, name, parameter in _WRITERS:
        wrapt.register_post_import_hook(functools.partial(_wrap, observer, name, parameter), module)


def _wrap(observer: Observer, name: str, parameter: str, module: ModuleType) -> None:
    if (original := getattr(module, name, None)) is None:
        return

    @functools.wraps(original)
    def write(*args: Any, **kwargs: Any) -> Any:
        file = args[1] if len(args) > 1 else kwargs.get(parameter)
        path = file if isinstance(file, str | os.PathLike) else getattr(file, "name", None)
        return None if path and observer(path) else original(*args, **kwargs)

    write.__module__ = module.__name__  # A script may pickle the function for another process.
    setattr(module, name, write)

"""Avoids the imports of libraries that are optional or slow to import."""

from __future__ import annotations

import gc
import importlib
import sys
from typing import Any


def class_if_imported(module: str, name: str) -> Any:
    """Return a class for use with ``isinstance``, without importing its module.

    A class that has not been imported has no instances. The result is then an empty tuple, for
    which ``isinstance`` is always false.
    """
    return getattr(sys.modules.get(module), name, ())


def prepare_interpreter() -> None:
    """Speed up a process of the control plane. Call this before most of its imports.

    nats-py imports aiohttp for its WebSocket transport, which reknit does not use. That would take
    much of a service's startup time. aiohttp remains available to other packages, such as s3fs.
    """
    # The defaults cause frequent collections, which slow down imports and pause a busy service.
    # A much higher threshold would let a quiet service accumulate garbage for hours.
    gc.set_threshold(5_000, 10, 20)
    if "aiohttp" in sys.modules:
        return
    # With this entry, the import system raises ModuleNotFoundError.
    sys.modules["aiohttp"] = None  # type: ignore[assignment]
    try:
        importlib.import_module("nats")
    finally:
        del sys.modules["aiohttp"]

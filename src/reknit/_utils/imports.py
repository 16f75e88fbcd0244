"""Avoids the imports of libraries that are optional or slow to import."""

from __future__ import annotations

import importlib
import sys
from typing import Any


def class_if_imported(module: str, name: str) -> Any:
    """Return a class for use with ``isinstance``, without importing its module.

    A class that has not been imported has no instances. The result is then an empty tuple, for
    which ``isinstance`` is always false.
    """
    return getattr(sys.modules.get(module), name, ())


def import_nats_without_websockets() -> None:
    """Import nats-py without its optional WebSocket transport, which reknit does not use.

    nats-py imports aiohttp if that is installed, as it is in most training environments. This takes
    much of a service's startup time. aiohttp remains available to other packages, such as s3fs.
    """
    if "aiohttp" in sys.modules:
        return
    # With this entry, the import system raises ModuleNotFoundError.
    sys.modules["aiohttp"] = None  # type: ignore[assignment]
    try:
        importlib.import_module("nats")
    finally:
        del sys.modules["aiohttp"]

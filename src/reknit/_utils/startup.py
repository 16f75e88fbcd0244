"""Shortens the startup of reknit's own processes: the CLI, the services and the agent."""

from __future__ import annotations

import importlib
import sys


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

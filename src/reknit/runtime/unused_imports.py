"""Leaves out what libraries load in case somebody wants it: a third of what it takes to start a service.

nats-py loads aiohttp, where it is installed, for WebSocket addresses, which we don't take; structlog loads rich's
tracebacks, which `log` writes itself.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator

_UNUSED = ("aiohttp", "rich.traceback")


@contextlib.contextmanager
def left_out() -> Iterator[None]:
    """Whoever tries to import one of them in here finds it missing, and does without.

    Only for processes that run no script of the user's: it may want all of them.
    """
    hidden = [name for name in _UNUSED if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None: not to be imported
    try:
        yield
    finally:
        bring_back()


def bring_back() -> None:
    """From now on they can be imported again: something is used that needs them."""
    for name in _UNUSED:
        if name in sys.modules and sys.modules[name] is None:
            del sys.modules[name]

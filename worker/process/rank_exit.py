"""Lets ``State`` take part in the exit of a rank, after the script has ended."""

from __future__ import annotations

import threading
from collections.abc import Callable

_handlers: list[Callable[[int], None]] = []
_planned_stop = threading.Event()


def add_handler(handler: Callable[[int], None]) -> None:
    """Register a function that receives the script's exit code.

    Unlike an `atexit` handler, it runs while threads can still be started.
    """
    _handlers.append(handler)


def run_handlers(code: int) -> None:
    """Call and remove all handlers, starting with the latest."""
    while _handlers:
        _handlers.pop()(code)


def expect_stop_signal() -> None:
    """Record that this rank has saved its state for a graceful stop."""
    _planned_stop.set()


def is_stop_signal_expected() -> bool:
    """Return whether :func:`expect_stop_signal` was called."""
    return _planned_stop.is_set()

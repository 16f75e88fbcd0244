"""Notices that a script ends with ``os._exit(0)``, which skips all exit handlers."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable
from typing import NoReturn

_original = os._exit
_handlers: list[tuple[int, Callable[[], None]]] = []  # Each has the ID of its process.


def before_success(handler: Callable[[], None]) -> None:
    """Call a handler when this process, and not a fork of it, calls ``os._exit(0)``.

    The handlers run in reverse order, as those of `atexit` do.
    """
    _handlers.append((os.getpid(), handler))
    os._exit = _exit


def _exit(status: int) -> NoReturn:
    try:
        while status == 0 and _handlers:
            pid, handler = _handlers.pop()
            if pid == os.getpid():
                handler()
    except Exception:  # noqa: BLE001 - The script does not expect this call to raise.
        traceback.print_exc()
    finally:
        _original(status)

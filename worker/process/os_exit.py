"""Notices that a script ends with ``os._exit(0)``, which skips all exit handlers."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import wrapt


def before_success(handler: Callable[[], None]) -> None:
    """Call a handler when this process, and not a fork of it, calls ``os._exit(0)``."""
    pid = os.getpid()

    def exit_process(original: Callable[..., Any], _: None, args: Any, kwargs: Any) -> None:
        try:
            if os.getpid() == pid and [*args, *kwargs.values()] == [0]:
                handler()
        finally:  # The script does not expect this call to return or to raise.
            original(*args, **kwargs)

    wrapt.wrap_function_wrapper(os, "_exit", exit_process)

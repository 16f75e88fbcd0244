"""Calls the functions of the C library that Python does not wrap."""

from __future__ import annotations

import ctypes
import os

library = ctypes.CDLL(None, use_errno=True)


def call(function: str, *args: object) -> int:
    """Call a function that sets `errno` if it returns a negative number, and raise that error."""
    result: int = getattr(library, function)(*args)
    if result < 0:
        raise error(function, ctypes.get_errno())
    return result


def error(function: str, number: int) -> OSError:
    """Return the exception for the error number of a function."""
    return OSError(number, f"{function}: {os.strerror(number)}")

"""Keeps the code that a resume repeats from saving the weights of a later step as earlier ones.

A resume runs the code before an inner loop again, but only has the weights from within that loop.
Text files, such as logs, and new binary files, such as caches, may still be written.
"""

from __future__ import annotations

import builtins
import functools
import io
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from reknit._utils.assignment import assigned
from reknit._utils.errors import CONTINUE_HINT, StateError
from reknit.worker.process import native_writers


@contextmanager
def refusing_model_files(step: int) -> Iterator[None]:
    """Raise ``StateError`` before this thread saves tensors, or replaces a binary file."""
    owner = os.getpid(), threading.get_ident()
    is_active = True  # The replaced functions outlive this context.

    def refuse(file: object) -> None:
        if file and is_active and (os.getpid(), threading.get_ident()) == owner:
            raise _error(file, step)

    original = builtins.open

    @functools.wraps(original)
    def checked_open(*args: Any, **kwargs: Any) -> Any:
        refuse(_replaced_binary_file(*args, **kwargs))
        return original(*args, **kwargs)

    native_writers.intercept(refuse)
    with assigned(builtins, "open", checked_open), assigned(io, "open", checked_open):
        try:
            yield
        finally:
            is_active = False


def _replaced_binary_file(file: Any = None, mode: str = "r", *_: Any, **__: Any) -> object:
    if not (isinstance(file, str | os.PathLike) and {"w", "b"} <= set(mode)):
        return None
    path = Path(file)
    return path if path.is_file() and path.stat().st_size else None


def _error(file: object, step: int) -> StateError:
    return StateError(
        f"cannot resume at step {step}: the code before an inner state.loop() runs again with the "
        f"weights of that later step, and would write {file}; no file or state was lost",
        hint="skip the write if the file exists, or move it behind the last inner loop; "
        f"{CONTINUE_HINT}, after you have copied the file",
    )

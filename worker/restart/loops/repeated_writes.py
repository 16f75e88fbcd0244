"""Keeps the code that a resume repeats from saving the weights of a later step as earlier ones.

A resume runs the code before an inner loop again, but only has the weights from within that loop.
Text files, such as logs, and new binary files, such as caches, may still be written.
"""

from __future__ import annotations

import builtins
import functools
import io
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import torch

from reknit._utils.assignment import assigned
from reknit._utils.errors import CONTINUE_HINT, StateError

Target = Callable[..., object]
"""Receives the arguments of a call, and returns the file that it must not write, if any."""


@contextmanager
def refusing_model_files(step: int) -> Iterator[None]:
    """Raise ``StateError`` before this thread saves tensors, or replaces a binary file."""
    owner = os.getpid(), threading.get_ident()
    is_active = True  # A module that is imported in this context may keep a replaced function.

    def refusing(function: Callable[..., Any], target: Target) -> Callable[..., Any]:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            is_checked = is_active and (os.getpid(), threading.get_ident()) == owner
            if is_checked and (file := target(*args, **kwargs)):
                raise _error(file, step)
            return function(*args, **kwargs)

        return call

    writers: list[tuple[object, str, Target]] = [
        (builtins, "open", _replaced_binary_file),
        (io, "open", _replaced_binary_file),
        (torch, "save", _file_of_torch),
    ]
    # Libraries import `save_file` by name, which looks up this function at each call.
    if hasattr(safetensors := sys.modules.get("safetensors.torch"), "serialize_file"):
        writers.append((safetensors, "serialize_file", _file_of_safetensors))
    with ExitStack() as stack:
        for module, name, target in writers:
            stack.enter_context(assigned(module, name, refusing(getattr(module, name), target)))
        try:
            yield
        finally:
            is_active = False


def _replaced_binary_file(file: Any = None, mode: str = "r", *_: Any, **__: Any) -> object:
    if not (isinstance(file, str | os.PathLike) and {"w", "b"} <= set(mode)):
        return None
    path = Path(file)
    return path if path.is_file() and path.stat().st_size else None


def _file_of_torch(_value: Any = None, f: Any = None, *_: Any, **__: Any) -> object:
    return f if isinstance(f, str | os.PathLike) else getattr(f, "name", None)


def _file_of_safetensors(_tensors: Any = None, filename: Any = None, *_: Any, **__: Any) -> object:
    return filename


def _error(file: object, step: int) -> StateError:
    return StateError(
        f"cannot resume at step {step}: the code before an inner state.loop() runs again with the "
        f"weights of that later step, and would write {file}; no file or state was lost",
        hint="skip the write if the file exists, or move it behind the last inner loop; "
        f"{CONTINUE_HINT}, after you have copied the file",
    )

"""Keeps the setup of a script from changing existing files, in a process that will not train.

A late node runs the setup only to compare its weights and data with those of the completed run.
The usual ways to delete or overwrite a file therefore do nothing, and the others end the process.
"""

from __future__ import annotations

import builtins
import io
import os
import re
import shutil
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import wrapt

from . import native_writers
from .script_misuse import print_notice

# Other programs are not observed. Libraries run some that only read, such as git and nvidia-smi.
_WRITING_COMMAND = re.compile(r"(?<![\w.-])(rm|mv|cp|rsync|tar|unzip|truncate|tee)\s|> *[^&/ ]")

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC

_created: set[Path] = set()  # The files and directories of this process.


def install() -> None:
    """Replace the functions for the rest of this process's life."""
    for module in builtins, io:
        wrapt.wrap_function_wrapper(module, "open", _open)
    for name in "remove", "unlink", "rmdir", "truncate":
        wrapt.wrap_function_wrapper(os, name, partial(_skip, 0, "path"))
    for name in "rename", "replace":
        wrapt.wrap_function_wrapper(os, name, partial(_skip, 0, "src"))
        wrapt.wrap_function_wrapper(os, name, partial(_skip, 1, "dst"))
    wrapt.wrap_function_wrapper(shutil, "rmtree", partial(_skip, 0, "path"))
    wrapt.wrap_function_wrapper(os, "mkdir", _make_directory)
    native_writers.intercept(_is_protected)
    sys.addaudithook(_on_audit)


def _resolve(path: object) -> Path | None:
    if isinstance(path, str | bytes | os.PathLike):
        return Path(os.path.realpath(os.fsdecode(path)))
    return None  # A descriptor or a file object.


def _is_protected(file: object) -> bool:
    path = _resolve(file)
    if path is None or not _created.isdisjoint((path, *path.parents)):
        return False
    return path.is_dir() or (path.is_file() and path.stat().st_size > 0)  # A lock file is empty.


def _argument(position: int, name: str, args: Any, kwargs: Any) -> Any:
    return args[position] if len(args) > position else kwargs.get(name)


def _skip(
    position: int, name: str, original: Callable[..., Any], _: object, args: Any, kwargs: Any
) -> Any:
    if _is_protected(_argument(position, name, args, kwargs)):
        return None
    return original(*args, **kwargs)


def _open(original: Callable[..., Any], _: object, args: Any, kwargs: Any) -> Any:
    mode = _argument(1, "mode", args, kwargs) or "r"
    if ("w" in mode or "a" in mode) and _is_protected(_argument(0, "file", args, kwargs)):
        kwargs.pop("file", None)
        return original(os.devnull, *args[1:], **kwargs)
    return original(*args, **kwargs)


def _make_directory(original: Callable[..., Any], _: object, args: Any, kwargs: Any) -> None:
    with suppress(FileExistsError):  # The script believes that it has deleted the directory.
        original(*args, **kwargs)
        _created.update(filter(None, [_resolve(_argument(0, "path", args, kwargs))]))


def _on_audit(event: str, args: tuple[Any, ...]) -> None:
    if event == "open" and args[2] & _WRITE_FLAGS and (path := _resolve(args[0])):
        if not path.exists():
            _created.add(path)
        elif path.is_file() and _is_protected(path):
            _end(f"write to {path}")
    elif event in ("os.system", "subprocess.Popen"):
        command = args[0] if event == "os.system" else args[1]
        words = command if isinstance(command, list | tuple) else [command]
        if _WRITING_COMMAND.search(text := " ".join(map(os.fsdecode, words))):
            _end(f"run `{text}`")


def _end(action: str) -> NoReturn:
    print_notice(f"the script's setup would {action}")
    os._exit(1)

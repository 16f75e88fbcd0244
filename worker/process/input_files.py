"""Finds the files that are inputs of a script, by observing which ones it opens.

An input is a file that an argument names, or a configuration file of the script's project. It
exists when the script starts, the setup reads it, and the script never opens it for writing. A log
file or a result is therefore none.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from reknit._utils.file_digests import CONFIGURATION_SUFFIXES, named_files, read_small_file
from reknit.job.run.inputs import MAX_FILES

from . import native_writers
from .script_snapshot import is_user_file

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_MAX_CANDIDATES = 4 * MAX_FILES  # A shell may expand a pattern to thousands of data files.
_MAX_CONFIGURATION_BYTES = 64 * 1024
_TOOL_FILES = ("reknit.toml", "pyproject.toml")
_ZIP_MAGIC = b"PK\x03\x04"


class InputFiles:
    """Observes this process from now on.

    Args:
        projects: The directories in which to look for configuration files.
        on_write: Called when the script first writes a file that was a candidate.

    Attributes:
        started: The Unix time of the script's start.
        sources: The project's Python files that the setup has read or run, also without an import.
        written: The names of the candidates that the script has written.
    """

    def __init__(
        self, args: Sequence[str], projects: Sequence[Path], on_write: Callable[[], None]
    ) -> None:
        self.started = time.time()
        self.written: set[str] = set()
        self.sources: set[str] = set()
        self._cwd = Path.cwd()
        self._projects = projects
        self._on_write = on_write
        self._names: dict[str, str] = {}  # By the real path.
        self._basenames: set[str] = set()  # These avoid a system call for most files.
        self._contents: dict[str, bytes | None] = {}
        self._read: set[str] = set()
        for name in named_files(args)[:_MAX_CANDIDATES]:
            self._add(name, os.path.realpath(name))
        if self._contents or projects:  # A hook is permanent, and slows down calls such as `id()`.
            sys.addaudithook(self._on_audit)
        if any(content and content.startswith(_ZIP_MAGIC) for content in self._contents.values()):
            native_writers.intercept(partial(self._on_access, is_write=True))

    def end_setup(self) -> dict[str, bytes]:
        """Return the inputs by name, with the contents that the script has read."""
        self._projects = ()
        names = self._read - self.written
        inputs = [(name, content) for name, content in self._contents.items() if name in names]
        return {name: content for name, content in inputs[:MAX_FILES] if content is not None}

    def _add(self, name: str, real_path: str) -> None:
        if real_path not in self._names:
            self._names[real_path] = name
            self._basenames |= {Path(name).name, Path(real_path).name}
            self._contents[name] = read_small_file(real_path)

    def _on_audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            self._on_access(args[0], is_write=bool(args[2] & _WRITE_FLAGS))
        elif event == "exec" and self._projects:
            self._add_source(getattr(args[0], "co_filename", ""))
        elif event == "os.rename":
            self._on_access(args[1], is_write=True)

    def _on_access(self, file: Any, *, is_write: bool) -> None:
        if isinstance(file, int) or "\0" in (path := os.fsdecode(file)):
            return
        if self._projects and not is_write:
            self._add_source(path)
            self._add_configuration(path)
        if path.rpartition("/")[2] not in self._basenames:
            return
        name = self._names.get(os.path.realpath(path))
        if name and not is_write:
            self._read.add(name)
        elif name and name not in self.written:
            self.written.add(name)
            self._on_write()

    def _add_source(self, file: str) -> None:
        if file.endswith(".py") and (path := self._in_project(file)):
            self.sources.add(str(path))

    def _add_configuration(self, file: str) -> None:
        path = self._in_project(file) if file.endswith(CONFIGURATION_SUFFIXES) else None
        if not path or path.name in _TOOL_FILES or len(self._names) >= _MAX_CANDIDATES:
            return
        with suppress(OSError):
            if path.stat().st_size <= _MAX_CONFIGURATION_BYTES:
                self._add(os.path.relpath(path, self._cwd), os.path.realpath(path))

    def _in_project(self, file: str) -> Path | None:
        """Return the absolute path of a file that the project had before the script started."""
        if "-packages/" in file:  # This check is fast, and most files of the imports end here.
            return None
        with suppress(OSError):
            path = Path(file).absolute()
            inside = [path.relative_to(one) for one in self._projects if path.is_relative_to(one)]
            # Hidden directories hold caches and environments.
            is_visible = any(not re.search(r"(^|/)\.", str(relative)) for relative in inside)
            if is_visible and is_user_file(str(path)) and path.stat().st_mtime < self.started:
                return path
        return None

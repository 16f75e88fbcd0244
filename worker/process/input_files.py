"""Finds the files that are inputs of a script, by observing which ones it opens.

An input is a file that an argument names, or a configuration file of the script's project. It
exists when the script starts, the setup reads it, and the script never opens it for writing. A log
file or a result is therefore none.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any

import wrapt

from reknit._utils.file_digests import CONFIGURATION_SUFFIXES, named_files, read_small_file
from reknit.job.run.inputs import MAX_FILES

from .script_snapshot import is_user_file

_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_MAX_CANDIDATES = 4 * MAX_FILES  # A shell may expand a pattern to thousands of data files.
_MAX_CONFIGURATION_BYTES = 64 * 1024
_ZIP_MAGIC = b"PK\x03\x04"


class InputFiles:
    """Observes this process from now on.

    Args:
        projects: The directories in which to look for configuration files.
        on_write: Called when the script first writes a file that was a candidate.

    Attributes:
        started: The Unix time of the script's start.
        written: The names of the candidates that the script has written.
    """

    def __init__(
        self, args: Sequence[str], projects: Sequence[Path], on_write: Callable[[], None]
    ) -> None:
        self.started = time.time()
        self.written: set[str] = set()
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
            wrapt.register_post_import_hook(self._wrap_save, "torch")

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

    def _wrap_save(self, torch: ModuleType) -> None:
        """Observe `torch.save`, which writes its zip file without an audit event."""

        def save(original: Callable[..., Any], _: object, args: Any, kwargs: Any) -> Any:
            file = args[1] if len(args) > 1 else kwargs.get("f")
            if isinstance(file, str | os.PathLike):
                self._on_access(file, is_write=True)
            return original(*args, **kwargs)

        wrapt.wrap_function_wrapper(torch, "save", save)

    def _on_audit(self, event: str, args: tuple[Any, ...]) -> None:
        if event == "open":
            self._on_access(args[0], is_write=bool(args[2] & _WRITE_FLAGS))
        elif event == "os.rename":
            self._on_access(args[1], is_write=True)

    def _on_access(self, file: Any, *, is_write: bool) -> None:
        if isinstance(file, int) or "\0" in (path := os.fsdecode(file)):
            return
        if self._projects and not is_write and path.endswith(CONFIGURATION_SUFFIXES):
            with suppress(OSError):
                self._add_configuration(Path(path).absolute())
        if path.rpartition("/")[2] not in self._basenames:
            return
        name = self._names.get(os.path.realpath(path))
        if name and not is_write:
            self._read.add(name)
        elif name and name not in self.written:
            self.written.add(name)
            self._on_write()

    def _add_configuration(self, path: Path) -> None:
        parts = [path.relative_to(one).parts for one in self._projects if path.is_relative_to(one)]
        # Hidden directories hold caches and environments.
        if not parts or any(part.startswith(".") for part in min(parts, key=len)):
            return
        if path.name in ("reknit.toml", "pyproject.toml"):  # They configure tools, such as reknit.
            return
        status = path.stat()
        is_candidate = status.st_mtime < self.started and status.st_size <= _MAX_CONFIGURATION_BYTES
        if is_candidate and is_user_file(str(path)) and len(self._names) < _MAX_CANDIDATES:
            self._add(os.path.relpath(path, self._cwd), os.path.realpath(path))

"""The agent's side of `preloading_forkserver`: starts it when it is known what the script imports."""

from __future__ import annotations

from multiprocessing import forkserver
from multiprocessing.connection import Connection, arbitrary_address  # type: ignore[attr-defined]
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path

from reknit.runtime.wording import some
from reknit.worker.agent import procfs
from reknit.worker.process import packages_to_preload

from . import preloading_forkserver

_WORTH = 50
"""Modules from which on it is worth a process of its own."""
_ATTEMPTS = 6
"""How often a package may turn out to be unfit."""


class ImportsAhead:
    """A process that loads what the script imports.

    Args:
        context: whose forkserver forks it.
        file: where the first worker writes down what it has imported.
    """

    def __init__(self, context: ForkServerContext, file: Path) -> None:
        self._context = context
        self._file = file
        self._without: frozenset[str] = frozenset()
        self._attempts = 0
        self._process: ForkServerProcess | None = None
        self._told: Connection | None = None
        self._first = 0
        self._path = ""
        self._note = ""
        self.address = ""
        """Where workers can be forked with all that loaded; empty until then."""

    @property
    def wanted(self) -> bool:
        """True if it is time to `begin`."""
        return self._process is None and self._attempts < _ATTEMPTS and self._file.exists()

    def begin(self) -> None:
        """Start the process; blocks until it is forked.

        Raises:
            OSError: no process can be made.
            EOFError: the forkserver ended.
        """
        self._attempts += 1
        imports = packages_to_preload.read(self._file)
        if imports is not None and imports.omitted and self._attempts == 1:
            self._note = f"new workers start more slowly, because {imports.omitted}"
        if imports is None or len(imports.modules) < _WORTH:
            self._attempts = _ATTEMPTS
            return
        self._path = arbitrary_address("AF_UNIX")
        self._told, theirs = self._context.Pipe()
        try:
            process = self._context.Process(
                target=preloading_forkserver.main,
                args=(self._path, theirs, imports, self._without, _key()),
                name="imports",
            )
            process.start()
        finally:
            theirs.close()
        self._process = process
        row = procfs.entry(process.pid or 0)
        self._first = row.parent if row is not None else 0

    def look(self) -> str:
        """Hear what the process has to say; return what a person should know of it."""
        if self._note:
            note, self._note = self._note, ""
            return note
        if self._told is None or self.address or not self._told.poll():
            return ""
        try:
            told = self._told.recv()
        except (EOFError, OSError):
            self.again()
            return "the process that loads what the script imports has ended"
        if told == preloading_forkserver.READY:
            self.address = self._path
            return ""
        packages, why = told
        self._without |= frozenset(packages)
        self.again()
        return f"new workers start more slowly, because {some(packages, 4)} cannot be preloaded: {why}"

    def alone_gone(self) -> bool:
        """True if this process has ended, but not the one that forked it."""
        return bool(self.address) and not procfs.is_ending(self._first)

    def again(self) -> None:
        """Begin anew, now that the process is gone or no longer wanted."""
        if self._told is not None:
            self._told.close()
        if self._process is not None and self._process.exitcode is not None:
            self._process.close()
        self._process = self._told = None
        self.address = ""


def _key() -> bytes:
    """Return what the standard library's forkserver wants to hear first, since Python 3.14."""
    return getattr(forkserver._forkserver, "_forkserver_authkey", None) or b""  # noqa: SLF001

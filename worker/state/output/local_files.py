"""Finds the files that a run has written to a directory on this node."""

from __future__ import annotations

import gc
import io
import os
import stat
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import psutil

from reknit.checkpoint.outputs.download import TEMPORARY_PREFIX
from reknit.checkpoint.outputs.index import Version, checkpoint_step
from reknit.worker.process import appended_files, native_writers

REPLACED_PREFIX = ".reknit-replaced-"  # For an earlier file that has made way for a download.
_OWN_PREFIXES = TEMPORARY_PREFIX, REPLACED_PREFIX
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR

_observers: list[Callable[[Path], None]] = []  # They receive the real path of each written file.


class LocalFiles:
    """The regular files of a directory. No link is followed, except to the directory itself.

    A file is the run's if it has changed since the script started, unless a process outside the job
    has it open for writing, as ``tee`` does. People and tools also write to a directory that
    contains the working directory, or that is no ``output_dir``. Only the Trainer's checkpoints
    count there, and the files that this process is seen to write from now on.

    Args:
        started: The time at which the script started, in nanoseconds.
        private: The directories of reknit itself, which may be inside this one.
        is_new_run: Whether reknit has not linked or restored any of the files.
        has_trainer: False for a directory that only receives a saved model.
    """

    def __init__(
        self,
        root: Path,
        started: int,
        private: Collection[Path],
        *,
        is_new_run: bool,
        has_trainer: bool = True,
    ) -> None:
        self.root = root = root.resolve()
        self.has_trainer = has_trainer
        self.has_other_files = not has_trainer or Path.cwd().is_relative_to(root)
        self._private = {str(path.resolve()) for path in private}
        self._observed: set[str] = set()
        self._foreign: set[str] = set()
        # A setup may copy a file with its time of modification.
        self._earlier = {
            path: _version(status)
            for path, status in self._statuses()
            if (status.st_ctime_ns if is_new_run else status.st_mtime_ns) < started
        }
        if self.has_other_files:
            if not _observers:  # The hooks are permanent, and a script may save many models.
                sys.addaudithook(_on_audit)
                native_writers.intercept(_on_write)
            _observers.append(self._observe)

    def scan(self) -> dict[str, Version]:
        """Return the files that may be the run's. See `is_earlier`."""
        # The ranks of another launcher on this machine also write to the Trainer's checkpoints.
        written = self._open_for_writing(_other_processes())
        self._foreign |= {path for path in written if checkpoint_step(path) is None}
        return {
            path: _version(status) for path, status in self._statuses() if path not in self._foreign
        }

    def is_earlier(self, path: str, version: Version) -> bool:
        """Return whether a file is unchanged since before the script started."""
        return self._earlier.get(path) == version

    def version(self, path: str) -> Version | None:
        """Return the current version of a file, or None if it does not exist."""
        try:
            return _version((self.root / path).lstat())
        except FileNotFoundError:
            return None

    def open(self, path: str) -> BinaryIO:
        """Open a file, or raise ``FileNotFoundError`` if a link has replaced it since the scan."""
        name = self.root / path
        file = os.fdopen(os.open(name, os.O_RDONLY | os.O_NONBLOCK), "rb")
        if os.path.realpath(name) != str(name) or not name.is_file():
            file.close()
            raise FileNotFoundError(name)
        return file

    def open_in_script(self) -> dict[str, bool]:
        """Return the files that this process is writing, and whether it appends to each."""
        return self._open_for_writing([os.getpid()])

    def has_appended(self, path: str) -> bool:
        """Return whether this process has appended to a file, and has not rewritten it since."""
        return str(self.root / path) in appended_files.paths

    def flush(self) -> None:
        """Write the buffers of the files that the script has left open, as its exit would."""
        if not self.open_in_script():
            return
        for file in gc.get_objects():
            if type(file) in (io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom):
                with suppress(OSError, ValueError):  # It is closed, or is no file.
                    if Path(f"/proc/self/fd/{file.fileno()}").readlink().is_relative_to(self.root):
                        file.flush()

    @contextmanager
    def saving_to(self, directory: Path) -> Iterator[None]:
        """Count all files that change in one directory, because native code may write them."""

        def versions() -> set[tuple[str, Version]]:
            with suppress(OSError), os.scandir(directory) as entries:
                files = [entry for entry in entries if entry.is_file(follow_symlinks=False)]
                return {(file.path, _version(file.stat())) for file in files}
            return set()

        if not self.has_other_files:
            yield
            return
        before = versions()
        yield
        for path, _ in versions() - before:
            self._observe(Path(path).resolve())

    def _statuses(self) -> Iterator[tuple[str, os.stat_result]]:
        if not self.has_other_files:
            yield from self._walk("")
            return
        for directory in self.root.glob("checkpoint-*") if self.has_trainer else ():
            is_checkpoint = checkpoint_step(f"{directory.name}/") is not None
            if is_checkpoint and not directory.is_symlink():
                yield from self._walk(f"{directory.name}/")
        for path in self._observed.copy():
            with suppress(FileNotFoundError, NotADirectoryError):
                status = (self.root / path).lstat()
                if stat.S_ISREG(status.st_mode):
                    yield path, status
                elif stat.S_ISDIR(status.st_mode):  # The script has renamed it.
                    yield from self._walk(f"{path}/")

    def _walk(self, prefix: str) -> Iterator[tuple[str, os.stat_result]]:
        try:
            with os.scandir(self.root / prefix) as listing:
                entries = list(listing)
        except (FileNotFoundError, NotADirectoryError, PermissionError):  # Such as lost+found.
            return
        for entry in entries:
            if entry.path in self._private or entry.name.startswith(_OWN_PREFIXES):
                continue
            with suppress(FileNotFoundError):
                if entry.is_dir(follow_symlinks=False):
                    yield from self._walk(f"{prefix}{entry.name}/")
                elif entry.is_file(follow_symlinks=False):
                    yield prefix + entry.name, entry.stat(follow_symlinks=False)

    def _observe(self, path: Path) -> None:
        if not path.is_relative_to(self.root):
            return
        relative = path.relative_to(self.root)
        # The working directory may be the user's home, in which libraries have their caches.
        is_cache = any(part.startswith((".", "__pycache__")) for part in relative.parts)
        is_private = not self._private.isdisjoint(map(str, path.parents))
        if relative.parts and not is_cache and not is_private:
            self._observed.add(str(relative))

    def _open_for_writing(self, pids: Collection[int]) -> dict[str, bool]:
        files = {}
        prefix = os.path.join(self.root, "")  # noqa: PTH118 - This adds the separator.
        for pid in pids:
            with suppress(OSError):  # The process has exited, or belongs to another user.
                for link in Path(f"/proc/{pid}/fd").iterdir():
                    with suppress(OSError):
                        if (target := str(link.readlink())).startswith(prefix):
                            details = Path(f"/proc/{pid}/fdinfo/{link.name}").read_text().split()
                            flags = int(details[details.index("flags:") + 1], 8)
                            if flags & _WRITE_FLAGS:
                                files[target.removeprefix(prefix)] = bool(flags & os.O_APPEND)
        return files


def _on_audit(event: str, args: tuple[Any, ...]) -> None:
    if event == "open" and args[2] & _WRITE_FLAGS and not args[2] & os.O_DIRECTORY:
        _on_write(args[0])
    elif event == "os.rename":
        _on_write(args[1])


def _on_write(file: Any) -> None:
    with suppress(OSError, TypeError, ValueError):  # The script's own call reports these.
        path = Path(os.path.realpath(os.fsdecode(file)))
        for observe in _observers:
            observe(path)


def _version(status: os.stat_result) -> Version:
    return Version(status.st_size, status.st_mtime_ns)


def _other_processes() -> set[int]:
    """Return all processes but the workers of this node, which have one parent, and theirs."""
    pids = set(psutil.pids())
    with suppress(psutil.Error):
        workers = psutil.Process(os.getppid()).children(recursive=True)
        return pids - {process.pid for process in workers}
    return set()

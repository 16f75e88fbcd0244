"""Writes a process's logs and traces to the state directory, which may be full or hang.

See docs/design/event-log.md.
"""

from __future__ import annotations

import atexit
import errno
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

from .background_writer import BackgroundWriter

FLUSH_TIMEOUT = 5.0  # Seconds for which a process waits for its files when it exits.
_PROBE_BYTES = 8192  # Some file systems store smaller files without allocating a block.
_TAIL_BYTES = 32 * 1024
_MAX_QUEUED_BYTES = 16 << 20

writer = BackgroundWriter("state-files", _MAX_QUEUED_BYTES)
atexit.register(writer.flush, FLUSH_TIMEOUT)


def is_out_of_space(error: OSError) -> bool:
    """Return whether an error means that a file system or a quota is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def probe(directory: Path, size: int = _PROBE_BYTES) -> None:
    """Raise `OSError` unless `size` bytes can be written to a directory.

    This writes a file, because the free space of a file system does not reflect quotas.
    """
    with tempfile.TemporaryFile(dir=directory) as file:
        file.write(os.urandom(size))


class LogFile:
    """A file that is appended to in the background.

    Data is dropped if it cannot be queued or written.

    The public methods only queue operations. The private methods run on the thread of `writer`,
    which owns the file descriptor.

    Args:
        path: The file. It is created with its directory at the first write.
        max_bytes: The size at which the file is rotated to `<path>.1`, or None for no limit.
        on_error: Called on the writer's thread after each failed write.
    """

    def __init__(
        self,
        path: Path,
        max_bytes: int | None = None,
        on_error: Callable[[OSError], None] | None = None,
    ) -> None:
        self.path = path
        self._previous = path.with_name(f"{path.name}.1")
        self._max_bytes = max_bytes
        self._on_error = on_error
        self._dropped_bytes = 0
        self._descriptor: int | None = None
        self._size = 0

    def write(self, data: bytes) -> None:
        """Queue data for the file. This method never blocks or fails."""
        marked = data
        if self._dropped_bytes:
            notice = f"dropped {self._dropped_bytes} bytes, because the file system was slow"
            marked = f"\n[reknit] {notice}\n".encode() + data
        if writer.offer(lambda: self._append(marked), len(marked)):
            self._dropped_bytes = 0
        else:
            self._dropped_bytes += len(data)

    def close(self) -> None:
        """Close the file after the queued data. A later write opens it again."""
        writer.submit(self._close)

    def delete(self) -> None:
        """Delete the file and its rotated predecessor after the queued data.

        A later write creates it again.
        """
        self.close()
        writer.submit(self._previous.unlink)
        writer.submit(self.path.unlink)

    def _append(self, data: bytes) -> None:
        try:
            descriptor = self._open()
            if self._max_bytes is not None and self._size + len(data) > self._max_bytes:
                self._close()
                self.path.replace(self._previous)
                descriptor = self._open()
            self._size += len(data)
            while data:
                data = data[os.write(descriptor, data) :]
        except OSError as error:
            if self._on_error is not None:
                self._on_error(error)
            self._close()  # A stale NFS handle never recovers.

    def _open(self) -> int:
        if self._descriptor is None:
            self.path.parent.mkdir(0o700, parents=True, exist_ok=True)
            self._descriptor = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
            self._size = os.fstat(self._descriptor).st_size
        return self._descriptor

    def _close(self) -> None:
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            os.close(descriptor)


def service_of(job: str) -> str:
    """Return the name of the NATS service from which the logs of a job's workers can be requested.

    A request is addressed to a node's name, and its payload is the worker's name.
    """
    return f"output-{job}"


def read_tail(directory: str | Path, worker: str) -> bytes:
    """Return the last lines of a worker's log, or empty bytes if the log cannot be read.

    `worker` must be a validated worker name, so that the path cannot escape `directory`.
    """
    try:
        with (Path(directory) / f"{worker}.log").open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(max(size - _TAIL_BYTES, 0))
            data = file.read(_TAIL_BYTES)
    except OSError:
        return b""
    if size > _TAIL_BYTES:
        _partial_line, _, data = data.partition(b"\n")
    return data

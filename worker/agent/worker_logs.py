"""Keeps copies of the workers' output in the state directory, as long as it has space for them."""

from __future__ import annotations

import asyncio
import shutil
import time
from concurrent.futures import Future
from pathlib import Path

from reknit._utils import state_files
from reknit._utils.state_files import LogFile, read_tail

from .decision import outages
from .decision.outages import Fault

# `tail` does not queue a read if the writer thread has been blocked for longer than this.
_MAX_BLOCKED_SECONDS = 5.0
_MAX_FILE_BYTES = 100 << 20


class WorkerLogs:
    """The files `<directory>/<worker>.log` of one node. No method blocks on the file system.

    All file operations run on the thread of `state_files.writer`. When the disk fills up, the log
    files are deleted to leave space for the job, and further output is not copied. Copying resumes
    once the probes that the agent starts with `refresh` have cleared the fault.

    Args:
        directory: The job's log directory. If it is None, the output is discarded.
        max_bytes: The size at which a file is rotated. The previous file gets the suffix `.1`.
    """

    def __init__(self, directory: Path | None, max_bytes: int = _MAX_FILE_BYTES) -> None:
        # The free space at the latest probe; None if it is unknown.
        self.free_bytes: int | None = None

        self._directory = directory
        self._max_bytes = max_bytes
        self._files: dict[str, LogFile] = {}
        self._fault: Fault | None = None
        self._probing: Future[None] | None = None

    @property
    def problem(self) -> str | None:
        """What is wrong with the state directory, or None if it works."""
        return outages.describe_fault(
            str(self._directory), self._fault, state_files.writer.blocked_seconds
        )

    @property
    def _is_full(self) -> bool:
        fault = self._fault
        return fault is not None and fault.is_full

    def path(self, worker: str) -> Path | None:
        """Return a worker's log file, or None if its output is not being copied."""
        file = self._files.get(worker)
        if file is None or self._is_full:
            return None
        return file.path

    def write(self, worker: str, data: bytes) -> None:
        """Append output to a worker's log file, which all processes with that worker ID share."""
        if self._directory is None or self._is_full:
            return
        if worker not in self._files:
            self._files[worker] = LogFile(
                self._directory / f"{worker}.log", self._max_bytes, self._on_error
            )
        self._files[worker].write(data)

    def close(self, worker: str) -> None:
        """Close a worker's log file until the next write."""
        if worker in self._files:
            self._files[worker].close()

    async def tail(self, worker: str) -> bytes:
        """Return the last lines of a worker's log file, or empty bytes if they are unavailable."""
        directory = self._directory
        if directory is None or state_files.writer.blocked_seconds > _MAX_BLOCKED_SECONDS:
            return b""
        return await asyncio.wrap_future(
            state_files.writer.call(lambda: read_tail(directory, worker))
        )

    def refresh(self) -> None:
        """Start to test the directory and measure its free space, unless a test is running."""
        if self._probing is None or self._probing.done():
            self._probing = state_files.writer.call(self._probe)

    def _probe(self) -> None:
        """Test the directory on the writer thread, and update `free_bytes` and the fault."""
        if self._directory is None:
            return
        try:
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            usage = shutil.disk_usage(self._directory)
            # Some FUSE file systems report zero for all sizes.
            self.free_bytes = usage.free if usage.total else None
            state_files.probe(self._directory)
        except OSError as error:
            self._on_error(error)
            return
        if outages.is_nearly_full(usage.free, usage.total):
            self._handle_fault("almost no space left on device", is_full=True)
        else:
            self._fault = outages.after_successful_probe(self._fault, time.monotonic())

    def _on_error(self, error: OSError) -> None:
        self._handle_fault(error.strerror or str(error), is_full=state_files.is_out_of_space(error))

    def _handle_fault(self, cause: str, *, is_full: bool) -> None:
        """Record a fault, and delete all log files if the disk has just become full."""
        was_full = self._is_full
        self._fault = Fault(cause, is_full, time.monotonic())
        if is_full and not was_full:
            for file in list(self._files.values()):
                file.delete()

"""Shows the output of workers on the console, copies it to log files, and keeps its last lines.

Nothing here blocks, because a paused terminal or a hung disk must not delay heartbeats or training.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import shutil
import sys
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from reknit._utils import state_files
from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.non_utf8_text import BYTES
from reknit._utils.state_files import LogFile, read_tail
from reknit.config.child_process_env import REDRAWN
from reknit.events.subjects import valid_name

from .decision import outages
from .decision.outages import Fault
from .last_lines import LastLines
from .lines import LineSplitter

_MAX_TRACEBACKS = 1000  # The number that the console remembers.
_MAX_TRACEBACK_LINES = 2000  # A longer traceback is printed even if it is a repetition.
_TAIL_LINES = 40
_MAX_TAIL_LINE_BYTES = 500
_MAX_PIPE_BYTES = 1 << 20  # One read of this size empties any pipe.
_CONGESTION_PAUSE = 0.05
_HOLD_SECONDS = 0.1  # The time that a script has to move its cursor back up.
_MAX_BLOCKED_SECONDS = 5.0  # No log is read if the file system has hung for longer.


class Console:
    """Writes prefixed lines in order. If its queue is full, it drops and counts them."""

    def __init__(self, node: str, out: BinaryIO | None = None, err: BinaryIO | None = None) -> None:
        self.writer = BackgroundWriter("console", max_bytes=16 << 20)
        self._node = node
        self._stdout = out or sys.stdout.buffer
        self._stderr = err or sys.stderr.buffer
        self._dropped = self._reported_dropped = 0
        self._seen: dict[bytes, bool] = {}  # An ordered set, with the most recent text last.

    def report(self, text: str) -> None:
        """Print a message of the agent."""
        for line in text.splitlines():
            self.line(self._node, line.encode(errors=BYTES), error=True)

    def line(self, source: str, text: bytes, *, error: bool) -> None:
        """Print a line after the name of the worker or node that has produced it."""
        self._offer(self._stderr if error else self._stdout, b"[%s] %s\n" % (source.encode(), text))

    def bar(self, source: str, text: bytes) -> None:
        """Pass the current text of a worker's progress bar to the launcher."""
        self._offer(self._stderr, b"%s[%s] %s\n" % (REDRAWN.encode(), source.encode(), text))

    def _offer(self, file: BinaryIO, data: bytes) -> None:
        write = partial(self._write, file, data)
        if not self.writer.offer(write, len(data)):
            self._dropped += 1

    def _write(self, file: BinaryIO, data: bytes) -> None:
        with suppress(OSError, ValueError):  # The terminal was closed or the launcher was killed.
            file.write(data)
            file.flush()
        if unreported := self._dropped - self._reported_dropped:
            self._reported_dropped += unreported
            self._stderr.write(b"[reknit] %d lines not shown, see the logs\n" % unreported)
            self._stderr.flush()

    def is_repetition(self, text: bytes) -> bool:
        """Remember a text, and return whether it was known, ignoring memory addresses."""
        key = re.sub(rb"0x[0-9a-fA-F]+", b"0x", text)
        was_seen = self._seen.pop(key, False)
        self._seen[key] = True
        if len(self._seen) > _MAX_TRACEBACKS:
            del self._seen[next(iter(self._seen))]
        return was_seen


class WorkerLogs:
    """The files `<directory>/<worker>.log`, which only the thread of `state_files.writer` touches.

    When the disk fills up, the files are deleted to leave space for the job. Copying resumes once
    `refresh` has cleared the fault.
    """

    def __init__(self, directory: Path, max_bytes: int = 100 << 20) -> None:
        self.free_bytes: int | None = None
        self.last_lines = LastLines()
        self._directory = directory
        self._max_bytes = max_bytes  # The size at which a file is rotated.
        self._files: dict[str, LogFile] = {}
        self._fault: Fault | None = None
        self._probing: Future[None] | None = None

    @property
    def problem(self) -> str | None:
        """What is wrong with the state directory, if anything."""
        blocked_seconds = state_files.writer.blocked_seconds
        return outages.describe_fault(str(self._directory), self._fault, blocked_seconds)

    @property
    def _is_full(self) -> bool:
        fault = self._fault
        return fault is not None and fault.is_full

    def path(self, worker: str) -> str:
        """Return the path of a worker's file, or "" if its output is not being copied."""
        file = self._files.get(worker)
        return str(file.path) if file and not self._is_full else ""

    def write(self, worker: str, data: bytes) -> None:
        """Append to the file that all processes of a worker share."""
        if self._is_full:
            return
        if worker not in self._files:
            path = self._directory / f"{worker}.log"
            self._files[worker] = LogFile(path, self._max_bytes, self._on_error)
        self._files[worker].write(data)

    def close(self, worker: str) -> None:
        """Close a worker's file until the next write."""
        if file := self._files.get(worker):
            file.close()

    async def tail(self, request: bytes) -> bytes:
        """Reply to the dashboard's request for the last lines of a worker."""
        worker = valid_name(request.decode(errors="replace"), "worker")
        if state_files.writer.blocked_seconds > _MAX_BLOCKED_SECONDS:
            return b""
        reading = state_files.writer.call(partial(read_tail, self._directory, worker))
        return await asyncio.wrap_future(reading)

    def refresh(self) -> None:
        """Start to test the directory and to measure its free space."""
        if not self._probing or self._probing.done():
            self._probing = state_files.writer.call(self._probe)

    def _probe(self) -> None:
        try:
            self._directory.mkdir(0o700, parents=True, exist_ok=True)
            total, _, free = shutil.disk_usage(self._directory)
            self.free_bytes = free if total else None  # Some FUSE file systems report only zeros.
            state_files.probe(self._directory)
            if outages.is_nearly_full(free, total):
                raise OSError(errno.ENOSPC, "almost no space left on device")
            self._fault = outages.after_successful_probe(self._fault, time.monotonic())
        except OSError as error:
            self._on_error(error)

    def _on_error(self, error: OSError) -> None:
        was_full = self._is_full
        is_full = state_files.is_out_of_space(error)
        self._fault = Fault(error.strerror or str(error), is_full, time.monotonic())
        if is_full and not was_full:
            for file in list(self._files.values()):
                file.delete()


class OutputPipe:
    """Reads a worker's stdout or stderr on the event loop, until EOF or `finish`.

    The console shows each traceback and each warning of reknit only once, because every worker and
    every replacement prints them. The log file contains everything.

    Attributes:
        forward: If set, this receives the raw output instead of the console, and `b""` at its end.
        is_congested: While this returns True, the output stays in the pipe.
    """

    def __init__(
        self, fd: int, worker: str, logs: WorkerLogs, console: Console, *, error: bool
    ) -> None:
        self.forward: Callable[[bytes], None] | None = None
        self.is_congested: Callable[[], bool] = lambda: False
        self._fd = fd
        self._copy = partial(logs.write, worker)
        self._remember = partial(logs.last_lines.add, worker)
        self._show = partial(console.line, worker, error=error)
        self._console = console
        self._show_bar = partial(console.bar, worker)
        self._splitter = LineSplitter()
        self._release_timer: asyncio.TimerHandle | None = None
        self._traceback: list[bytes] = []  # The lines of an incomplete traceback.
        self._tail: deque[bytes] = deque(maxlen=_TAIL_LINES)
        self._loop = asyncio.get_running_loop()
        os.set_blocking(fd, False)
        self._listen_after(0.0)

    @property
    def tail(self) -> str:
        """The last lines, for error reports."""
        return b"\n".join(self._tail).decode(errors="surrogateescape")

    def _listen_after(self, seconds: float) -> None:
        loop = self._loop
        loop.remove_reader(self._fd)
        self._timer = loop.call_later(seconds, loop.add_reader, self._fd, self._on_readable)

    def _on_readable(self) -> None:
        if self.is_congested():
            self._listen_after(_CONGESTION_PAUSE)
        elif not self.read():
            self.finish()

    def read(self) -> bool:
        """Process the available output, and return False at EOF."""
        try:
            data = os.read(self._fd, _MAX_PIPE_BYTES)
        except BlockingIOError:
            return True
        if not data:
            return False
        self._copy(data)
        if self.forward:
            self.forward(data)

        lines, bar = self._splitter.feed(data)
        for line in lines:
            self._on_line(line)
        if bar is not None and not self.forward:
            self._show_bar(bar)
        if not self._splitter.is_holding:
            self._cancel_release()
        elif not self._release_timer:
            self._release_timer = self._loop.call_later(_HOLD_SECONDS, self._release)
        return True

    def _release(self) -> None:
        self._cancel_release()
        for line in self._splitter.release():
            self._on_line(line)

    def _cancel_release(self) -> None:
        if self._release_timer:
            self._release_timer.cancel()
            self._release_timer = None

    def finish(self) -> None:
        """Leave the event loop, and process the rest, including a line without a newline."""
        self._timer.cancel()
        self._loop.remove_reader(self._fd)
        self.read()
        self._cancel_release()
        for line in self._splitter.finish():
            self._on_line(line)
        self._show_traceback()
        if self.forward:
            self.forward(b"")

    def _on_line(self, line: bytes) -> None:
        self._tail.append(line[:_MAX_TAIL_LINE_BYTES])
        self._remember(line)
        if self.forward:
            return
        if line == b"Traceback (most recent call last):":
            self._show_traceback()
            self._traceback.append(line)
        elif self._traceback:
            self._traceback.append(line)
            # Stack frames are indented. The exception is not, and it ends the traceback.
            is_complete = line and not line.startswith(b" ")
            if is_complete and self._console.is_repetition(b"\n".join(self._traceback)):
                self._traceback = [line + b" (same error again; see the log)"]
            if is_complete or len(self._traceback) >= _MAX_TRACEBACK_LINES:
                self._show_traceback()
        elif not (line.startswith(b"reknit: ") and self._console.is_repetition(line)):
            self._show(line)

    def _show_traceback(self) -> None:
        for line in self._traceback:
            self._show(line)
        self._traceback = []

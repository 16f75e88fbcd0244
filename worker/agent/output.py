"""Shows the output of workers on the console, writes it to logs, and keeps its last lines."""

from __future__ import annotations

import os
import re
import sys
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, BinaryIO

from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.non_utf8_text import BYTES

if TYPE_CHECKING:  # The agent imports asyncio only after it has started the forkserver.
    from .worker_logs import WorkerLogs

# --- The console ---
# A blocked reader (Ctrl-S, a full pipe) must not delay heartbeats or training. Lines that do not
# fit in the buffer are dropped and counted. The workers' log files still contain all lines.


_MAX_QUEUED_BYTES = 16 << 20


class Console:
    """Writes prefixed lines to stdout and stderr, in order, from a background thread."""

    def __init__(self, out: BinaryIO | None = None, err: BinaryIO | None = None) -> None:
        self._stdout = out or sys.stdout.buffer
        self._stderr = err or sys.stderr.buffer
        self._writer = BackgroundWriter("console", _MAX_QUEUED_BYTES)
        self._dropped = 0
        self._reported_dropped = 0

    def line(self, source: str, text: bytes, *, error: bool) -> None:
        """Queue a line, prefixed with the name of the worker or node that produced it."""
        data = b"[%s] %s\n" % (source.encode(), text)
        file = self._stderr if error else self._stdout
        if not self._writer.offer(lambda: self._write(file, data), len(data)):
            self._dropped += 1

    def report(self, source: str, text: str) -> None:
        """Print a message from the agent on stderr, with a prefix on each line."""
        for line in text.splitlines():
            self.line(source, line.encode(errors=BYTES), error=True)

    def close(self, seconds: float) -> None:
        """Wait up to `seconds` for the queued output to be written."""
        self._writer.flush(seconds)

    def _write(self, file: BinaryIO, data: bytes) -> None:
        self._write_one(file, data)
        if unreported := self._dropped - self._reported_dropped:
            self._reported_dropped += unreported
            notice = b"[reknit] %d lines not shown, see the logs\n" % unreported
            self._write_one(self._stderr, notice)

    def _write_one(self, file: BinaryIO, data: bytes) -> None:
        try:
            file.write(data)
            file.flush()
        except (OSError, ValueError):
            # The terminal was closed or the launcher was killed. Training continues, and the log
            # files have the output.
            return


# --- Deduplication of tracebacks ---
# Repeated tracebacks are shortened on the console. Repeated "reknit: " warnings are dropped,
# because every worker and every replacement prints them. The workers' log files contain everything.
# A node has one `SeenTracebacks`, and each output stream has one `TracebackFilter`.


_TRACEBACK_HEADER = b"Traceback (most recent call last):"
_REKNIT_PREFIX = b"reknit: "
_MAX_TRACEBACK_LINES = 2000
"""Maximum number of traceback lines to buffer.

Longer tracebacks are printed without deduplication.
"""
_MAX_TRACEBACKS = 1000
"""Number of tracebacks to remember for deduplication. The oldest is evicted first."""
_ADDRESS = re.compile(rb"0x[0-9a-fA-F]+")


class SeenTracebacks:
    """The tracebacks and reknit warnings that have been printed, ignoring memory addresses."""

    def __init__(self) -> None:
        self._tracebacks: dict[bytes, None] = {}  # An ordered set, with the most recent last.

    def note(self, data: bytes) -> bool:
        """Record a traceback or a warning, and return whether it is new."""
        key = _ADDRESS.sub(b"0x", data)
        is_new = key not in self._tracebacks
        self._tracebacks.pop(key, None)
        self._tracebacks[key] = None
        if len(self._tracebacks) > _MAX_TRACEBACKS:
            least_recent = next(iter(self._tracebacks))
            del self._tracebacks[least_recent]
        return is_new


class TracebackFilter:
    """Filters one output stream, replacing each repeated traceback with a single line."""

    def __init__(self, seen: SeenTracebacks) -> None:
        self._seen = seen
        self._buffered: list[bytes] = []

    def take(self, line: bytes) -> list[bytes]:
        """Process the next line of a worker's output, and return the lines to print.

        The lines of a traceback are buffered until the traceback is complete.
        """
        if line == _TRACEBACK_HEADER:
            incomplete = self.flush()
            self._buffered = [line]
            return incomplete
        if not self._buffered:
            is_repeated_warning = line.startswith(_REKNIT_PREFIX) and not self._seen.note(line)
            return [] if is_repeated_warning else [line]

        self._buffered.append(line)
        # Stack frames are indented. The exception line is not, and it ends the traceback.
        if line and not line.startswith(b" "):
            return self._deduplicate(line)
        if len(self._buffered) >= _MAX_TRACEBACK_LINES:
            return self.flush()
        return []

    def flush(self) -> list[bytes]:
        """Return and clear the buffered lines of an incomplete traceback."""
        buffered = self._buffered
        self._buffered = []
        return buffered

    def _deduplicate(self, error: bytes) -> list[bytes]:
        lines = self.flush()
        if self._seen.note(b"\n".join(lines)):
            return lines
        # The summary at the end of the run reports the number of occurrences across all nodes.
        return [error + b" (same error again; see the log)"]


# --- Pipes ---


TAIL_LINES = 40
_MAX_TAIL_LINE_BYTES = 500
"""Maximum length in bytes of a line in the stderr tail."""
_MAX_LINE_BYTES = 64 * 1024
_MAX_READ_BYTES = 256 * 1024
"""Maximum number of bytes to read from one pipe before returning to the event loop."""
_MAX_PIPE_BYTES = 1024 * 1024
"""Maximum capacity of a pipe in bytes, which bounds the unread output of a process that has
exited.
"""


class _LineSplitter:
    """Splits a stream that arrives in arbitrary chunks into lines."""

    def __init__(self) -> None:
        self._partial_line = b""
        self._is_after_carriage_return = False

    def feed(self, data: bytes) -> list[bytes]:
        """Return the lines that a chunk completes."""
        if self._is_after_carriage_return:
            data = data.removeprefix(b"\n")
        self._is_after_carriage_return = data.endswith(b"\r")
        # Treat \r as a line break. Otherwise a progress bar would not appear until it has finished.
        data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
        lines = (self._partial_line + data).split(b"\n")
        self._partial_line = lines.pop()
        if len(self._partial_line) > _MAX_LINE_BYTES:
            lines += self.flush()
        return lines

    def flush(self) -> list[bytes]:
        """Return and clear the incomplete line, if there is one."""
        rest = self._partial_line
        self._partial_line = b""
        return [rest] if rest else []


class OutputPipe:
    """Reads one output stream of a worker process from a non-blocking pipe."""

    def __init__(
        self,
        fd: int,
        source: str,
        logs: WorkerLogs,
        console: Console,
        *,
        error: bool,
        seen: SeenTracebacks | None = None,
    ) -> None:
        self.fd = fd
        self.ended = False
        self.forward: Callable[[bytes], None] | None = None
        """If set, a callback that receives the worker's output instead of the console.

        It receives `b""` at EOF, and again in `finish`.
        """
        self._source = source
        self._logs = logs
        self._console = console
        self._is_stderr = error
        self._lines = _LineSplitter()
        if seen is None:
            seen = SeenTracebacks()
        self._tracebacks = TracebackFilter(seen)
        self._tail: deque[bytes] = deque(maxlen=TAIL_LINES)

    @property
    def tail(self) -> str:
        """The last lines that the worker wrote to stderr, for error reports."""
        return b"\n".join(self._tail).decode(errors=BYTES)

    def read(self, *, everything: bool = False) -> None:
        """Read the available output from the worker's pipe.

        Set `everything` to drain it after the worker has exited.
        """
        bytes_read = 0
        limit = _MAX_PIPE_BYTES if everything else _MAX_READ_BYTES
        while not self.ended and bytes_read < limit:
            try:
                data = os.read(self.fd, 64 * 1024)
            except BlockingIOError:
                return
            except OSError:
                data = b""
            if not data:
                self.ended = True
                self._end()
                return
            bytes_read += len(data)
            self._logs.write(self._source, data)
            if self.forward is not None:
                self.forward(data)
            for line in self._lines.feed(data):
                self._on_line(line)

    def finish(self) -> None:
        """Read the worker's remaining output, including a final line without a newline."""
        with suppress(OSError):
            self.read(everything=True)
        self._end()

    def _end(self) -> None:
        for line in self._lines.flush():
            self._on_line(line)
        self._show(self._tracebacks.flush())
        if self.forward is not None:
            self.forward(b"")

    def _on_line(self, line: bytes) -> None:
        if self.forward is None:
            self._show(self._tracebacks.take(line))
        if self._is_stderr:
            self._tail.append(line[:_MAX_TAIL_LINE_BYTES])

    def _show(self, lines: list[bytes]) -> None:
        for line in lines:
            self._console.line(self._source, line, error=self._is_stderr)

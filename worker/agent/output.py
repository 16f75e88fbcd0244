"""Handles the output of workers: shows it on the console, writes it to log files, and keeps its last lines."""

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

# ---------------------------------------------------------------------------------------------------------- The console
# A blocked reader (Ctrl-S, a full pipe) must not delay heartbeats or training. Lines that do not
# fit in the buffer are dropped and counted. The workers' log files still contain all lines.


_MAX_QUEUED_BYTES = 16 << 20


class Console:
    """Writes prefixed lines to stdout and stderr from a background thread, preserving their order."""

    def __init__(self, out: BinaryIO | None = None, err: BinaryIO | None = None) -> None:
        self._files = {False: out or sys.stdout.buffer, True: err or sys.stderr.buffer}
        self._writer = BackgroundWriter("console", _MAX_QUEUED_BYTES)
        self._dropped = 0
        self._reported_dropped = 0

    def line(self, source: str, text: bytes, *, error: bool) -> None:
        """Queue one line for the console, prefixed with the name of the worker or node that produced it."""
        whole = b"[%s] %s\n" % (source.encode(), text)
        if not self._writer.offer(lambda: self._write(self._files[error], whole), len(whole)):
            self._dropped += 1

    def report(self, source: str, text: str) -> None:
        """Print a message from the agent on stderr, with a prefix on each line."""
        for line in text.splitlines():
            self.line(source, line.encode(errors=BYTES), error=True)

    def close(self, seconds: float) -> None:
        """Wait up to `seconds` for the queued output to be written."""
        self._writer.flush(seconds)

    def _write(self, file: BinaryIO, whole: bytes) -> None:
        self._write_one(file, whole)
        if unreported := self._dropped - self._reported_dropped:
            self._reported_dropped += unreported
            self._write_one(
                self._files[True], b"[reknit] %d lines not shown, see the logs\n" % unreported
            )

    def _write_one(self, file: BinaryIO, whole: bytes) -> None:
        try:
            file.write(whole)
            file.flush()
        except (OSError, ValueError):
            # The terminal was closed or the launcher was killed. Training continues, and the log
            # files have the output.
            return


# ------------------------------------------------------------------------------------------ Deduplication of tracebacks
# Repeated tracebacks are shortened on the console. Repeated "reknit: " warnings are dropped,
# because every worker and every replacement prints them. The workers' log files contain everything.
#
#     seen = SeenTracebacks()                     one per node
#     stream = TracebackFilter(seen)              one per output stream
#     for line in …: show(*stream.take(line))
#     show(*stream.rest())                        at the end of the stream


_HEAD = b"Traceback (most recent call last):"
_REKNIT_PREFIX = b"reknit: "
_MAX_TRACEBACK_LINES = 2000
"""Maximum number of traceback lines to buffer.

Longer tracebacks are printed without deduplication.
"""
_MAX_TRACEBACKS = 1000
"""Number of tracebacks to remember for deduplication. The oldest is evicted first."""
_ADDRESS = re.compile(rb"0x[0-9a-fA-F]+")


class SeenTracebacks:
    """The set of tracebacks that have been printed, ignoring memory addresses in them."""

    def __init__(self) -> None:
        self._known: dict[bytes, None] = {}

    def note(self, whole: bytes) -> bool:
        """Record a traceback, and return whether it is new."""
        key = _ADDRESS.sub(b"0x", whole)
        new = key not in self._known
        self._known.pop(key, None)
        self._known[key] = None
        if len(self._known) > _MAX_TRACEBACKS:
            del self._known[next(iter(self._known))]
        return new


class TracebackFilter:
    """Filters one output stream, replacing each repeated traceback with a single line."""

    def __init__(self, seen: SeenTracebacks) -> None:
        self._seen = seen
        self._held: list[bytes] = []

    def take(self, line: bytes) -> list[bytes]:
        """Process the next line of a worker's output, and return the lines to print.

        The lines of a traceback are buffered until the traceback is complete.
        """
        if not self._held:
            if line != _HEAD:
                return (
                    [line] if not line.startswith(_REKNIT_PREFIX) or self._seen.note(line) else []
                )
            self._held = [line]
            return []
        if line == _HEAD:
            held = self._held
            self._held = [line]
            return held
        self._held.append(line)
        # Stack frames are indented. The exception line is not, and it ends the traceback.
        if line and not line.startswith(b" "):
            return self._ended(line)
        return self.rest() if len(self._held) >= _MAX_TRACEBACK_LINES else []

    def rest(self) -> list[bytes]:
        """Return and clear the buffered lines of an incomplete traceback."""
        held = self._held
        self._held = []
        return held

    def _ended(self, error: bytes) -> list[bytes]:
        whole = self.rest()
        # The summary at the end of the run reports the number of occurrences across all nodes.
        return (
            whole
            if self._seen.note(b"\n".join(whole))
            else [error + b" (same error again; see the log)"]
        )


# ---------------------------------------------------------------------------------------------------------------- Pipes


TAIL_LINES = 40
_TAIL_LINE = 500
"""Maximum length in bytes of a line in the stderr tail."""
_LONGEST_LINE = 64 * 1024
_MAX_READ = 256 * 1024
"""Maximum number of bytes to read from one pipe before returning to the event loop."""
_PIPE = 1024 * 1024
"""Maximum capacity of a pipe in bytes, which bounds the unread output of a process that has
exited.
"""


class Output:
    """Reads one output stream of a worker process from a non-blocking pipe."""

    def __init__(
        self,
        fd: int,
        source: str,
        logs: WorkerLogs,
        display: Console,
        *,
        error: bool,
        seen: SeenTracebacks | None = None,
    ) -> None:
        self.fd = fd
        self.ended = False
        self.forward: Callable[[bytes], None] | None = None
        """If set, a callback that receives the worker's output instead of the console, and `b""` at
        EOF.
        """
        self._source = source
        self._logs = logs
        self._display = display
        self._error = error
        self._rest = b""
        self._tracebacks = TracebackFilter(seen if seen is not None else SeenTracebacks())
        self._tail: deque[bytes] = deque(maxlen=TAIL_LINES)

    @property
    def tail(self) -> str:
        """The last lines that the worker wrote to stderr, for error reports."""
        return b"\n".join(self._tail).decode(errors=BYTES)

    def read(self, *, everything: bool = False) -> None:
        """Read the available output from the worker's pipe.

        Set `everything` to drain it after the worker has exited.
        """
        taken = 0
        while not self.ended and taken < (_PIPE if everything else _MAX_READ):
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
            taken += len(data)
            self._logs.write(self._source, data)
            if self.forward is not None:
                self.forward(data)
            self._split(data)

    def finish(self) -> None:
        """Read the worker's remaining output, including a final line without a newline."""
        with suppress(OSError):
            self.read(everything=True)
        self._end()

    def _split(self, data: bytes) -> None:
        # Treat \r as a line break. Otherwise a progress bar would not appear until it has finished.
        lines = (self._rest + data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")).split(b"\n")
        self._rest = lines.pop()
        for line in lines:
            self._take(line)
        if len(self._rest) > _LONGEST_LINE:
            self._flush()

    def _flush(self) -> None:
        if self._rest:
            rest = self._rest
            self._rest = b""
            self._take(rest)

    def _end(self) -> None:
        self._flush()
        self._show(self._tracebacks.rest())
        if self.forward is not None:
            self.forward(b"")

    def _take(self, line: bytes) -> None:
        if self.forward is None:
            self._show(self._tracebacks.take(line))
        if self._error:
            self._tail.append(line[:_TAIL_LINE])

    def _show(self, lines: list[bytes]) -> None:
        for line in lines:
            self._display.line(self._source, line, error=self._error)

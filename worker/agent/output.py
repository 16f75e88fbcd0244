"""Handles the output of workers: shows it on the console, writes it to log files, and keeps its last lines."""

from __future__ import annotations

import os
import re
import sys
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from reknit.runtime.non_utf8_text import BYTES

# ---------------------------------------------------------------------------------------------------------- The console
# A reader that stands still (Ctrl-S, a full pipe) must not hold up heartbeats or training: lines that do not fit are
# dropped and counted. The workers' logs hold all of them.


_LIMIT = 4 * 1024 * 1024
"""Bytes that may wait."""


class Console:
    """Prefixed lines, in order over both streams."""

    def __init__(self, out: BinaryIO | None = None, err: BinaryIO | None = None) -> None:
        self._files = {False: out or sys.stdout.buffer, True: err or sys.stderr.buffer}
        self._queue: deque[tuple[bool, bytes]] = deque()
        self._waiting = 0
        self._dropped = 0
        self._closed = False
        self._ready = threading.Condition()
        self._thread = threading.Thread(target=self._write, name="display", daemon=True)
        self._thread.start()

    def line(self, who: str, text: bytes, *, error: bool) -> None:
        """Show one line of somebody."""
        whole = b"[%s] %s\n" % (who.encode(), text)
        with self._ready:
            if self._waiting + len(whole) > _LIMIT:
                self._dropped += 1
                return
            self._put(error, whole)

    def say(self, who: str, text: str) -> None:
        """Show the agent's own words on stderr, each line of them."""
        for line in text.splitlines():
            self.line(who, line.encode(errors=BYTES), error=True)

    def close(self, seconds: float) -> None:
        """Write what waits and end; gives up after so many seconds."""
        with self._ready:
            self._closed = True
            self._ready.notify()
        self._thread.join(seconds)

    def _put(self, error: bool, whole: bytes) -> None:
        self._queue.append((error, whole))
        self._waiting += len(whole)
        self._ready.notify()

    def _write(self) -> None:
        while True:
            with self._ready:
                while not self._queue and not self._closed:
                    self._ready.wait()
                batch, self._queue = self._queue, deque()
                self._waiting = 0
                if self._dropped:
                    batch.append((True, b"[reknit] %d lines not shown, see the logs\n" % self._dropped))
                    self._dropped = 0
                if not batch:
                    return
            for error, whole in batch:
                self._write_one(self._files[error], whole)

    def _write_one(self, file: BinaryIO, whole: bytes) -> None:
        try:
            file.write(whole)
            file.flush()
        except (OSError, ValueError):
            # nobody reads any more (a closed terminal, a launcher that was killed): training goes on, the logs have it
            return


# ------------------------------------------------------------------------------------------ Deduplication of tracebacks
# So is what reknit itself has to say of a script: each worker finds it, and each that takes another one's place.
#
#     seen = SeenTracebacks()                               one a node
#     stream = TracebackFilter(seen)                   one a stream of a process
#     for line in …: show(*stream.take(line))
#     show(*stream.rest())                        when the stream ends
#
# The workers' logs hold all of them.


_HEAD = b"Traceback (most recent call last):"
_OURS = b"reknit: "
_MAX_TRACEBACK_LINES = 2000
"""Lines of a traceback beyond which it is shown as it comes."""
_MAX_TRACEBACKS = 1000
"""Tracebacks that are remembered; then the oldest is forgotten."""
_ADDRESS = re.compile(rb"0x[0-9a-fA-F]+")


class SeenTracebacks:
    """The tracebacks that were there, whatever the addresses in them."""

    def __init__(self) -> None:
        self._known: dict[bytes, None] = {}

    def note(self, whole: bytes) -> bool:
        """Note a traceback; False if it was there before."""
        key = _ADDRESS.sub(b"0x", whole)
        new = key not in self._known
        self._known.pop(key, None)
        self._known[key] = None
        if len(self._known) > _MAX_TRACEBACKS:
            del self._known[next(iter(self._known))]
        return new


class TracebackFilter:
    """One stream's lines, its repeated tracebacks made short."""

    def __init__(self, seen: SeenTracebacks) -> None:
        self._seen = seen
        self._held: list[bytes] = []

    def take(self, line: bytes) -> list[bytes]:
        """Take the next line; returns what is to be shown now."""
        if not self._held:
            if line != _HEAD:
                return [line] if not line.startswith(_OURS) or self._seen.note(line) else []
            self._held = [line]
            return []
        if line == _HEAD:
            held, self._held = self._held, [line]
            return held
        self._held.append(line)
        # the calls are indented; the exception is not, and ends it
        if line and not line.startswith(b" "):
            return self._ended(line)
        return self.rest() if len(self._held) >= _MAX_TRACEBACK_LINES else []

    def rest(self) -> list[bytes]:
        """Return what was held back for its end, which does not come."""
        held, self._held = self._held, []
        return held

    def _ended(self, error: bytes) -> list[bytes]:
        whole = self.rest()
        # how often is told once, at the end of the run, of all nodes together
        return whole if self._seen.note(b"\n".join(whole)) else [error + b" (same error again; see the log)"]


# -------------------------------------------------------------------------------------------------- Log files and pipes


TAIL_LINES = 40
_TAIL_LINE = 500
"""Bytes of a line that the tail keeps."""
_LONGEST_LINE = 64 * 1024
_AT_ONCE = 256 * 1024
"""Bytes read before others get their turn."""
_PIPE = 1024 * 1024
"""No pipe holds more: what comes after is not of the process that has ended, but of one that it left behind."""


class Log:
    """`<log_dir>/<worker>.log`, appended by all processes of a worker id; without a directory nothing is kept.

    After `most` bytes (0: never) it is begun anew; the one before stays beside it, as `.1`.
    """

    def __init__(self, directory: str, worker: str, most: int = 0) -> None:
        self._most = most
        self._size = 0
        self.path = str(Path(directory) / f"{worker}.log") if directory else ""
        self._trouble = ""
        self._told = False
        self._file: int | None = None
        if self.path:
            try:
                Path(directory).mkdir(0o700, parents=True, exist_ok=True)
                self._open()
            except OSError as error:
                self._trouble = f"no log {self.path}: {error}"

    def trouble(self) -> str:
        """Return, once, why the log is missing or not whole; empty otherwise."""
        if self._told or not self._trouble:
            return ""
        self._told = True
        return self._trouble

    def write(self, data: bytes) -> None:
        """Append; a full disk does not stop anything, see `trouble`."""
        if self._most and self._size + len(data) > self._most:
            self._begin_anew()
        self._size += len(data)
        while self._file is not None and data:
            try:
                data = data[os.write(self._file, data) :]
            except OSError as error:
                self._trouble = self._trouble or f"log {self.path} is not whole: {error}"
                return

    def _open(self) -> None:
        self._file = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._size = os.fstat(self._file).st_size

    def _begin_anew(self) -> None:
        """Put the file aside, in the place of the one that was put aside before; if that fails it goes on to grow."""
        self._size = 0
        if self._file is None:
            return
        try:
            Path(self.path).replace(f"{self.path}.1")
            os.close(self._file)
            self._file = None
            self._open()
        except OSError as error:
            self._trouble = self._trouble or f"log {self.path} cannot be begun anew: {error}"

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


class Output:
    """One stream of one process, from our end of its pipe, which does not block."""

    def __init__(
        self, fd: int, who: str, log: Log, display: Console, *, error: bool, seen: SeenTracebacks | None = None
    ) -> None:
        self.fd = fd
        self.ended = False
        self.forward: Callable[[bytes], None] | None = None
        """If set, receives the output instead of the display, and an empty chunk at the end of the stream."""
        self._who, self._log, self._display, self._error = who, log, display, error
        self._rest = b""
        self._tracebacks = TracebackFilter(seen if seen is not None else SeenTracebacks())
        self._tail: deque[bytes] = deque(maxlen=TAIL_LINES)

    @property
    def tail(self) -> str:
        """The last lines."""
        return b"\n".join(self._tail).decode(errors=BYTES)

    def read(self, *, everything: bool = False) -> None:
        """Take what the pipe holds; `everything`: until it is empty, for a process that has ended."""
        taken = 0
        while not self.ended and taken < (_PIPE if everything else _AT_ONCE):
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
            self._log.write(data)
            if self.forward is not None:
                self.forward(data)
            self._split(data)

    def stop_forwarding(self) -> None:
        """Forward what the pipe holds, and show all later output on the display."""
        self.finish()
        self.forward = None

    def finish(self) -> None:
        """Take what is left, with a last line that has no end."""
        with suppress(OSError):
            self.read(everything=True)
        self._end()

    def _split(self, data: bytes) -> None:
        # a progress bar ends its lines with \r: shown like others, or nothing of it would come before its end
        lines = (self._rest + data.replace(b"\r\n", b"\n").replace(b"\r", b"\n")).split(b"\n")
        self._rest = lines.pop()
        for line in lines:
            self._take(line)
        if len(self._rest) > _LONGEST_LINE:
            self._flush()

    def _flush(self) -> None:
        if self._rest:
            rest, self._rest = self._rest, b""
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
            self._display.line(self._who, line, error=self._error)

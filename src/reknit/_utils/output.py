"""All terminal output of the CLI. Data goes to stdout, and everything else goes to stderr.

`Screen` displays a running job. Colors are used only on a terminal, and never if NO_COLOR is set.
Output to a closed pipe or terminal is discarded, so that the command keeps running.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import math
import os
import stat
import sys
import threading
from collections.abc import Iterable, Sequence
from typing import Any, Literal, TextIO

import msgspec
from rich.cells import cell_len, set_cell_size

from .errors import ReknitError
from .non_utf8_text import SURROGATE

Color = Literal["", "red", "green", "yellow", "cyan", "dim", "bold"]
_CODES = {"red": "31", "green": "32", "yellow": "33", "cyan": "36", "dim": "2", "bold": "1"}
_MAX_QUEUED_LINES = 100_000
_MAX_BATCH_LINES = 1000
_ERASE_LINE = "\r\x1b[2K"
_STATES_BY_COLOR: dict[Color, tuple[str, ...]] = {
    "green": ("ok", "completed", "running", "cleared"),
    "yellow": (
        "warn",
        "warning",
        "degraded",
        "paused",
        "stopped",
        "interrupted",
        "unknown",
        "raised",
    ),
    "cyan": ("starting",),
    "red": ("fail", "failed", "critical"),
}
_COLOR_OF = {word: color for color, words in _STATES_BY_COLOR.items() for word in words}


def is_terminal(stream: TextIO) -> bool:
    """Return True if the stream is a terminal that can redraw a line."""
    try:
        return stream.isatty() and os.environ.get("TERM") != "dumb"
    except ValueError:  # The stream is closed.
        return False


def paint(text: str, color: Color, stream: TextIO) -> str:
    """Wrap the text in ANSI color codes if colors are enabled for the stream."""
    if not color or not is_terminal(stream) or os.environ.get("NO_COLOR"):
        return text
    return f"\x1b[{_CODES[color]}m{text}\x1b[0m"


def data(text: str) -> None:
    """Write data to stdout, followed by a newline."""
    _write(sys.stdout, text + "\n")


def note(text: str) -> None:
    """Write an informational message to stderr."""
    _write(sys.stderr, f"reknit: {text}\n")


def warn(text: str) -> None:
    """Write a warning to stderr."""
    _write(sys.stderr, paint(f"reknit: {text}\n", "yellow", sys.stderr))


def fail(error: ReknitError) -> None:
    """Write an error and its hint to stderr."""
    _write(sys.stderr, f"{paint('error:', 'red', sys.stderr)} {error}\n")
    if error.hint:
        _write(sys.stderr, f"  {error.hint}\n")


def document(value: Any) -> None:
    """Write a value to stdout as an indented JSON document. Structs become objects."""
    data(_json(value, indent=2))


def line(value: Any) -> None:
    """Write a value to stdout as a single line of JSON, and flush it."""
    data(_json(value))


def _json(value: Any, indent: int | None = None) -> str:
    text = json.dumps(plain(value), indent=indent, ensure_ascii=False, allow_nan=False)
    # Lone surrogates stand for non-UTF-8 bytes in names. Escaping them keeps the JSON valid and the
    # name recoverable.
    return SURROGATE.sub(lambda match: f"\\u{ord(match[0]):04x}", text)


def plain(value: Any) -> Any:
    """Convert a value to JSON-compatible built-in types. NaN and infinities become strings."""
    return _finite(msgspec.to_builtins(value, str_keys=True, enc_hook=_scalar))


def _scalar(value: Any) -> Any:
    """Convert a NumPy scalar to a Python number, and any other object to a string."""
    return value.item() if hasattr(value, "item") else str(value)


def _finite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _finite(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(part) for part in value]
    if isinstance(value, float) and not math.isfinite(value):
        return str(value)
    return value


def table(columns: Sequence[str], rows: Iterable[Sequence[object]]) -> None:
    """Print a table to stdout with aligned columns.

    Values are never truncated, and states such as `failed` are colored. A table of rich would wrap
    them at the terminal's width and pad the ends of lines, which hinders `grep` and copying.
    """
    texts = [[str(cell) for cell in row] for row in rows]
    headings = [column.upper() for column in columns]
    widths = [max(map(cell_len, column)) for column in zip(headings, *texts, strict=True)]

    def align(row: Sequence[str]) -> str:
        cells = [
            paint(text, _COLOR_OF.get(text, ""), sys.stdout) + " " * (width - cell_len(text))
            for text, width in zip(row, widths, strict=True)
        ]
        return "  ".join(cells).rstrip()

    data(paint(align(headings), "dim", sys.stdout))
    for row in texts:
        data(align(row))


def _write(stream: TextIO, text: str) -> None:
    try:
        stream.write(text)
        stream.flush()
    except (OSError, ValueError):
        _redirect_to_null(stream)


def _redirect_to_null(stream: TextIO) -> None:
    """Redirect a broken stream to /dev/null, so that later writes and flushes do not fail."""
    with contextlib.suppress(OSError, ValueError, AttributeError):
        null = os.open(os.devnull, os.O_WRONLY)
        os.dup2(null, stream.fileno())
        os.close(null)


class Screen:
    """Displays the output of a run.

    On a terminal, lines scroll above a status line that holds the progress bar. `rich.live`
    would send the workers' stdout to the status line's stream, and leave the cursor hidden after a
    SIGKILL. Its import also takes about 30 ms.

    A background thread does the writing, so a blocked terminal (Ctrl-S, a pager) never blocks the
    run. If more than 100,000 lines are queued, the oldest are dropped and counted. The constructor
    starts the thread, and the owner must call `close`, or the last lines may be lost at exit.

    Callers add lines to `_queued_lines` and set the desired `_status` while holding `_changed`.
    Only the background thread uses `_drawn_status`, the status line that is currently on the
    terminal.
    """

    def __init__(self) -> None:
        # With `reknit run | tee`, another process writes to the terminal, and would corrupt the
        # status line.
        self._on_terminal = is_terminal(sys.stderr) and not _is_pipe(sys.stdout)
        self._queued_lines: collections.deque[tuple[TextIO, str]] = collections.deque()
        self._status = ""
        self._drawn_status = ""
        self._dropped = 0
        self._changed = threading.Condition()
        self._closing = False
        self._thread = threading.Thread(target=self._work, name="screen", daemon=True)
        self._thread.start()

    @property
    def live(self) -> bool:
        """Whether the progress bar can be drawn, which needs the foreground of a terminal."""
        return self._on_terminal and _in_foreground()

    @property
    def width(self) -> int:
        """The number of terminal columns available to the progress bar.

        The last column is left empty to avoid wrapping.
        """
        return max(1, _width() - 1)

    @property
    def unicode(self) -> bool:
        """Whether the terminal's encoding has line-drawing characters."""
        return (sys.stderr.encoding or "").lower().startswith("utf")

    def out(self, text: str) -> None:
        """Queue a line of worker output to be printed to stdout."""
        self._put(sys.stdout, text)

    def err(self, text: str) -> None:
        """Queue a line of worker output to be printed to stderr."""
        self._put(sys.stderr, text)

    def note(self, text: str, color: Color = "") -> None:
        """Queue a message to be printed to stderr with the prefix `reknit:`."""
        self._put(sys.stderr, paint(f"reknit: {text}", color, sys.stderr))

    def status(self, text: str) -> None:
        """Set the text of the progress line at the bottom of the terminal.

        Has no effect if there is no terminal.
        """
        with self._changed:
            text = text if self.live else ""
            if text != self._status:
                self._status = text
                self._changed.notify()

    def close(self, within: float = 2.0) -> None:
        """Erase the progress bar and print the queued lines, waiting for up to `within` seconds."""
        with self._changed:
            self._closing = True
            self._status = ""
            self._changed.notify()
        self._thread.join(within)

    def _put(self, stream: TextIO, text: str) -> None:
        with self._changed:
            if len(self._queued_lines) >= _MAX_QUEUED_LINES:
                self._queued_lines.popleft()
                self._dropped += 1
            self._queued_lines.append((stream, text))
            self._changed.notify()

    def _work(self) -> None:
        while True:
            with self._changed:
                while not (
                    self._queued_lines or self._status != self._drawn_status or self._closing
                ):
                    self._changed.wait()
                count = min(len(self._queued_lines), _MAX_BATCH_LINES)
                batch = [self._queued_lines.popleft() for _ in range(count)]
                status = self._status
                dropped = self._dropped
                self._dropped = 0
                finished = self._closing and not self._queued_lines

            if dropped:
                notice = f"dropped {dropped} lines because the output was blocked"
                batch.append((sys.stderr, f"reknit: {notice}; see the log files"))
            self._show(batch, status)
            if finished:
                return

    def _show(self, batch: list[tuple[TextIO, str]], status: str) -> None:
        """Erase the status line if necessary, print a batch of lines, and draw `status` below."""
        must_redraw = bool(batch) or status != self._drawn_status
        if self._drawn_status and must_redraw:
            _write(sys.stderr, _ERASE_LINE)
            self._drawn_status = ""
        for stream, lines in itertools.groupby(batch, key=lambda entry: entry[0]):
            _write(stream, "".join(text + "\n" for _, text in lines))
        if status and status != self._drawn_status:
            width = min(cell_len(status), self.width)
            _write(sys.stderr, set_cell_size(status, width))
        self._drawn_status = status


def _is_pipe(stream: TextIO) -> bool:
    try:
        return stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode)
    except (OSError, ValueError):
        return False


def _in_foreground() -> bool:
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except (OSError, ValueError):
        return True  # Job control applies only to the controlling terminal.


def _width() -> int:
    try:
        return os.get_terminal_size(sys.stderr.fileno()).columns or 80
    except (OSError, ValueError):
        return 80

"""Separates the lines of a worker's output from the progress bars that it redraws."""

from __future__ import annotations

import re

_CURSOR_UP = b"\x1b[A"
_ROW_CHANGE = re.compile(rb"(\n|\x1b\[A)")
_MAX_LINE_BYTES = 64 << 10


class LineSplitter:
    """Follows the cursor like a terminal, so that overwritten text does not become a line.

    tqdm draws a nested bar by moving down with newlines, and then up again. A row that is empty or
    has a bar therefore becomes a line only when other text follows it, or at `release`.
    """

    def __init__(self) -> None:
        self._row = b""
        self._rows_above: list[bytes] = []

    @property
    def is_holding(self) -> bool:
        """Whether `release` would return lines."""
        return bool(self._rows_above)

    def feed(self, data: bytes) -> tuple[list[bytes], bytes | None]:
        """Return the lines that `data` completes, and the bar that it has drawn last, if any."""
        lines: list[bytes] = []
        bar = None
        for part in filter(None, _ROW_CHANGE.split(data)):
            if part == b"\n":
                lines += self._end_row()
                bar = None
            elif part == _CURSOR_UP:
                if self._rows_above:
                    self._row = self._rows_above.pop()
            else:
                self._row += part
                if b"\r" in self._row:
                    bar = _visible(self._row)
                if (start := self._row.rstrip(b"\r").rfind(b"\r")) > 0:
                    self._row = self._row[start:]
        if len(self._row) > _MAX_LINE_BYTES:
            lines += self.finish()
        return lines, bar

    def _end_row(self) -> list[bytes]:
        row, self._row = self._row.rstrip(b"\r"), b""
        if not row:
            self._rows_above.append(row)
            return []
        lines = self.release()
        if b"\r" in row:
            self._rows_above.append(row)
        else:
            lines.append(row)
        return lines

    def release(self) -> list[bytes]:
        """Return the rows above the cursor as lines, except for bars that were erased."""
        rows, self._rows_above = self._rows_above, []
        return [_visible(row) for row in rows if b"\r" not in row or _visible(row).strip()]

    def finish(self) -> list[bytes]:
        """Return all remaining lines, including one without a newline."""
        lines = self._end_row() if self._row else []
        return lines + self.release()


def _visible(row: bytes) -> bytes:
    return row.rstrip(b"\r").rpartition(b"\r")[2]

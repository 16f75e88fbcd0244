"""Renders `reknit top`. The worker table is cropped to the terminal's height, around the selected worker."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from reknit.cli import status_lines
from reknit.launcher import output
from reknit.runtime.formatting import format_count

from .screen import Screen

KEYS = "↑ ↓ select   d drain worker   D drain its node   s scale   q quit"
_MAX_ALERTS = 6


def draw(report: dict[str, Any], screen: Screen, height: int, *, keys: bool = True) -> RenderableType:
    """Render the `reknit top` screen for a terminal with `height` lines."""
    about = Table.grid(padding=(0, 2))
    about.add_column(style="dim", no_wrap=True)
    about.add_column(no_wrap=True, overflow="ellipsis")
    lines = status_lines.summary_lines(report)
    for name, message in lines:
        about.add_row(name, Text(message, style=output.color_of(report["state"]) if name == "state" else ""))
    parts: list[RenderableType] = [about]
    progress = report["progress"]
    if progress["steps"]:
        parts.append(ProgressBar(total=progress["steps"], completed=min(progress["committed"], progress["steps"])))
    alerts = status_lines.alerts(report)
    more = (
        f"{format_count(len(alerts) - _MAX_ALERTS, 'more alert')}: reknit alerts" if len(alerts) > _MAX_ALERTS else ""
    )
    shown = alerts[:_MAX_ALERTS]
    used = len(lines) + len(parts) + (len(shown) + 2 + bool(more) if shown else 0) + 4
    parts += [Text(""), _workers(report, screen.selected, max(height - used, 3))]
    if shown:
        parts += [Text(""), _table(status_lines.ALERT, shown)]
    if more:
        parts.append(Text(more, style="dim"))
    if keys:
        parts += [Text(screen.prompt, style="bold"), Text(KEYS, style="dim", no_wrap=True)]
    return Group(*parts)


def _workers(report: dict[str, Any], selected: str, height: int) -> RenderableType:
    columns, rows = status_lines.worker_columns(report), status_lines.workers(report)
    if not rows:
        return Text("no workers yet", style="dim")
    if len(rows) <= height:
        return _table(columns, rows, selected)
    visible_rows = height - 1
    at = next((i for i, row in enumerate(rows) if row[0] == selected), 0)
    first = min(max(at - visible_rows // 2, 0), len(rows) - visible_rows)
    seen = rows[first : first + visible_rows]
    hidden = Text(f"{first + 1} to {first + len(seen)} of {len(rows)} workers", style="dim")
    return Group(_table(columns, seen, selected), hidden)


def _table(columns: Sequence[str], rows: Sequence[tuple[object, ...]], selected: str = "") -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim", expand=True)
    for column in columns:
        wide = column in ("note", "reason")
        table.add_column(column, no_wrap=True, overflow="ellipsis", ratio=1 if wide else None)
    for row in rows:
        cells = [Text(str(cell), style=output.color_of(str(cell))) for cell in row]
        table.add_row(*cells, style="reverse" if selected and row[0] == selected else "")
    return table

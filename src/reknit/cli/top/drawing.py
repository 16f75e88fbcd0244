"""How `reknit top` looks: what `reknit status` says, cut to the terminal's height around the chosen worker. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from reknit.cli import status_lines
from reknit.launcher import output
from reknit.runtime.formatting import counted

from .screen import Screen

KEYS = "↑ ↓ choose   d drain worker   D drain its node   s scale   q quit"
_MOST_ALERTS = 6


def draw(told: dict[str, Any], screen: Screen, height: int, *, keys: bool = True) -> RenderableType:
    """Return the whole screen for a terminal of so many lines."""
    about = Table.grid(padding=(0, 2))
    about.add_column(style="dim", no_wrap=True)
    about.add_column(no_wrap=True, overflow="ellipsis")
    lines = status_lines.about(told)
    for name, said in lines:
        about.add_row(name, Text(said, style=output.colour_of(told["state"]) if name == "state" else ""))
    parts: list[RenderableType] = [about]
    progress = told["progress"]
    if progress["steps"]:
        parts.append(ProgressBar(total=progress["steps"], completed=min(progress["committed"], progress["steps"])))
    alerts = status_lines.alerts(told)
    more = f"{counted(len(alerts) - _MOST_ALERTS, 'more alert')}: reknit alerts" if len(alerts) > _MOST_ALERTS else ""
    shown = alerts[:_MOST_ALERTS]
    used = len(lines) + len(parts) + (len(shown) + 2 + bool(more) if shown else 0) + 4
    parts += [Text(""), _workers(told, screen.chosen, max(height - used, 3))]
    if shown:
        parts += [Text(""), _table(status_lines.ALERT, shown)]
    if more:
        parts.append(Text(more, style="dim"))
    if keys:
        parts += [Text(screen.prompt, style="bold"), Text(KEYS, style="dim", no_wrap=True)]
    return Group(*parts)


def _workers(told: dict[str, Any], chosen: str, height: int) -> RenderableType:
    columns, rows = status_lines.worker_columns(told), status_lines.workers(told)
    if not rows:
        return Text("no worker yet", style="dim")
    if len(rows) <= height:
        return _table(columns, rows, chosen)
    room = height - 1
    at = next((i for i, row in enumerate(rows) if row[0] == chosen), 0)
    first = min(max(at - room // 2, 0), len(rows) - room)
    seen = rows[first : first + room]
    hidden = Text(f"{first + 1} to {first + len(seen)} of {len(rows)} workers", style="dim")
    return Group(_table(columns, seen, chosen), hidden)


def _table(columns: Sequence[str], rows: Sequence[tuple[object, ...]], chosen: str = "") -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim", expand=True)
    for column in columns:
        wide = column in ("note", "reason")
        table.add_column(column, no_wrap=True, overflow="ellipsis", ratio=1 if wide else None)
    for row in rows:
        cells = [Text(str(cell), style=output.colour_of(str(cell))) for cell in row]
        table.add_row(*cells, style="reverse" if chosen and row[0] == chosen else "")
    return table

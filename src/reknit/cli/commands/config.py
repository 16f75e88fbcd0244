"""`reknit config show`: print the value and source of every setting."""

from __future__ import annotations

import os
from typing import Any

import typer

from reknit._utils import output
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.resolve import unknown_env
from reknit.config.settings import env_names, masked, modes_of

group = typer.Typer(
    no_args_is_help=True, help="Show the settings and where they come from.", rich_markup_mode=None
)
app.add_typer(group, name="config")


@group.command("show")
@command_handler
def show(*, as_json: options.JsonFlag = False) -> None:
    """Show the value and source of every setting.

    The values are resolved for the current directory. Secrets are masked.
    """
    settings = options.resolve_and_export_settings()
    for variable, suggestion in unknown_env(os.environ):
        hint = f"; did you mean {suggestion}?" if suggestion else ""
        output.warn(f"unknown environment variable {variable}{hint}")

    rows: list[dict[str, Any]] = [
        {
            "name": name,
            "value": masked(name, _json_value(value)),
            "source": source,
            "modes": list(modes_of(name)),
            "environment": list(env_names(name)),
            "meaning": meaning,
        }
        for name, value, source, meaning in settings.items()
    ]
    if as_json:
        output.document(rows)
        return
    output.table(("setting", "value", "source", "modes", "description"), map(_cells, rows))


def _cells(row: dict[str, Any]) -> tuple[str, ...]:
    modes = ", ".join(row["modes"])
    return row["name"], _format_value(row["value"]), row["source"], modes, row["meaning"]


def _json_value(value: Any) -> Any:
    if isinstance(value, int | float | str | bool | None):
        return value
    return str(value)


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{value:g}"
    return "-" if value in ("", None) else str(value)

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
    settings = options.settings()
    for variable, suggestion in unknown_env(os.environ):
        output.warn(
            f"unknown environment variable {variable}"
            + (f"; did you mean {suggestion}?" if suggestion else "")
        )
    rows: list[dict[str, Any]] = [
        {
            "name": name,
            "value": masked(
                name, value if isinstance(value, int | float | str | bool) else str(value)
            ),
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
    output.table(
        ("setting", "value", "source", "modes", "description"),
        [
            (r["name"], _shown(r["value"]), r["source"], ", ".join(r["modes"]), r["meaning"])
            for r in rows
        ],
    )


def _shown(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{value:g}"
    return str(value) if value != "" else "-"

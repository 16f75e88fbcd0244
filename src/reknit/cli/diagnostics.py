"""`reknit doctor` and `reknit config`, which examine this machine and its settings."""

from __future__ import annotations

import os
from typing import Any

from reknit._utils import output
from reknit.config.resolve import unknown_env
from reknit.config.settings import SETTINGS, Settings, env_names, masked
from reknit.launcher.doctor import check_machine

from .app import (
    JsonFlag,
    command,
    command_group,
    print_rows,
    resolve_and_export_settings,
)


@command()
def doctor(*, as_json: JsonFlag = False) -> int:
    """Check that this machine can run a job.

    Each check reports ok, warn or fail, with a suggested fix. Exits with code 1 if a check fails.
    """
    results = check_machine(resolve_and_export_settings)
    if as_json:
        output.document(results)
    else:
        rows = [(result.state, result.what, result.found, result.todo) for result in results]
        output.table(("state", "check", "result", "suggestion"), rows)

    has_failed = any(result.state == "fail" for result in results)
    return 1 if has_failed else 0


@command(group=command_group("config", "Show the settings and where they come from."))
def show(settings: Settings, *, as_json: JsonFlag = False) -> None:
    """Show the value and source of every setting.

    The values are resolved for the current directory. Secrets are masked.
    """
    for variable, suggestion in unknown_env(os.environ):
        hint = f"; did you mean {suggestion}?" if suggestion else ""
        output.warn(f"unknown environment variable {variable}{hint}")
    rows = [
        {
            "name": name,
            "value": masked(name, _as_json_value(settings.value_of(name))),
            "source": settings.sources[name],
            "modes": setting.modes,
            "environment": env_names(name),
            "meaning": setting.doc,
        }
        for name, setting in SETTINGS.items()
    ]
    print_rows(rows, cells=_cells, as_json=as_json)


def _as_json_value(value: Any) -> Any:
    return value if isinstance(value, int | float | None) else str(value)


def _cells(row: dict[str, Any]) -> dict[str, Any]:
    return {
        "setting": row["name"],
        "value": _format_value(row["value"]),
        "source": row["source"],
        "modes": ", ".join(row["modes"]),
        "description": row["meaning"],
    }


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return f"{value:g}"
    return "-" if value in ("", None) else str(value)

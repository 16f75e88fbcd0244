"""Settings in a file of the working directory: `reknit.toml`, or `[tool.reknit]` of `pyproject.toml`."""

from __future__ import annotations

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from reknit.runtime.errors import MALFORMED, UsageError
from reknit.runtime.wording import did_you_mean

FILE = "reknit.toml"
PYPROJECT = "pyproject.toml"


def read_file(folder: Path, names: Sequence[str]) -> tuple[Path | None, dict[str, Any]]:
    """Read `reknit.toml`, else `[tool.reknit]` of `pyproject.toml`, in `folder`; keys come back with underscores."""
    file = folder / FILE
    if file.is_file():
        return file, _known(file, "", _toml(file), names)
    file = folder / PYPROJECT
    if file.is_file():
        try:
            content = _toml(file)
        except UsageError:
            # somebody else's file: a project that does not use our table must not stop us
            if "tool.reknit" not in file.read_text(encoding="utf-8", errors="replace"):
                return None, {}
            raise
        table = content.get("tool", {}).get("reknit")
        if isinstance(table, dict):
            return file, _known(file, "[tool.reknit] ", table, names)
    return None, {}


def _toml(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"{file} cannot be read: {error}") from error
    except MALFORMED as error:
        raise UsageError(f"{file} is not valid TOML: {error}") from error


def _known(file: Path, table: str, content: dict[str, Any], names: Sequence[str]) -> dict[str, Any]:
    known: dict[str, Any] = {}
    for key, value in content.items():
        name = key.replace("-", "_")
        if name not in names:
            hint = did_you_mean(name, names) or "`reknit config show` lists them all"
            raise UsageError(f"{file}: {table}{key!r} is not a setting", hint=hint)
        known[name] = value
    return known

"""Finds the value of every setting: a flag, else the environment, else a file, else the default.

The file is `reknit.toml`, or the table `[tool.reknit]` of `pyproject.toml`, in the working directory. Only the command
that the user types reads it. The processes that the command starts receive their settings through the environment.
"""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeVar, get_type_hints

from reknit.runtime.errors import MALFORMED, UsageError
from reknit.runtime.formatting import did_you_mean, nearest

from .settings import GROUPS, NAMES, Settings, about, doc_of, env_names, flag_of, masked
from .value_types import InvalidValueError, convert

G = TypeVar("G")
_Given = dict[str, tuple[Any, str]]  # The unconverted value and its source, by the name of the setting.

FILE = "reknit.toml"
PYPROJECT = "pyproject.toml"

INTERNAL_ENV = (
    "REKNIT_ENDPOINT",
    "REKNIT_AGENT",
    "REKNIT_WORKER",
    "REKNIT_RANK_WORKER",
    "REKNIT_TRACE_DIR",
    "REKNIT_TRACE_JOB",
    "REKNIT_PRELOAD_MODULES",
    "REKNIT_NODES_THERE",
    "REKNIT_INSTANCE",
)
"""Variables that are not settings. One reknit process sets them for another."""

SECRET_ENV = tuple(variable for name in NAMES if about(name).metadata["secret"] for variable in env_names(name))
"""Variables that hold secrets. The agent, and therefore the user's script, must not inherit them."""

NOT_FOR_NEW_NODES = (
    *INTERNAL_ENV,
    *SECRET_ENV,
    *(env_names(name)[0] for name in NAMES if about(name).metadata["exported"]),
)
"""Variables that a node must not inherit from the monitor whose provider starts it."""


class InvalidSettingError(UsageError):
    """A setting has an invalid value. ``source`` names the flag, variable or file that set it."""

    def __init__(self, setting: str, source: str, problem: str) -> None:
        super().__init__(f"{setting} {problem} (from {source})", hint=doc_of(setting))
        self.setting = setting
        self.source = source


def resolve(flags: Mapping[str, Any], env: Mapping[str, str], folder: Path) -> Settings:
    """Resolve every setting. A flag whose value is None and a variable that is empty count as not set.

    Raises:
        InvalidSettingError: A value does not match the type of its setting.
        UsageError: The file cannot be read, or has a key that is not a setting.
    """
    from_flags = {name: (value, f"flag {flag_of(name)}") for name, value in flags.items() if value is not None}
    given = _given_in_directory(folder) | _given_in_environment(env) | from_flags
    return Settings(
        **{attribute: _build(group, given) for attribute, group in GROUPS.items()},
        sources={name: given[name][1] if name in given else "default" for name in NAMES},
    )


def from_environment(group: type[G], env: Mapping[str, str]) -> G:
    """Return one group of settings in a process that a reknit command has started."""
    return _build(group, _given_in_environment(env))


def unknown_env(env: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the `REKNIT_*` variables that reknit does not read, each with the most similar known one, if any."""
    known = [variable for name in NAMES for variable in env_names(name)] + list(INTERNAL_ENV)
    return [(v, nearest(v, known)) for v in sorted(env) if v.startswith("REKNIT_") and v not in known]


def _build(group: type[G], given: _Given) -> G:
    types = get_type_hints(group, include_extras=True)
    return group(**{name: _convert(name, kind, *given[name]) for name, kind in types.items() if name in given})


def _convert(name: str, kind: Any, value: Any, source: str) -> Any:
    try:
        return convert(value, kind)
    except InvalidValueError as error:
        raise InvalidSettingError(name, source, f"{error}, not {masked(name, value)!r}") from None
    except UsageError as error:
        raise InvalidSettingError(name, source, f"cannot be used: {error}") from None


def _given_in_environment(env: Mapping[str, str]) -> _Given:
    given: _Given = {}
    for name in NAMES:
        if variable := next(filter(env.get, env_names(name)), None):
            given[name] = env[variable], f"environment {variable}"
    return given


def _given_in_directory(folder: Path) -> _Given:
    if (folder / FILE).is_file():
        return _given_in_table(folder / FILE, "", _read_toml(folder / FILE))
    file = folder / PYPROJECT
    if not file.is_file():
        return {}
    try:
        table = _read_toml(file).get("tool", {}).get("reknit")
    except UsageError:
        if "tool.reknit" in file.read_text(encoding="utf-8", errors="replace"):
            raise
        return {}  # An invalid file that does not configure reknit must not prevent a run.
    return _given_in_table(file, "[tool.reknit] ", table) if isinstance(table, dict) else {}


def _given_in_table(file: Path, title: str, table: dict[str, Any]) -> _Given:
    given: _Given = {}
    for key, value in table.items():
        name = key.replace("-", "_")
        if name not in NAMES:
            hint = did_you_mean(name, NAMES) or "`reknit config show` lists them all"
            raise UsageError(f"{file}: {title}{key!r} is not a setting", hint=hint)
        given[name] = value, f"file {file}"
    return given


def _read_toml(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(file.read_text(encoding="utf-8"))
    except (OSError, UnicodeDecodeError) as error:
        raise UsageError(f"{file} cannot be read: {error}") from error
    except MALFORMED as error:
        raise UsageError(f"{file} is not valid TOML: {error}") from error

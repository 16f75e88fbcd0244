"""Resolves each setting from a flag, a variable, a config file or its default, in that order.

The config files are `reknit.toml`, and then the table `[tool.reknit]` of `pyproject.toml`, in the
working directory. Only the top-level command reads them. Its child processes receive their
settings through the environment.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from reknit._utils.errors import MALFORMED, UsageError
from reknit._utils.formatting import closest_match, did_you_mean, quote_briefly

from .limits import MAX_FILE_BYTES
from .settings import GROUPS, SETTINGS, Settings, env_names, flag_of, get_help_text, masked
from .text_files import decode_text, read_bytes, read_text
from .value_types import InvalidValueError, convert, split_list

G = TypeVar("G", bound=msgspec.Struct)
# The unconverted value and its source, by the name of the setting.
_Given = dict[str, tuple[Any, str]]

FILE = "reknit.toml"
PYPROJECT = "pyproject.toml"
# Text with null characters is probably UTF-16, which would hide the table.
_MAY_CONFIGURE_REKNIT = re.compile(rb"(tool\W+|\[)reknit|\0", re.IGNORECASE)
# From this similarity to a setting's variable on, an unknown variable counts as a typing error.
_MISSPELLING_SIMILARITY = 0.8
# Kubernetes defines variables such as `NAME_PORT=tcp://10.0.0.1:80` for each Service, whose name
# may start with "reknit".
_SERVICE_LINK = re.compile(r"\w+_(PORT=(tcp|udp|sctp)://|PORT_\d+_|SERVICE_(HOST|PORT))")

# The file to which the monitor writes the dashboard's port.
MONITOR_PORT_FILE = "REKNIT_MONITOR_PORT_FILE"
# The job's own secret, with which the monitor encrypts parts of the job's stored history.
JOB_SECRET = "REKNIT_JOB_SECRET"  # noqa: S105 - a variable's name
# Replaces the memory limit of the machine or cgroup in tests, in MiB.
MEMORY_LIMIT = "REKNIT_MEMORY_LIMIT"

# Environment variables that reknit uses internally to configure its child processes.
INTERNAL_ENV = (
    MONITOR_PORT_FILE,
    JOB_SECRET,
    MEMORY_LIMIT,
    "REKNIT_ENDPOINT",
    "REKNIT_AGENT",
    "REKNIT_AGENT_GATE",
    "REKNIT_WORKER",
    "REKNIT_SERVER",
    "REKNIT_DASHBOARD",
    "REKNIT_TRACE_DIR",
    "REKNIT_TRACE_JOB",
    "REKNIT_PRELOAD_MODULES",
    "REKNIT_NODES_CURRENT",
)

_SECRET_NAMES = [name for name, setting in SETTINGS.items() if setting.secret]
# Environment variables that hold secrets. The agent, and therefore the user's script, must not
# inherit them.
SECRET_ENV = tuple(variable for name in _SECRET_NAMES for variable in env_names(name))

# Environment variables that are removed when the autoscaler starts a new node.
NOT_FOR_NEW_NODES = (
    *INTERNAL_ENV,
    *SECRET_ENV,
    *(env_names(name)[0] for name, setting in SETTINGS.items() if setting.exported),
)


class InvalidSettingError(UsageError):
    """A setting has an invalid value. ``source`` names the flag, variable or file that set it."""

    def __init__(self, setting: str, source: str, problem: str) -> None:
        super().__init__(f"{setting} {problem} (from {source})", hint=get_help_text(setting))


def resolve(flags: Mapping[str, Any], env: Mapping[str, str], directory: Path) -> Settings:
    """Resolve all settings from `flags`, `env` and the config file in `directory`, in that order.

    Flags whose value is None and blank environment variables are ignored.

    Raises:
        InvalidSettingError: If a value does not match the type of its setting.
        UsageError: If the config file cannot be read, or has a key that is not a setting.
    """
    from_flags = {
        name: (value, f"flag {flag_of(name)}") for name, value in flags.items() if value is not None
    }
    given = _given_in_directory(directory) | _given_in_environment(env) | from_flags
    groups = {attribute: _build(group, given) for attribute, group in GROUPS.items()}
    sources = {name: given[name][1] if name in given else "default" for name in SETTINGS}
    return Settings(**groups, sources=sources)


def restrict_to_mode(settings: Settings) -> tuple[Settings, list[str]]:
    """Drop the values that only the other mode uses, and return the settings and the warnings.

    Jobs of both modes can share variables and config files. A flag belongs to one command, so a
    flag of the other mode raises `UsageError` instead.
    """
    mode = settings.mode
    other = "restart" if mode == "ring" else "ring"
    flags = []
    warnings = []
    for name in filter(settings.given, SETTINGS):
        setting, value, source = SETTINGS[name], settings.value_of(name), settings.sources[name]
        # In some lists, only single items or keys belong to one mode.
        keys = [key for key, modes in setting.value_modes.items() if mode not in modes]
        items = split_list(value) if keys else []
        dropped = [item for item in items if item.partition("=")[0] in keys]
        if mode in setting.modes and not dropped:
            continue

        detail = f" {','.join(dropped)}" if dropped else ""
        if settings.is_from_flag(name):
            flag = flag_of(name)
            flags.append(flag.replace("--", "--no-") if value is False else flag + detail)
        warnings.append(f"ignoring {name}{detail} (from {source}), which only {other} mode uses")
        if remaining := [item for item in items if item not in dropped]:
            settings = settings.with_value(name, ",".join(remaining), source)
        else:
            settings = settings.with_value(name, setting.default, "default")

    if flags:
        listed = ", ".join(flags)
        raise UsageError(
            f"{listed} can be used only in {other} mode, but this job runs in {mode} mode",
            hint=f"remove {listed}, or {_how_to_switch_modes(settings)}",
        )
    return settings, warnings


def _how_to_switch_modes(settings: Settings) -> str:
    if settings.mode == "restart":
        return "add --ring if the script is written for ring mode"
    if settings.is_from_flag("ring"):
        return "remove --ring"
    return f"add --no-ring to override the {settings.sources['ring']}"


def from_environment(group: type[G], env: Mapping[str, str], names: Iterable[str] = SETTINGS) -> G:
    """Build a group of settings from the variables of `names`, without flags or a config file."""
    return _build(group, _given_in_environment(env, names))


def unknown_env(env: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return each unrecognized `REKNIT_*` variable, with the most similar valid name, if any."""
    valid_names = [variable for name in SETTINGS for variable in env_names(name)]
    valid_names += INTERNAL_ENV
    return [
        (variable, closest_match(variable, valid_names))
        for variable in sorted(_without_service_links(env))
        if variable.startswith("REKNIT_") and variable not in valid_names
    ]


def check_spelling(env: Mapping[str, str]) -> None:
    """Raise `UsageError` for a variable that almost names a setting, which would keep its default.

    Other unknown variables may belong to the user's own scripts.
    """
    for variable, suggestion in unknown_env(env):
        given, valid = (name.removeprefix("REKNIT_") for name in (variable, suggestion))
        is_similar = difflib.SequenceMatcher(None, given, valid).ratio() >= _MISSPELLING_SIMILARITY
        if is_similar and suggestion not in INTERNAL_ENV and env[variable].strip():
            raise UsageError(
                f"the environment variable {variable} is not a setting",
                hint=f"did you mean {suggestion}? Otherwise, unset or rename it",
            )


def parse_setting(name: str, value: Any, source: str) -> Any:
    """Convert a value to the type of its setting, or raise `InvalidSettingError`."""
    try:
        return convert(value, SETTINGS[name].parsed_as)
    except InvalidValueError as error:
        shown = quote_briefly(masked(name, value))
        raise InvalidSettingError(name, source, f"{error}, not {shown}") from None
    except UsageError as error:
        raise InvalidSettingError(name, source, f"cannot be used: {error}") from None


def _build(group: type[G], given: _Given) -> G:
    names = group.__struct_fields__
    return group(**{name: parse_setting(name, *given[name]) for name in names if name in given})


def _without_service_links(env: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, text in env.items() if not _SERVICE_LINK.match(f"{name}={text}")}


def _given_in_environment(env: Mapping[str, str], names: Iterable[str] = SETTINGS) -> _Given:
    env = _without_service_links(env)
    given: _Given = {}
    for name in names:
        for variable in env_names(name):
            if env.get(variable, "").strip():
                given[name] = env[variable], f"environment {variable}"
                break
    return given


def _given_in_directory(directory: Path) -> _Given:
    given = _given_in_pyproject(directory / PYPROJECT)
    file = directory / FILE
    if file.is_symlink() or file.is_file():  # Reading a dangling link fails with its cause.
        given |= _given_in_table(file, "", _parse_toml(file, read_text(file, "the settings file")))
    return given


def _given_in_pyproject(file: Path) -> _Given:
    if not file.is_file():
        return {}
    data = read_bytes(file, "the settings file")
    # Other tools accept files that reknit does not, for example with the syntax of TOML 1.1.
    try:
        document = _parse_toml(file, decode_text(data, f"the settings file {file}"))
    except UsageError:
        if _MAY_CONFIGURE_REKNIT.search(data) or len(data) > MAX_FILE_BYTES:
            raise
        return {}

    tools = document.get("tool", {})
    for title in (*document, *(f"tool.{name}" for name in tools)):
        if title != "tool.reknit" and title.lower().removeprefix("tool.") == "reknit":
            raise UsageError(f"{file}: [{title}] is not read", hint="write [tool.reknit]")
    table = tools.get("reknit", {})
    if not isinstance(table, dict):
        raise UsageError(f"{file}: tool.reknit is not a table", hint="write [tool.reknit]")
    return _given_in_table(file, "[tool.reknit] ", table)


def _given_in_table(file: Path, title: str, table: dict[str, Any]) -> _Given:
    given: _Given = {}
    for key, value in table.items():
        name = key.replace("-", "_")
        if name not in SETTINGS:
            guess = did_you_mean(name, list(SETTINGS))
            hint = guess or "list all settings with `reknit config show`"
            raise UsageError(f"{file}: {title}{quote_briefly(key)} is not a setting", hint=hint)
        given[name] = value, f"file {file}"
    return given


def _parse_toml(file: Path, text: str) -> dict[str, Any]:
    import tomllib  # noqa: PLC0415 - most commands have no config file

    try:
        return tomllib.loads(text)
    except MALFORMED as error:
        raise UsageError(f"{file} is not valid TOML: {error}") from error

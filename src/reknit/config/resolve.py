"""What a flag says, else the environment, else a file, else the default.

Used like this: `settings = resolve(flags, os.environ, Path.cwd())`, then `settings.job.slots`;
`settings.sources["slots"]` says where that came from. The file is `reknit.toml`, or `pyproject.toml` with a table
`[tool.reknit]`, in the working directory.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from reknit.runtime.errors import UsageError
from reknit.runtime.wording import nearest

from . import kinds
from .settings import (
    NAMES,
    CheckpointSettings,
    ControlSettings,
    JobSettings,
    NodeSettings,
    Settings,
    TorchrunSettings,
    about,
    doc_of,
    env_names,
    flag_of,
)
from .toml_file import read_file

INTERNAL_ENV = (
    "REKNIT_ENDPOINT",
    "REKNIT_AGENT",
    "REKNIT_WORKER",
    "REKNIT_SECRET",
    "REKNIT_RANK_WORKER",
    "REKNIT_TRACE_DIR",
    "REKNIT_TRACE_JOB",
    "REKNIT_LOG_FORMAT",
    "REKNIT_LOG_LEVEL",
    "REKNIT_ALERT_WEBHOOK",
    "REKNIT_ALERT_FORMAT",
    "REKNIT_ALERT_COMMAND",
    "REKNIT_ALERT_SEVERITY",
    "REKNIT_ALERT_GROUP",
    "REKNIT_MONITOR_HOST",
    "REKNIT_NATS_SYSTEM_PASSWORD",
    "REKNIT_PRELOAD_MODULES",
    "REKNIT_PROVIDER",
    "REKNIT_PROVIDER_JOBS",
    "REKNIT_NODES_THERE",
    "REKNIT_INSTANCE",
    "REKNIT_MONITOR_PORT",
    "REKNIT_MONITOR_PORT_FILE",
    "REKNIT_MONITOR_TOKEN_FILE",
)
"""Variables that are no settings: what processes tell each other, and what single services read."""


def resolve(flags: Mapping[str, Any], env: Mapping[str, str], folder: Path) -> Settings:
    """Resolve every setting: flag, else environment, else file, else default.

    A UsageError names a setting whose value is not of its kind, and where that came from; or an unknown key in the
    file.
    """
    file, in_file = read_file(folder, NAMES)
    values: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for name in NAMES:
        raw, source = _raw(name, flags, env, file, in_file)
        values[name] = about(name).default if source == "default" else _parsed(name, raw, source)
        sources[name] = source

    def of(concern: type) -> dict[str, Any]:
        return {f.name: values[f.name] for f in dataclasses.fields(concern)}

    return Settings(
        job=JobSettings(**of(JobSettings)),
        node=NodeSettings(**of(NodeSettings)),
        checkpoint=CheckpointSettings(**of(CheckpointSettings)),
        control=ControlSettings(**of(ControlSettings)),
        torchrun=TorchrunSettings(**of(TorchrunSettings)),
        sources=sources,
    )


def _raw(
    name: str, flags: Mapping[str, Any], env: Mapping[str, str], file: Path | None, in_file: Mapping[str, Any]
) -> tuple[Any, str]:
    if flags.get(name) is not None:
        return flags[name], f"flag {flag_of(name)}"
    for variable in env_names(name):
        if env.get(variable):
            return env[variable], f"environment {variable}"
    if name in in_file:
        return in_file[name], f"file {file}"
    return None, "default"


def _parsed(name: str, raw: Any, source: str) -> Any:
    try:
        return about(name).metadata["parse"](raw)
    except UsageError as error:
        raise UsageError(f"{name} cannot be used: {error} (from {source})", hint=doc_of(name)) from None
    except kinds.Unfit as error:
        said = ", ".join(map(str, raw)) if isinstance(raw, list | tuple) else raw
        instead = "" if isinstance(error, kinds.Named) else f", not {said!r}"
        raise UsageError(f"{name} {error}{instead} (from {source})", hint=doc_of(name)) from None


def unknown_env(env: Mapping[str, str]) -> list[tuple[str, str]]:
    """`REKNIT_*` variables that nothing reads, each with the nearest known one (or empty): a slip of the pen."""
    read = [v for name in NAMES for v in env_names(name)] + list(INTERNAL_ENV)
    return [(v, nearest(v, read)) for v in sorted(env) if v.startswith("REKNIT_") and v not in read]

"""Options that several commands share, and the flags that are generated from the settings."""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from reknit._utils.errors import UsageError
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.settings import NAMES, Settings, field_of, get_help_text
from reknit.config.value_types import InvalidValueError, convert

_REPEATABLE_SETTINGS = ("labels",)

JobFlag = Annotated[
    str | None,
    typer.Option(
        "--job",
        "-j",
        metavar="NAME",
        help=(
            "Name of the job. By default, a command shows the most recent job, but changes or "
            "exports a job only if it is the only running job, or the only job."
        ),
    ),
]
NatsFlag = Annotated[
    str | None,
    typer.Option("--nats", metavar="URL", help=get_help_text("nats"), show_default=False),
]
JsonFlag = Annotated[bool, typer.Option("--json", help="Print the result as JSON.")]
JsonLinesFlag = Annotated[
    bool,
    typer.Option(
        "--json", help="Print the result as JSON. With --follow, print one JSON object per line."
    ),
]


def parser_for(kind: Any) -> Callable[[str | float], Any]:
    """Return a typer parser for a type from `reknit.config.value_types`."""

    def parse(text: str | float) -> Any:
        try:
            return convert(text, kind)
        except InvalidValueError as error:
            raise typer.BadParameter(f"{text!r} {error}") from None

    return parse


def resolve_and_export_settings(**flags: Any) -> Settings:
    """Resolve the settings from the flags, environment and config file, and export them.

    If the state directory is unusable and `reknit run` has created a fallback, use the fallback.
    """
    settings = _resolve_and_export(flags)
    with contextlib.suppress(OSError, UsageError):
        home = Home.at(settings.control.home)
        if home.fallback.root.exists():
            from reknit.launcher.storage_checks import usable_home

            os.environ["REKNIT_HOME"] = str(usable_home(home).root)
            return _resolve_and_export(flags)
    return settings


def _resolve_and_export(flags: dict[str, Any]) -> Settings:
    try:
        directory = Path.cwd()
    except FileNotFoundError:
        raise UsageError(
            "the working directory no longer exists", hint="change to an existing directory"
        ) from None

    resolved = resolve(flags, os.environ, directory)
    # Child processes must use the same directory, even if it comes from reknit.toml.
    if resolved.control.home:
        os.environ["REKNIT_HOME"] = str(Home.at(resolved.control.home).root)
    os.environ.update(resolved.exported())
    return resolved


def with_settings(function: Callable[..., int]) -> Callable[..., int]:
    """Decorate a CLI command with one flag per reknit setting.

    The command receives the resolved `Settings`.
    """
    names = [name for name in NAMES if field_of(name).metadata["flags"] is not None]

    @functools.wraps(function)
    def wrapper(**arguments: Any) -> int:
        flags = {name: arguments.pop(name) for name in names}
        for name in _REPEATABLE_SETTINGS:
            if not flags[name]:  # typer passes an empty list if the flag is absent.
                flags[name] = None
        return function(resolve_and_export_settings(**flags), **arguments)

    expose_flags(wrapper, function, {name: _annotation(name) for name in names})
    return wrapper


def expose_flags(
    wrapper: Callable[..., Any], function: Callable[..., Any], flags: Mapping[str, Any]
) -> None:
    """Set the signature from which typer derives the options of a decorated command.

    Args:
        wrapper: The function that typer calls. It supplies the first argument of `function`.
        function: The command, whose remaining parameters are kept.
        flags: The annotations of the additional parameters that `wrapper` consumes, by name.
    """
    signature = inspect.signature(function, eval_str=True)
    _, *parameters = signature.parameters.values()
    parameters += [
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation)
        for name, annotation in flags.items()
    ]
    wrapper.__signature__ = signature.replace(parameters=parameters)  # type: ignore[attr-defined]


def _annotation(name: str) -> Any:
    """Return the type annotation that declares a setting's flag to typer."""
    field = field_of(name)
    dashed_name = name.replace("_", "-")
    help_text = get_help_text(name)
    kind: Any
    if isinstance(field.default, bool):
        kind = bool
        default_flag = f"--{dashed_name}/--no-{dashed_name}"
        metavar = None
    else:
        kind = list[str] if name in _REPEATABLE_SETTINGS else str
        default_flag = f"--{dashed_name}"
        metavar = field.metadata["metavar"]
        help_text += _describe_default(field.default)

    flags = field.metadata["flags"] or [default_flag]
    option = typer.Option(*flags, help=help_text, metavar=metavar)
    return Annotated[kind | None, option]


def _describe_default(default: object) -> str:
    if not default:
        return ""
    if isinstance(default, float):
        return f" [default: {default:g}]"
    return f" [default: {default}]"

"""Options that several commands share, and the flags that are generated from `reknit.config.settings`."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any

import typer

from reknit._utils.errors import UsageError
from reknit.config.home import Home
from reknit.config.resolve import resolve
from reknit.config.settings import NAMES, Settings, about, get_help_text
from reknit.config.value_types import InvalidValueError, convert

JobFlag = Annotated[
    str | None,
    typer.Option(
        "--job", "-j", metavar="NAME", help="Name of the job. Default: the most recent job."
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


def value(kind: Any) -> Callable[[str | float], Any]:
    """Return a typer parser for a type from `reknit.config.value_types`."""

    def parse(text: str | float) -> Any:
        try:
            return convert(text, kind)
        except InvalidValueError as error:
            raise typer.BadParameter(f"{text!r} {error}") from None

    return parse


def settings(**flags: Any) -> Settings:
    """Resolve reknit's settings from the flags, environment and config file, and export those for child processes."""
    try:
        here = Path.cwd()
    except FileNotFoundError:
        raise UsageError(
            "the working directory no longer exists", hint="change to an existing directory"
        ) from None
    found = resolve(flags, os.environ, here)
    # Child processes must use the same directory, even if it comes from reknit.toml.
    if found.control.home:
        os.environ["REKNIT_HOME"] = str(Home.at(found.control.home).root)
    os.environ.update(found.exported())
    return found


_LISTS = ("labels",)  # Settings whose flags can be repeated.


def with_settings(function: Callable[..., int]) -> Callable[..., int]:
    """Decorate a CLI command with one flag per reknit setting.

    The command receives the resolved `Settings`.
    """
    names = [name for name in NAMES if about(name).metadata["flags"] is not None]

    @functools.wraps(function)
    def resolved(**given: Any) -> int:
        flags = {name: given.pop(name) for name in names}
        return function(
            settings(**{name: None if value == [] else value for name, value in flags.items()}),
            **given,
        )

    signature = inspect.signature(function, eval_str=True)
    own = list(signature.parameters.values())[1:]
    resolved.__signature__ = signature.replace(parameters=[*own, *map(_parameter, names)])  # type: ignore[attr-defined]
    return resolved


def _parameter(name: str) -> inspect.Parameter:
    field = about(name)
    default = field.default
    switch = isinstance(field.default, bool)
    kind = bool if switch else list[str] if name in _LISTS else str
    # Defaults that are empty, 0 or boolean are not appended to the help text.
    shown = f" [default: {default:g}]" if isinstance(default, float) else f" [default: {default}]"
    help_text = get_help_text(name) + (shown if default and not switch else "")
    plain = name.replace("_", "-")
    flags = field.metadata["flags"] or [f"--{plain}/--no-{plain}" if switch else f"--{plain}"]
    metavar = field.metadata["metavar"]
    hidden = field.metadata["hidden"]
    option = typer.Option(
        *flags, help=help_text, metavar=None if switch else metavar, hidden=hidden
    )
    annotation = Annotated[kind | None, option]  # type: ignore[valid-type]
    return inspect.Parameter(
        name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation
    )

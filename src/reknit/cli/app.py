"""The list of commands, and what they share: registration, settings, flags and exit codes."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import importlib
import inspect
import io
import os
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer
from typer import Option
from typer.core import TyperGroup

from reknit._utils import output
from reknit._utils.errors import ReknitError, UsageError
from reknit._utils.non_utf8_text import BYTES
from reknit._utils.version import VERSION
from reknit.config.resolve import resolve
from reknit.config.settings import Settings, get_help_text
from reknit.config.value_types import InvalidValueError, convert
from reknit.launcher.os_errors import explain_os_error

_Function = TypeVar("_Function", bound=Callable[..., Any])
_Row = TypeVar("_Row")

COMMAND_SECTIONS = {
    "Training": ("run", "stop", "restart", "scale", "drain", "checkpoints", "download", "rm"),
    "Monitoring": ("status", "logs", "report", "dashboard", "alerts", "events"),
    "Data": ("ledger", "shards"),
    "Cluster": ("up", "down", "secure", "service"),
    "Troubleshooting": ("doctor", "config", "debug"),
}
# Any other command is in a module of the same name.
_MODULE_OF = {
    **dict.fromkeys(("stop", "restart", "scale", "drain", "debug"), "control"),
    **dict.fromkeys(("ledger", "shards"), "data"),
    **dict.fromkeys(("up", "down", "service"), "cluster"),
    **dict.fromkeys(("doctor", "config"), "diagnostics"),
    "alerts": "events",
    "dashboard": "report",
}

JobFlag = Annotated[
    str | None,
    Option(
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
    Option("--nats", metavar="URL", help=get_help_text("nats"), show_default=False),
]
CheckpointDirFlag = Annotated[
    str | None,
    Option(
        "--checkpoint-dir",
        metavar="DIR",
        help=(
            "The job's checkpoint directory. If the job's control plane can move, any machine "
            "finds the job through it. Default: the directory that the job used on this machine."
        ),
    ),
]
SecretFileFlag = Annotated[
    str | None,
    Option(
        "--secret-file",
        metavar="FILE",
        help="File with the secret of a job on other machines. Default: REKNIT_SECRET.",
    ),
]
JsonFlag = Annotated[bool, Option("--json", help="Print the result as JSON.")]
JsonLinesFlag = Annotated[
    bool,
    Option(
        "--json", help="Print the result as JSON. With --follow, print one JSON object per line."
    ),
]
# The flags that select a job.
JOB: Mapping[str, Any] = {
    "job": JobFlag,
    "nats": NatsFlag,
    "checkpoint_dir": CheckpointDirFlag,
    "secret_file": SecretFileFlag,
}


def write_sections(
    formatter: Any, sections: Mapping[str, Sequence[str]], rows: Mapping[str, tuple[str, str]]
) -> None:
    """Write help in sections. typer's own panels are slow to import, and truncate long flags."""
    for title, names in sections.items():
        if section_rows := [rows[name] for name in names if name in rows]:
            with formatter.section(title):
                formatter.write_dl(section_rows, col_max=26)


class _SectionedGroup(TyperGroup):
    # typer does not export the classes of these arguments.
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.list_commands(ctx)))
        rows = {
            name: (name.ljust(width), (entry.help or "").partition("\n")[0])
            for name, entry in self.commands.items()
        }
        write_sections(formatter, COMMAND_SECTIONS, rows)


app = typer.Typer(
    name="reknit",
    cls=_SectionedGroup,
    help="A fault-tolerant, elastic replacement for torchrun.",
    epilog="Run `reknit COMMAND --help` for the options of a command.",
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    add_completion=False,
    context_settings={
        "help_option_names": ["-h", "--help"],
        "token_normalize_func": lambda name: name.replace("_", "-"),
    },
)


def _version(requested: bool) -> None:
    if requested:
        output.data(f"reknit {VERSION}")
        raise typer.Exit


@app.callback()
def _top(
    _show: Annotated[
        bool,
        Option("--version", callback=_version, is_eager=True, help="Show the version and exit."),
    ] = False,
) -> None:
    pass


def command_group(name: str, summary: str, parent: typer.Typer = app) -> typer.Typer:
    """Register a command that has subcommands."""
    group = typer.Typer(no_args_is_help=True, help=summary, rich_markup_mode=None)
    parent.add_typer(group, name=name)
    return group


def command(
    flags: Mapping[str, Any] | None = None, group: typer.Typer = app, **details: Any
) -> Callable[[_Function], _Function]:
    """Register a function or coroutine, whose result or `ReknitError` becomes the exit code.

    Its parameter `settings`, if it has one, receives the resolved settings.

    Args:
        flags: The annotation of each setting for which the command has a flag.
        details: Further arguments for `typer.Typer.command`.
    """
    setting_flags = flags or {}

    def register(function: _Function) -> _Function:
        parameters = dict(inspect.signature(function, eval_str=True).parameters)
        needs_settings = parameters.pop("settings", None)
        for name, annotation in setting_flags.items():
            parameters[name] = inspect.Parameter(
                name, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=annotation
            )

        @functools.wraps(function)
        def invoke(**arguments: Any) -> None:
            given = {name: arguments.pop(name) for name in setting_flags}
            try:
                if needs_settings:
                    arguments["settings"] = resolve_and_export_settings(**given)
                code = function(**arguments)
                if inspect.iscoroutine(code):
                    code = asyncio.run(code)
            except (ReknitError, OSError, RuntimeError) as error:
                explained = error if isinstance(error, ReknitError) else explain_os_error(error)
                if explained is None:
                    raise
                output.fail(explained)
                code = explained.exit_code
            except KeyboardInterrupt:
                output.note("interrupted")
                code = 128 + signal.SIGINT
            if code:
                raise typer.Exit(code)

        # typer derives the options from the signature.
        vars(invoke)["__signature__"] = inspect.Signature(list(parameters.values()))
        group.command(**details)(invoke)
        return function

    return register


def resolve_and_export_settings(**flags: Any) -> Settings:
    """Resolve the settings from the flags, environment and config file, and export them.

    If the state directory is unusable and `reknit run` has created a fallback, use the fallback.
    """
    settings = _resolve_and_export(flags)
    with contextlib.suppress(OSError, UsageError):
        home = settings.home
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

    # typer passes an empty list for a repeatable flag that is absent.
    given = {name: None if value == [] else value for name, value in flags.items()}
    resolved = resolve(given, os.environ, directory)
    # Child processes must use the same directory, even if it comes from reknit.toml.
    if resolved.control.home:
        os.environ["REKNIT_HOME"] = str(resolved.home.root)
    os.environ.update(resolved.exported())
    return resolved


def parser_for(kind: Any) -> Callable[[str | float], Any]:
    """Return a typer parser for a type from `reknit.config.value_types`."""

    def parse(text: str | float) -> Any:
        try:
            return convert(text, kind)
        except InvalidValueError as error:
            raise typer.BadParameter(f"{text!r} {error}") from None

    return parse


def print_rows(
    rows: Sequence[_Row],
    if_empty: str = "",
    cells: Callable[[_Row], dict[str, Any]] = output.plain,
    *,
    as_json: bool,
) -> None:
    """Print a JSON list, or a table in which `cells` maps each row to its text by column."""
    if as_json:
        output.document(rows)
    elif table := [cells(row) for row in rows]:
        output.table(list(table[0]), [list(row.values()) for row in table])
    else:
        output.note(if_empty)


def format_time(unix_time: float, pattern: str = "%F %T") -> str:
    """Format a time in the local time zone."""
    return time.strftime(pattern, time.localtime(unix_time))


def application(requested: str = "") -> typer.Typer:
    """Return the application. If `requested` is a command, import only the module that has it."""
    names = [name for section in COMMAND_SECTIONS.values() for name in section]
    for name in [requested] if requested in names else names:
        importlib.import_module(f".{_MODULE_OF.get(name, name)}", __package__)
    return app


def main() -> None:
    """Parse the command line and run the selected command."""
    cli = application(*sys.argv[1:2])
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):  # The ranks' output passes through in any locale.
            stream.reconfigure(encoding="utf-8", errors=BYTES)
    # The imports are done, so replace the handler of `reknit.cli.main`, which exits immediately,
    # with the one that raises `KeyboardInterrupt`.
    if signal.getsignal(signal.SIGINT) not in (signal.SIG_IGN, signal.SIG_DFL):
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Use this program name even when started as `python -m reknit.cli`.
    cli(prog_name="reknit")

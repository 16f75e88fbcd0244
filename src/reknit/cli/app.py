"""The typer application, the list of commands, and the conversion of errors to exit codes."""

from __future__ import annotations

import functools
import importlib
import signal
import sys
from collections.abc import Callable
from importlib.metadata import version
from typing import Annotated, ParamSpec

import typer

from reknit._utils import output
from reknit._utils.errors import ReknitError
from reknit._utils.imports import import_nats_without_websockets
from reknit._utils.non_utf8_text import pass_through_bytes
from reknit.launcher.os_errors import explain_os_error

from .help_layout import COMMAND_SECTIONS, SectionedGroup

P = ParamSpec("P")

_ABOUT = "A fault-tolerant, elastic replacement for torchrun."
_COMMANDS = tuple(name for names in COMMAND_SECTIONS.values() for name in names)

app = typer.Typer(
    name="reknit",
    cls=SectionedGroup,
    help=_ABOUT,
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
        output.data(f"reknit {version('reknit')}")
        raise typer.Exit


@app.callback()
def _top(
    _show: Annotated[
        bool,
        typer.Option(
            "--version", callback=_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    pass


def command_handler(function: Callable[P, int | None]) -> Callable[P, None]:
    """Decorate a command so that its return value or its error becomes the exit code."""

    @functools.wraps(function)
    def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
        try:
            code = function(*args, **kwargs)
        except ReknitError as error:
            output.fail(error)
            code = error.exit_code
        except (OSError, RuntimeError) as error:
            explained = explain_os_error(error)
            if explained is None:
                raise
            output.fail(explained)
            code = explained.exit_code
        except KeyboardInterrupt:
            output.note("interrupted")
            code = 128 + signal.SIGINT
        if code:
            raise typer.Exit(code)

    return guarded


def application(requested: str | None = None) -> typer.Typer:
    """Return the typer application with only one command loaded, to reduce startup time.

    If ``requested`` is not a command name, all commands are loaded.
    """
    names = [requested] if requested in _COMMANDS else _COMMANDS
    for name in names:
        importlib.import_module(f".commands.{name}", __package__)
    return app


def main() -> None:
    """Parse the command line and run the selected command."""
    import_nats_without_websockets()
    cli = application(*sys.argv[1:2])
    pass_through_bytes(sys.stdout, sys.stderr)
    # The imports are done, so replace the handler of `reknit.cli.main`, which exits immediately,
    # with the one that raises `KeyboardInterrupt`.
    if signal.getsignal(signal.SIGINT) not in (signal.SIG_IGN, signal.SIG_DFL):
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Use this program name even when started as `python -m reknit.cli`.
    cli(prog_name="reknit")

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

from reknit.launcher import output
from reknit.launcher.os_errors import refused
from reknit.runtime.errors import ReknitError
from reknit.runtime.non_utf8_text import as_they_come

P = ParamSpec("P")

_ABOUT = "Elastic data-parallel PyTorch training: workers die, join and slow down; the step in flight is finished."
_COMMANDS = (
    "up",
    "run",
    "down",
    "secure",
    "service",
    "status",
    "top",
    "page",
    "events",
    "alerts",
    "scale",
    "drain",
    "stop",
    "checkpoints",
    "ledger",
    "shards",
    "doctor",
    "config",
    "debug",
)
"""The modules in `commands`, in the order of the help."""

app = typer.Typer(
    name="reknit",
    help=_ABOUT,
    no_args_is_help=True,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    add_completion=False,
    context_settings={
        "help_option_names": ["-h", "--help"],
        "token_normalize_func": lambda name: name.replace("_", "-"),
    },
)


def _version(asked: bool) -> None:
    if asked:
        output.data(f"reknit {version('reknit')}")
        raise typer.Exit


@app.callback()
def _top(
    _show: Annotated[
        bool, typer.Option("--version", callback=_version, is_eager=True, help="Say the version and exit.")
    ] = False,
) -> None:
    pass


def verb(function: Callable[P, int | None]) -> Callable[P, None]:
    """Make a function a verb: what it returns, or the error it raises, becomes the exit code."""

    @functools.wraps(function)
    def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
        try:
            code = function(*args, **kwargs) or 0
        except ReknitError as error:
            output.fail(error)
            code = error.exit_code
        except (OSError, RuntimeError) as error:
            why = refused(error)
            if why is None:
                raise
            output.fail(why)
            code = why.exit_code
        except KeyboardInterrupt:
            output.note("interrupted")
            code = 128 + signal.SIGINT
        if code:
            raise typer.Exit(code)

    return guarded


def application(asked: str = "") -> typer.Typer:
    """Return the application with only the command ``asked``, or with all commands if there is no such command.

    Importing a command can take up to a second, so the others are not imported.
    """
    for name in [asked] if asked in _COMMANDS else _COMMANDS:
        importlib.import_module(f".commands.{name}", __package__)
    return app


def main() -> None:
    """Entry point of the `reknit` command."""
    verbs = application(*sys.argv[1:2])
    as_they_come(sys.stdout, sys.stderr)
    if signal.getsignal(signal.SIGINT) not in (signal.SIG_IGN, signal.SIG_DFL):
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # named so also when started as `python -m reknit.cli`
    verbs(prog_name="reknit")

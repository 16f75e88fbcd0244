"""`reknit run`: run a training script on this node, in a new job or an existing one."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.cli.help_layout import SectionedCommand, show_all_options
from reknit.config import torchrun_flags
from reknit.config.settings import Settings


@app.command(
    cls=SectionedCommand,
    context_settings={
        "allow_interspersed_args": False,
        "token_normalize_func": torchrun_flags.full_name,
    },
    options_metavar="[OPTIONS]",
    epilog=(
        "Restart mode, the default, accepts all flags and PET_* variables of torchrun. Every "
        "setting is also read from REKNIT_<NAME> and reknit.toml: see `reknit config show`."
    ),
)
@command_handler
@options.with_settings
def run(
    settings: Settings,
    *,
    script: Annotated[
        str,
        typer.Argument(
            metavar="SCRIPT", help="Training script, or a module name with -m.", show_default=False
        ),
    ],
    args: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="ARGS",
            help="Arguments that are passed to the script unchanged.",
            show_default=False,
        ),
    ] = None,
    _help_all: Annotated[
        bool,
        typer.Option(
            "--help-all",
            callback=show_all_options,
            is_eager=True,
            help="Show all options and exit.",
        ),
    ] = False,
) -> int:
    """Run a training script, like torchrun.

    Starts a job, or joins the running job of the same name as another node. A broker and the
    services are started for the job, unless `reknit up` or --nats provides them.

    Ctrl-C stops the job gracefully, or drains this node if other nodes continue. A second Ctrl-C
    kills all processes that this command started.
    """
    from reknit.launcher.launcher import run_node

    return run_node(settings, script, tuple(args or ()))

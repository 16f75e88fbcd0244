"""`reknit run`: train a script on this node, beginning a job or joining one."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.launcher import torchrun_flags


@app.command(
    context_settings={"allow_interspersed_args": False, "token_normalize_func": torchrun_flags.full_name},
    options_metavar="[OPTIONS]",
    epilog="All flags and PET_* variables of torchrun are accepted, including those not listed here. Every setting is "
    "also read from REKNIT_<NAME> and reknit.toml: see `reknit config show`.",
)
@verb
@options.with_settings
def run(
    settings: Settings,
    *,
    script: Annotated[
        str, typer.Argument(metavar="SCRIPT", help="Python script, or with -m a module.", show_default=False)
    ],
    args: Annotated[
        list[str] | None,
        typer.Argument(metavar="ARGS", help="All that follows goes to the script untouched.", show_default=False),
    ] = None,
) -> int:
    """Train SCRIPT on this node: begin a job, or join the one of that name as another node.

    Starts what is missing: a broker and four services for the job, unless `reknit up` or --nats has them. Ctrl-C stops
    the job politely, or drains this node if others take part; once more kills all that was started.
    """
    from reknit.launcher.launcher import run_node

    return run_node(settings, script, tuple(args or ()))

"""`reknit down`: stop the processes that `reknit up` started."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.home import Home
from reknit.deploy import shared_control_plane


@app.command()
@command_handler
def down(
    *,
    force: Annotated[
        bool, typer.Option("--force", help="Stop the broker even if jobs are running on it.")
    ] = False,
) -> int:
    """Stop the broker and services started by `reknit up`.

    If jobs are running, the command lists them and stops nothing. The event logs of the jobs are
    kept and remain readable.
    """
    home = Home.at(options.resolve_and_export_settings().control.home)
    return shared_control_plane.stop(home, force=force)

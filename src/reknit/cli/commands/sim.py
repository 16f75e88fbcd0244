"""`reknit sim`: how a cluster would behave, in virtual time on this machine."""

from __future__ import annotations

import os
import sys

import typer

from reknit.cli.app import app

sim = typer.Typer(help="Simulate a cluster in virtual time, to size it.", no_args_is_help=True)
app.add_typer(sim, name="sim")


@sim.command(
    "membership", add_help_option=False, context_settings={"allow_extra_args": True, "ignore_unknown_options": True}
)
def membership(context: typer.Context) -> None:
    """Say how soon a crash is a new world, how many changes it takes, who is evicted falsely, and what gossip costs."""
    # the services run in it, which the command line does not import
    os.execv(sys.executable, [sys.executable, "-P", "-m", "reknit.simulation", *context.args])  # noqa: S606

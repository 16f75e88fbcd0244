"""`reknit up`: start a NATS broker and the control plane services in the background."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.deploy import shared_control_plane


@app.command()
@command_handler
def up(
    *,
    host: Annotated[
        str | None,
        typer.Option(
            "--host", metavar="ADDR", help="Address that the broker listens on. Default: 127.0.0.1."
        ),
    ] = None,
    port: Annotated[
        str | None,
        typer.Option(
            "--port",
            metavar="PORT",
            help="Port of the broker. 0 reuses the previous port, or selects a free one.",
        ),
    ] = None,
    foreground: Annotated[
        bool, typer.Option("--foreground", help="Run in the foreground until SIGTERM or Ctrl-C.")
    ] = False,
) -> int:
    """Start a shared broker and services in the background.

    Any number of jobs can use them until you run `reknit down`. If the broker or a service exits,
    it is restarted with the same data and port.
    """
    settings = options.resolve_and_export_settings(host=host, port=port)
    return shared_control_plane.start(settings, foreground=foreground)

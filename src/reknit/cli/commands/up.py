"""`reknit up`: start a broker and the four services in the background."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import doc_of
from reknit.launcher import shared_control_plane


@app.command()
@verb
def up(
    *,
    host: Annotated[
        str | None,
        typer.Option("--host", metavar="ADDR", help="Address that the broker listens on; 127.0.0.1 by default."),
    ] = None,
    port: Annotated[
        str | None, typer.Option("--port", metavar="PORT", help="Port of the broker; 0: the one before, or a free one.")
    ] = None,
    standby: Annotated[
        bool | None, typer.Option("--standby/--no-standby", help=doc_of("standby"), show_default=False)
    ] = None,
    foreground: Annotated[bool, typer.Option("--foreground", help="Stay here until SIGTERM or Ctrl-C.")] = False,
) -> int:
    """Start a broker and the four services in the background; `reknit down` ends them.

    They serve any number of jobs. What dies is started again on the same store and port.
    """
    settings = options.settings(host=host, port=port, standby=standby)
    return shared_control_plane.start(settings, foreground=foreground)

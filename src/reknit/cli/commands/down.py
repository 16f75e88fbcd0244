"""`reknit down`: stop the processes that `reknit up` started."""

from __future__ import annotations

from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.home import Home
from reknit.config.value_types import NonNegativeFloat
from reknit.launcher import shared_control_plane

GRACE = 15.0


@app.command()
@verb
def down(
    *,
    within: Annotated[
        float,
        typer.Option(
            "--within",
            metavar="SECONDS",
            parser=options.value(NonNegativeFloat),
            help="What is left after so long is killed.",
        ),
    ] = GRACE,
) -> int:
    """End the broker and the services that `reknit up` started; jobs' logs stay and can be read."""
    return shared_control_plane.stop(Home.at(options.settings().control.home), within)

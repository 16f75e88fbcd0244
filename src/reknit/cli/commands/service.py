"""`reknit service NAME`: one service in the foreground, for containers, systemd and a second one of a kind."""

from __future__ import annotations

import os
import sys
from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config import child_process_env
from reknit.config.home import Home
from reknit.launcher import broker_lookup
from reknit.launcher.control_plane import SERVICES
from reknit.runtime.errors import ControlPlaneUnreachable, UsageError
from reknit.runtime.formatting import did_you_mean


@app.command()
@verb
def service(
    name: Annotated[str, typer.Argument(metavar="NAME", help=f"One of {', '.join(SERVICES)}.", show_default=False)],
    *,
    nats: options.NatsFlag = None,
) -> int:
    """Run one service here until it is ended; it serves all jobs of its broker."""
    if name not in SERVICES:
        raise UsageError(f"there is no service {name!r}", hint=did_you_mean(name, SERVICES, "services"))
    settings = options.settings(nats=nats)
    if settings.control.nats:
        endpoint = broker_lookup.given(settings.control.nats, settings.control.nats_replicas)
    else:
        folder = Home.at(settings.control.home).up
        known = folder.endpoint() if folder.controlled else None
        if known is None:
            raise ControlPlaneUnreachable(
                "`reknit up` is not running here", hint="start it, or say which broker with --nats"
            )
        endpoint = known
    env = {**os.environ, child_process_env.ENDPOINT: child_process_env.to_env(endpoint.acting_as("service", "*"))}
    os.execve(sys.executable, [sys.executable, "-P", "-m", f"reknit.services.{name}"], env)  # noqa: S606

"""`reknit service NAME`: run one service in the foreground, for example in a container or under systemd."""

from __future__ import annotations

import os
import sys
from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config import child_process_env
from reknit.config.home import Home
from reknit.launcher import broker_lookup
from reknit.launcher.control_plane import SERVICES
from reknit.runtime.errors import ControlPlaneUnreachable, UsageError
from reknit.runtime.formatting import did_you_mean


@app.command()
@command_handler
def service(
    name: Annotated[
        str, typer.Argument(metavar="NAME", help=f"Service to run: one of {', '.join(SERVICES)}.", show_default=False)
    ],
    *,
    nats: options.NatsFlag = None,
) -> int:
    """Run one control plane service in the foreground.

    The service handles all jobs on its broker.
    """
    if name not in SERVICES:
        raise UsageError(f"unknown service {name!r}", hint=did_you_mean(name, SERVICES, "services"))
    settings = options.settings(nats=nats)
    if settings.control.nats:
        endpoint = broker_lookup.given(settings.control.nats, settings.control.nats_replicas)
    else:
        directory = Home.at(settings.control.home).up
        known = directory.endpoint() if directory.controlled else None
        if known is None:
            raise ControlPlaneUnreachable(
                "`reknit up` is not running on this machine", hint="run `reknit up`, or select a broker with --nats"
            )
        endpoint = known
    env = {**os.environ, child_process_env.ENDPOINT: child_process_env.to_env(endpoint.acting_as("service", "*"))}
    os.execve(sys.executable, [sys.executable, "-P", "-m", f"reknit.services.{name}"], env)  # noqa: S606

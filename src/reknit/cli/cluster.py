"""`reknit up`, `down` and `service`, which run the control plane apart from any job."""

from __future__ import annotations

import asyncio
import os
from typing import Annotated

from typer import Argument, Option

from reknit._utils.errors import ControlPlaneUnreachable, UsageError
from reknit._utils.formatting import did_you_mean
from reknit.bus.service import CONNECT_TIMEOUT
from reknit.config.child_process_env import Endpoint
from reknit.config.home import ControlDirectory
from reknit.config.settings import Settings, get_help_text
from reknit.deploy import broker_lookup, local_addresses, shared_control_plane
from reknit.deploy.control_plane import server_program, service_program
from reknit.deploy.process_supervisor import Program
from reknit.deploy.service_health import SERVICES, check_job_versions
from reknit.events.subjects import valid_name
from reknit.launcher import run_spec
from reknit.launcher.run_spec import job_secret, key_for, take_secret

from .app import NatsFlag, command, resolve_and_export_settings

REDUCTION = "reduction"
_NAMES = (*SERVICES, REDUCTION)


@command()
def up(
    *,
    host: Annotated[
        str | None,
        Option(
            "--host", metavar="ADDR", help="Address that the broker listens on. Default: 127.0.0.1."
        ),
    ] = None,
    port: Annotated[
        str | None,
        Option(
            "--port",
            metavar="PORT",
            help="Port of the broker. 0 reuses the previous port, or selects a free one.",
        ),
    ] = None,
    foreground: Annotated[
        bool, Option("--foreground", help="Run in the foreground until SIGTERM or Ctrl-C.")
    ] = False,
) -> int:
    """Start a shared broker and services in the background.

    Any number of jobs can use them until you run `reknit down`. If the broker or a service exits,
    it is restarted with the same data and port.
    """
    settings = resolve_and_export_settings(host=host, port=port)
    return shared_control_plane.start(settings, foreground=foreground)


@command()
def down(
    settings: Settings,
    *,
    force: Annotated[
        bool, Option("--force", help="Stop the broker even if jobs are running on it.")
    ] = False,
) -> int:
    """Stop the broker and services started by `reknit up`.

    If jobs are running, the command lists them and stops nothing. The event logs of the jobs are
    kept and remain readable.
    """
    return shared_control_plane.stop(settings.home, force=force)


@command()
def service(
    name: Annotated[
        str,
        Argument(
            metavar="NAME", help=f"Service to run: one of {', '.join(_NAMES)}.", show_default=False
        ),
    ],
    *,
    nats: NatsFlag = None,
    job: Annotated[
        str | None,
        Option("--job", metavar="NAME", help="Name of the job whose gradients the server adds."),
    ] = None,
    server: Annotated[
        str | None,
        Option(
            "--name",
            metavar="NAME",
            help="Name of the server. Default: the hostname followed by -rs.",
        ),
    ] = None,
    host: Annotated[
        str | None, Option("--host", metavar="ADDR", help=get_help_text("host"))
    ] = None,
    secret_file: Annotated[
        str | None, Option("--secret-file", metavar="FILE", help=get_help_text("secret_file"))
    ] = None,
) -> int:
    """Run one service in the foreground.

    A control plane service handles all jobs on its broker. A reduction server adds gradients for
    one job, and needs the same secret or credentials as a node of that job. SIGTERM drains it.
    """
    if name not in _NAMES:
        raise UsageError(f"unknown service {name!r}", hint=did_you_mean(name, _NAMES, "services"))
    server_options = (job, server, host, secret_file)
    if name != REDUCTION and any(server_options):
        raise UsageError(
            f"the {name} service handles all jobs on its broker",
            hint="use --job, --name, --host and --secret-file only with `reknit service reduction`",
        )

    settings = resolve_and_export_settings(nats=nats, job=job, host=host, secret_file=secret_file)
    if name == REDUCTION:
        program = _reduction_server(settings, server)
    else:
        endpoint = _endpoint(settings, settings.home.up)
        asyncio.run(_check_jobs(endpoint.acting_as("service", "*"), name))
        program = service_program(name, endpoint)
    os.execve(program.argv[0], program.argv, program.environment)  # noqa: S606


async def _check_jobs(endpoint: Endpoint, name: str) -> None:
    async with broker_lookup.connected(endpoint, name, CONNECT_TIMEOUT) as bus:
        await check_job_versions(bus)


def _reduction_server(settings: Settings, name: str | None) -> Program:
    if not settings.job.job:
        raise UsageError("a reduction server needs the name of its job", hint="add --job NAME")
    name = valid_name(name or f"{local_addresses.node_name()}-rs", "server")

    home = settings.home
    directory = home.job(settings.job.job)
    endpoint = _endpoint(settings, directory, home.up)
    host = settings.node.host or local_addresses.route_to(endpoint.url)
    run_spec.check_node_address(host)

    key = key_for(home, endpoint, directory.name)
    directory.make()
    secret = job_secret(take_secret(settings), directory, key, host)
    return server_program(
        name, directory, settings.options, endpoint=endpoint, host=host, secret=secret
    )


def _endpoint(settings: Settings, *directories: ControlDirectory) -> Endpoint:
    """Return the broker of `--nats`, or else the first one that runs in one of the directories."""
    if settings.control.nats:
        return broker_lookup.parse_endpoint(settings.control.nats, settings.control.nats_replicas)
    for directory in directories:
        endpoint = directory.endpoint() if directory.is_broker_locked else None
        if endpoint is not None:
            return endpoint
    raise ControlPlaneUnreachable(
        "`reknit up` is not running on this machine",
        hint="run `reknit up`, or select a broker with --nats",
    )

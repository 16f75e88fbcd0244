"""`reknit drain TARGET`: remove a node or worker gracefully, at a step boundary."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from reknit._utils import output
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.deploy.job_reader import open_active_job
from reknit.job.status import requests


@app.command()
@command_handler
def drain(
    target: Annotated[
        str,
        typer.Argument(
            metavar="TARGET", help="Name of the node or worker to remove.", show_default=False
        ),
    ],
    *,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace",
            help=(
                "Start a replacement worker, and keep the old worker running until the "
                "replacement has joined."
            ),
        ),
    ] = False,
    reason: Annotated[
        str, typer.Option("--reason", help="Reason to record in the event log.")
    ] = "",
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Gracefully remove a node or worker from a job.

    The target leaves after the current step, so nothing is recomputed. The last worker cannot be
    drained; use `reknit stop` instead. Draining the last node saves a final checkpoint and stops
    training.
    """
    asyncio.run(
        _drain(
            options.resolve_and_export_settings(job=job, nats=nats), target, reason, replace=replace
        )
    )


async def _drain(settings: Settings, target: str, reason: str, *, replace: bool) -> None:
    async with open_active_job(settings) as (reader, status, _liveness):
        request = requests.drain(status, target, reason, replace=replace)
        await reader.bus.publish(reader.job, request)
        condition = " after its replacement has joined" if replace else ""
        output.note(f"requested that {target} leave job {reader.job}{condition}")

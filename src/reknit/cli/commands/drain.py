"""`reknit drain TARGET`: take a node or a worker out politely, at a step boundary."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.launcher import output
from reknit.launcher.job_reader import acting
from reknit.status import requests


@app.command()
@verb
def drain(
    target: Annotated[str, typer.Argument(metavar="TARGET", help="A node, or a worker.", show_default=False)],
    *,
    replace: Annotated[
        bool, typer.Option("--replace", help="Of a worker: it leaves once another one has taken its place.")
    ] = False,
    reason: Annotated[str, typer.Option("--reason", help="Why, for the log.")] = "",
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Take a node or a worker out of a running job; it leaves after the step in flight, nothing is computed again.

    The last worker is not drained: `reknit stop` ends the run. The last node takes a last checkpoint and ends it too.
    """
    asyncio.run(_drain(options.settings(job=job, nats=nats), target, reason, replace=replace))


async def _drain(settings: Settings, target: str, reason: str, *, replace: bool) -> None:
    async with acting(settings) as (look, found, _live):
        await look.bus.publish(look.job, requests.drain(found, target, reason, replace=replace))
        then = " once another worker has taken its place" if replace else ""
        output.note(f"{target} is asked to leave job {look.job}{then}")

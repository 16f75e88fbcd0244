"""`reknit scale N`: another number of workers, without stopping anything."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.config.settings import Settings
from reknit.config.value_types import InvalidValueError, PositiveInt, convert
from reknit.launcher import output
from reknit.launcher.job_reader import acting
from reknit.runtime.errors import UsageError
from reknit.status import requests
from reknit.status.status import GONE
from reknit.status.worker_counts import headcount, in_words


@app.command()
@verb
def scale(
    number: Annotated[
        str, typer.Argument(metavar="N", help="Active workers in all, over all nodes; spares not counted.")
    ],
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Change the number of workers of a running job; agents start or drain workers to fit."""
    asyncio.run(_scale(options.settings(job=job, nats=nats), _number(number)))


def _number(said: str) -> int:
    try:
        return int(convert(said, PositiveInt))
    except InvalidValueError as error:
        ends = "; to end the run: reknit stop" if said.strip() == "0" else ""
        raise UsageError(
            f"the number of workers {error}, not {said!r}",
            hint=f"say how many shall be active in all, over all nodes: reknit scale 4{ends}",
        ) from None


async def _scale(settings: Settings, number: int) -> None:
    async with acting(settings) as (look, found, _live):
        slots = found.slots
        await look.bus.publish(look.job, requests.scale(found, number))
        if found.world is not None and found.world.members:
            now = headcount(found.world.members, slots)
        else:  # no ring has begun: those that are on their way
            now = in_words(sum(w.state not in GONE and w.state != "refused" for w in found.workers.values()))
        spares = found.spec.spares if found.spec else 0
        output.note(f"job {look.job} is asked to go from {now} to {in_words(number, spares)}")

"""`reknit scale N`: change the number of workers of a running job."""

from __future__ import annotations

import asyncio
from typing import Annotated

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.config.value_types import InvalidValueError, PositiveInt, convert
from reknit.deploy.job_reader import open_active_job
from reknit.job.run import sizes
from reknit.job.status import requests
from reknit.job.status.status import GONE
from reknit.job.status.worker_counts import describe_group_size, format_worker_counts


@app.command()
@command_handler
def scale(
    number: Annotated[
        str,
        typer.Argument(
            metavar="N",
            help=(
                "Total number of workers to train with across all nodes, excluding standby "
                "(spare) workers."
            ),
        ),
    ],
    *,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Change the number of workers of a running job.

    Workers are started or gracefully removed until the job has the requested number. In restart
    mode, the number is rounded to a usable world size.
    """
    asyncio.run(_scale(options.settings(job=job, nats=nats), _number(number)))


def _number(text: str) -> int:
    try:
        return int(convert(text, PositiveInt))
    except InvalidValueError as error:
        stop_hint = "; to stop the run, use `reknit stop`" if text.strip() == "0" else ""
        raise UsageError(
            f"the number of workers {error}, not {text!r}",
            hint=f"pass the total number of active workers, as in `reknit scale 4`{stop_hint}",
        ) from None


async def _scale(settings: Settings, number: int) -> None:
    async with open_active_job(settings) as (reader, found, _liveness):
        slots = found.slots
        await reader.bus.publish(reader.job, requests.scale(found, number))
        if found.world is not None and found.world.members:
            now = describe_group_size(found.world.members, slots)
        else:  # Training has not started, so count the workers that are starting.
            now = format_worker_counts(
                sum(w.state not in GONE and w.state != "refused" for w in found.workers.values())
            )
        spares = found.spec.spares if found.spec else 0
        output.note(
            f"requested scaling job {reader.job} from {now} to "
            f"{format_worker_counts(number, spares)}"
        )
        # A request makes the job try the failed sizes again.
        if cause := sizes.reason_against(sizes.without_failures(found.size_limits), number):
            output.note(f"the request is rounded to a usable size (down, if possible): {cause}")

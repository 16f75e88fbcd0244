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
from reknit.job.status.cluster import GONE
from reknit.job.status.text import describe_group_size, format_worker_counts


@app.command()
@command_handler
def scale(
    number: Annotated[
        str,
        typer.Argument(
            metavar="N",
            help="Total number of workers to train with across all nodes, excluding spares.",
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
    asyncio.run(
        _scale(options.resolve_and_export_settings(job=job, nats=nats), _parse_worker_count(number))
    )


def _parse_worker_count(text: str) -> int:
    try:
        return int(convert(text, PositiveInt))
    except InvalidValueError as error:
        stop_hint = "; to stop the run, use `reknit stop`" if text.strip() == "0" else ""
        raise UsageError(
            f"the number of workers {error}, not {text!r}",
            hint=f"pass the total number of active workers, as in `reknit scale 4`{stop_hint}",
        ) from None


async def _scale(settings: Settings, number: int) -> None:
    async with open_active_job(settings) as (reader, status, _liveness):
        await reader.bus.publish(reader.job, requests.scale(status, number))

        if status.world is not None and status.world.members:
            current = describe_group_size(status.world.members, status.slots)
        else:  # Training has not started, so count the workers that are starting.
            absent_states = {*GONE, "refused"}
            starting = sum(worker.state not in absent_states for worker in status.workers.values())
            current = format_worker_counts(starting)
        spares = status.spec.spares if status.spec else 0
        target = format_worker_counts(number, spares)
        output.note(f"requested scaling job {reader.job} from {current} to {target}")

        # A scale request makes the job retry sizes that have failed, so those do not limit it.
        if cause := sizes.reason_against(sizes.without_failures(status.size_limits), number):
            output.note(f"the request is rounded to a usable size (down, if possible): {cause}")

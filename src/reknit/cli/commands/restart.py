"""`reknit restart`: restart a job's ranks, and optionally roll back or skip steps."""

from __future__ import annotations

import asyncio
import contextlib
import functools
from typing import Annotated

import typer

from reknit._utils import output
from reknit._utils.errors import ControlPlaneUnreachable, RunFailed, StoreUnreachable, UsageError
from reknit.checkpoint.commit import RunRecords
from reknit.checkpoint.lineage import RunSelection, candidates, rollback_target
from reknit.checkpoint.local_cache import list_within
from reknit.checkpoint.storage import in_thread
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings, get_help_text
from reknit.config.value_types import NonNegativeFloat, PositiveInt, Steps
from reknit.deploy.job_reader import open_active_job
from reknit.events import (
    Event,
    HistoryChanged,
    HistoryChangeRefused,
    HistoryRequest,
    JobFinished,
    JobRestartRequested,
    JobSubmitted,
    WorldChanged,
)
from reknit.job.run import history
from reknit.job.status import requests
from reknit.launcher.starting_point import create_request
from reknit.launcher.summary import advise_resubmission


@app.command()
@command_handler
def restart(
    *,
    rollback_to: Annotated[
        int | None,
        typer.Option(
            "--rollback-to",
            metavar="STEP",
            parser=options.parser_for(PositiveInt),
            help=(
                "Continue from the checkpoint of this step, and abandon all later ones. See "
                "`reknit checkpoints ls`."
            ),
        ),
    ] = None,
    skip_steps: Annotated[
        str | None,
        typer.Option(
            "--skip-steps",
            metavar="STEPS",
            parser=options.parser_for(Steps),
            help=get_help_text("skip_steps"),
        ),
    ] = None,
    wait: Annotated[
        float,
        typer.Option(
            "--wait",
            metavar="SECONDS",
            parser=options.parser_for(NonNegativeFloat),
            help=(
                "Seconds to wait until the new ranks have started and applied the options. 0 "
                "returns immediately."
            ),
        ),
    ] = 1800.0,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Restart a job's ranks with the current code, or roll back.

    A script with reknit.State saves first, and repeats no step unless --rollback-to is given. Any
    other script receives SIGTERM and starts again. The restart does not count toward
    --max-restarts. Ring mode does not support this command.
    """
    settings = options.resolve_and_export_settings(job=job, nats=nats)
    request = create_request(rollback_to, skip_steps)
    asyncio.run(_restart(settings, request, wait))


async def _restart(settings: Settings, request: HistoryRequest | None, wait: float) -> None:
    """Publish the request, and wait up to `wait` seconds for the ranks to apply it."""
    advise = None if request is None else functools.partial(advise_resubmission, request=request)
    async with open_active_job(settings, advise=advise) as (reader, status, _liveness):
        assert status.spec is not None
        event = requests.restart(status, request)
        if request is not None and request.rollback_to is not None:
            await in_thread(_check_target, status.spec, reader.job, request.rollback_to)

        events: asyncio.Queue[Event] = asyncio.Queue()
        await reader.bus.follow(
            lambda received: events.put_nowait(received.event),
            job=reader.job,
            areas=["job", "world"],
        )
        await reader.bus.publish(reader.job, event)
        output.note(f"requested that job {reader.job} restart its ranks")
        if not wait:
            return

        generation = 0 if status.world is None else status.world.generation
        try:
            async with asyncio.timeout(wait):
                message = await _wait_for_effect(reader.job, event, generation, events)
        except TimeoutError:
            raise ControlPlaneUnreachable(
                f"job {reader.job} has not completed the request within {wait:g} s",
                hint=f"the request remains pending; check `reknit status --job {reader.job}`",
            ) from None
        output.note(message)


def _check_target(spec: JobSubmitted, job: str, step: int) -> None:
    """Raise an error if `step` is not a valid rollback target, before any rank is restarted.

    If this machine does not see the checkpoints, the ranks check it.
    """
    with contextlib.suppress(StoreUnreachable, OSError):
        listed = list_within(spec.checkpoint_dir, job)
        usable = candidates(listed, RunSelection.of(spec))
        # Each run creates a marker file, which distinguishes a directory without checkpoints from
        # a directory that is not mounted on this machine.
        if usable or RunRecords.of(spec, job).is_marked(spec.run):
            rollback_target(usable, step)


async def _wait_for_effect(
    job: str, restart: JobRestartRequested, generation: int, events: asyncio.Queue[Event]
) -> str:
    """Wait until a request made in `generation` has taken effect, and describe the effect."""
    request = restart.request
    while True:
        event = await events.get()
        match event:
            case WorldChanged(run=restart.run, status="running"):
                if request is None and event.generation > generation:
                    return event.reason
            case HistoryChanged() if event.request == request:
                return history.describe_change(event)
            case HistoryChangeRefused() if event.request == request:
                raise UsageError(
                    f"the ranks {event.reason}", hint="the job continues from its latest state"
                )
            case JobFinished(run=restart.run):
                flags = "" if request is None else f" with {history.format_flags(request)}"
                raise RunFailed(
                    f"job {job} has {event.outcome} before it completed the request: "
                    f"{event.reason}",
                    hint=f"repeat its `reknit run --job {job} …` command{flags}",
                )

"""`reknit debug`: inject faults into a running job."""

from __future__ import annotations

import asyncio
from typing import Annotated, Literal, cast

import typer

from reknit._utils import output
from reknit._utils.errors import UsageError
from reknit._utils.formatting import did_you_mean
from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.config.settings import Settings
from reknit.config.value_types import OptionalIndex
from reknit.deploy.job_reader import open_active_job
from reknit.events import ChaosRequested

_TARGETS = ("weights", "moments", "result")

group = typer.Typer(no_args_is_help=True, help="Inject faults into a job.", rich_markup_mode=None)
chaos = typer.Typer(
    no_args_is_help=True, help="Inject a fault into a running job.", rich_markup_mode=None
)
app.add_typer(group, name="debug")
group.add_typer(chaos, name="chaos")


@chaos.command("flip-bit")
@command_handler
def flip_bit(
    *,
    worker: Annotated[
        str,
        typer.Option(
            "--worker",
            "-w",
            metavar="WORKER",
            help="Name of the worker in which to flip the bit.",
            show_default=False,
        ),
    ],
    at_step: Annotated[
        int,
        typer.Option(
            "--at-step",
            metavar="STEP",
            parser=options.parser_for(OptionalIndex),
            help="Earliest step in which to flip the bit. -1 means now.",
        ),
    ] = -1,
    target: Annotated[
        str,
        typer.Option(
            "--target",
            metavar="weights|moments|result",
            help=(
                "Tensors to corrupt: the model weights, the optimizer's moments, or the next "
                "all-reduce result."
            ),
        ),
    ] = "weights",
    bit: Annotated[
        int,
        typer.Option(
            "--bit",
            metavar="N",
            parser=options.parser_for(OptionalIndex),
            help=(
                "Index of the bit to flip within the tensors of --target. With -1, the worker "
                "selects a bit."
            ),
        ),
    ] = -1,
    job: options.JobFlag = None,
    nats: options.NatsFlag = None,
) -> None:
    """Flip one bit in a worker's memory.

    The target is the weights, the optimizer's moments, or the next all-reduce result. The job must
    have been started with --allow-chaos.
    """
    if target not in _TARGETS:
        raise UsageError(
            f"invalid --target {target!r}", hint=did_you_mean(target, _TARGETS, "valid targets")
        )
    request = ChaosRequested(
        worker=worker,
        fault="flip-bit",
        target=cast("Literal['weights', 'moments', 'result']", target),
        at_step=at_step,
        bit=bit,
    )
    asyncio.run(_inject(options.resolve_and_export_settings(job=job, nats=nats), request))


async def _inject(settings: Settings, request: ChaosRequested) -> None:
    async with open_active_job(settings) as (reader, status, _liveness):
        if status.spec is None or not status.spec.chaos:
            raise UsageError(
                f"fault injection is not enabled for job {reader.job!r}",
                hint="start it with `reknit run --ring --allow-chaos …`",
            )
        workers = sorted(member.worker for member in status.members)
        if request.worker not in workers:
            hint = did_you_mean(request.worker, workers, "known workers")
            raise UsageError(f"job {reader.job!r} has no worker {request.worker!r}", hint=hint)

        await reader.bus.publish(reader.job, request)
        when = f"in step {request.at_step} or later" if request.at_step >= 0 else "now"
        output.note(
            f"requested a bit flip in the {request.target} of worker {request.worker} {when}"
        )

"""`reknit scale N`: another number of workers, without stopping anything."""

from __future__ import annotations

import asyncio
import re
from typing import Annotated, Any

import typer
from typer.core import TyperCommand

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.cli.job_status import acting
from reknit.config import kinds
from reknit.config.settings import Settings
from reknit.launcher import output
from reknit.runtime.errors import UsageError
from reknit.status import validate_request
from reknit.status.describe_worker_counts import headcount, in_words
from reknit.status.status import GONE


class _Negative(TyperCommand):
    """A command that takes `-3` for a number, to refuse it as one, and not for an option."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Let negative numbers come last, behind `--`."""
        numbers = [arg for arg in args if re.fullmatch(r"-\d+", arg)]
        rest = [arg for arg in args if arg not in numbers]
        return super().parse_args(ctx, [*rest, "--", *numbers] if numbers else rest)


@app.command(cls=_Negative)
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
        return int(kinds.whole(1)(said))
    except kinds.Unfit as error:
        ends = "; to end the run: reknit stop" if said.strip() == "0" else ""
        raise UsageError(
            f"the number of workers {error}, not {said!r}",
            hint=f"say how many shall be active in all, over all nodes: reknit scale 4{ends}",
        ) from None


async def _scale(settings: Settings, number: int) -> None:
    async with acting(settings) as (look, found, _live):
        slots = found.slots
        await look.bus.publish(look.job, validate_request.scale(found, number))
        if found.world is not None and found.world.members:
            now = headcount(found.world.members, slots)
        else:  # no ring has begun: those that are on their way
            now = in_words(sum(w.state not in GONE and w.state != "refused" for w in found.workers.values()))
        spares = found.spec.spares if found.spec else 0
        output.note(f"job {look.job} is asked to go from {now} to {in_words(number, spares)}")

"""`reknit top`: a job's state on the whole terminal, always new, with keys to drain and scale."""

from __future__ import annotations

import asyncio
import sys

from rich.console import Console

from reknit.cli import options
from reknit.cli.app import app, verb
from reknit.cli.top.app import Top
from reknit.config.settings import Settings
from reknit.launcher import output
from reknit.launcher.job_reader import looking, status_of, told_of

from .status import show


@app.command()
@verb
def top(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> None:
    """Watch a job: what `reknit status` says, always new; keys drain a worker or a node, or scale. q quits.

    Into a pipe, and of a job that nobody runs, it is said once.
    """
    asyncio.run(_top(options.settings(job=job, nats=nats)))


async def _top(settings: Settings) -> None:
    async with looking(settings) as look:
        if look.live and output.at_terminal(sys.stdout):
            await Top(look).run(Console())
            return
        found, live = await status_of(look)
    show(told_of(found, live=live))

"""`reknit top`: a live, full-screen view of a job, with keyboard shortcuts to drain nodes and resize the job."""

from __future__ import annotations

import asyncio
import sys

from rich.console import Console

from reknit.cli import options
from reknit.cli.app import app, command_handler
from reknit.cli.top.app import Top
from reknit.config.settings import Settings
from reknit.launcher import output
from reknit.launcher.job_reader import build_status, open_job, status_report

from .status import show


@app.command()
@command_handler
def top(*, job: options.JobFlag = None, nats: options.NatsFlag = None) -> None:
    """Watch a job in a live, full-screen view.

    Shows the same information as `reknit status`. Press d to drain the selected worker, D to drain its node, s to scale
    and q to quit. If stdout is not a terminal or the job's broker is not running, the status is printed once.
    """
    asyncio.run(_top(options.settings(job=job, nats=nats)))


async def _top(settings: Settings) -> None:
    async with open_job(settings) as reader:
        if reader.live and output.is_terminal(sys.stdout):
            await Top(reader).run(Console())
            return
        found, liveness = await build_status(reader)
    show(status_report(found, liveness))

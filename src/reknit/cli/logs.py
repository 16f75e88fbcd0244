"""`reknit logs`: the output of a job's workers and services on this machine."""

from __future__ import annotations

import os
import signal
from typing import Annotated

from typer import Argument, Option

from reknit._utils.errors import UsageError
from reknit._utils.formatting import format_names
from reknit.config.settings import Settings
from reknit.deploy.job_reader import local_job_directory
from reknit.deploy.service_health import SERVICES

from .app import JobFlag, command


@command({"job": JobFlag})
def logs(
    settings: Settings,
    names: Annotated[
        list[str] | None,
        Argument(metavar="[NAME]...", help="Workers or services. Default: all workers."),
    ] = None,
    *,
    tail: Annotated[
        int | None,
        Option("--tail", "-n", metavar="N", min=0, help="Print only the last N lines of each log."),
    ] = None,
    follow: Annotated[
        bool, Option("--follow", "-f", help="Print new output until Ctrl-C.")
    ] = False,
) -> None:
    """Print the output of a job's workers on this machine.

    A worker's log includes the processes that it has replaced. In restart mode, it lacks the output
    that a rank has written directly to a terminal.
    """
    job = local_job_directory(settings.home, settings.job.job, strict=False)
    known = sorted(file.stem for file in job.logs.glob("*.log"))
    names = names or [name for name in known if name not in SERVICES]
    if not names:
        raise UsageError(
            f"job {job.name!r} has no logs of workers on this machine",
            hint="run this command on one of its nodes, or open a worker in `reknit dashboard`",
        )
    for name in names:
        if name not in known:
            raise UsageError(
                f"job {job.name!r} has no log named {name!r} on this machine",
                hint=f"its logs are: {format_names(known, 20) or 'none'}; select a job with --job",
            )

    options = ["-n", "+1" if tail is None else str(tail), *(["-F"] if follow else [])]
    os.chdir(job.logs)  # This keeps the headings between the files short.
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # Otherwise, `| head` causes an error.
    os.execvp("tail", ["tail", *options, "--", *(f"{name}.log" for name in names)])  # noqa: S606

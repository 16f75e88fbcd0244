"""`reknit logs`: the output of a job's workers and services."""

from __future__ import annotations

import asyncio
import os
import signal
from typing import Annotated

from typer import Argument, Option

from reknit._utils import output
from reknit._utils.errors import Unauthorized, UsageError
from reknit._utils.formatting import format_names
from reknit.config.settings import Settings
from reknit.deploy.history_reader import announce, find_history
from reknit.deploy.job_reader import local_job_directory
from reknit.deploy.service_health import SERVICES
from reknit.job.status.stored import StoredHistory, with_failure

from .app import JOB, command


@command({name: flag for name, flag in JOB.items() if name != "nats"})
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

    With --checkpoint-dir, print the last lines of the workers of all nodes. They are up to a minute
    old while the job is running, and reading them needs the job's secret.
    """
    name, has_directory = settings.job.job, bool(settings.checkpoint.checkpoint_dir)
    is_remote = has_directory and name and not settings.home.job(name).path.is_dir()
    if settings.is_from_flag("checkpoint_dir") or is_remote:
        asyncio.run(_print_stored(settings, names or [], tail, follow=follow))
        return

    job = local_job_directory(settings.home, settings.job.job, strict=False)
    known = sorted(file.stem for file in job.logs.glob("*.log"))
    names = names or [name for name in known if name not in SERVICES]
    if not names:
        raise UsageError(
            f"job {job.name!r} has no logs of workers on this machine",
            hint="run this command on one of its nodes, pass its --checkpoint-dir, or open a "
            "worker in `reknit dashboard`",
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


async def _print_stored(
    settings: Settings, names: list[str], tail: int | None, *, follow: bool
) -> None:
    job, directory = settings.job.job, settings.checkpoint.checkpoint_dir
    if not job:
        raise UsageError("--checkpoint-dir needs the name of the job", hint="add --job NAME")
    if not (reader := await find_history(settings)):
        raise UsageError(
            f"job {job!r} has no history in {directory}",
            hint=f"`reknit status --all --checkpoint-dir {directory}` lists its jobs",
        )
    if reader.found.is_locked:
        raise Unauthorized(f"cannot read the output of job {job!r}", hint=reader.describe_gaps())
    await announce(reader)
    known = _lines_by_worker(reader.history)
    if unknown := [name for name in names if name not in known]:
        raise UsageError(
            f"job {job!r} has no stored output of {unknown[0]!r}",
            hint=f"the workers with output are: {format_names(list(known), 20) or 'none'}",
        )
    if not known:
        output.note("no worker's output is stored")
    if follow and not reader.has_ended:
        await reader.take_census()

    printed: dict[str, list[str]] = {}
    heading = names[0] if len(names) == 1 else ""  # Like `tail`, name a log when it changes.
    async for history in reader.follow():
        for name, lines in _lines_by_worker(history).items():
            if name in printed:
                new = _new_lines(printed[name], lines)
            else:
                failure = history.failure_output.get(name, "")
                new = with_failure("\n".join(lines), failure).splitlines()
                new = new if tail is None else new[max(len(new) - tail, 0) :]
            printed[name] = lines
            if new and name in (names or [name]):
                if name != heading:
                    output.data(f"\n==> {name} <==" if heading else f"==> {name} <==")
                heading = name
                output.data("\n".join(new))


def _lines_by_worker(history: StoredHistory) -> dict[str, list[str]]:
    names = sorted({*history.output, *history.failure_output})
    return {name: history.output.get(name, "").splitlines() for name in names}


def _new_lines(before: list[str], after: list[str]) -> list[str]:
    """Return the lines of a later excerpt that follow the end of an earlier one."""
    for end in range(min(len(after), len(before)), 0, -1):
        if after[:end] == before[-end:]:
            return after[end:]
    return after

"""Which checkpoint a verb is about; and where those of a job lie."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Any, TypeVar

import typer

from reknit.checkpoint.find_by_name import Place, find
from reknit.checkpoint.storage_interface import is_address
from reknit.cli import options
from reknit.config.home import Home
from reknit.config.settings import Settings
from reknit.events import JobSubmitted
from reknit.launcher import output
from reknit.launcher.job_reader import asks_broker, folder_here, looking

T = TypeVar("T")
Finder = Callable[[], Place]
"""Finds the job that is meant."""
WhichArgument = Annotated[
    str,
    typer.Argument(
        metavar="[CHECKPOINT]",
        help="Its id or step, as `checkpoints ls` shows them; its folder; or `latest`, the newest sound one.",
        show_default=False,
    ),
]
FolderFlag = Annotated[
    str | None,
    typer.Option("--checkpoint-dir", metavar="DIR", help="Folder that the run was given; by default the one it used."),
]


def chosen(said: str, read: Callable[[Path], T], place: Finder) -> T:
    """What `read` makes of the checkpoint that is meant; newer ones that were skipped for `latest` are told."""
    found, skipped = find(said, read, place)
    for why in skipped:
        output.warn(f"a newer checkpoint was skipped: {why}")
    return found


def place_of(settings: Settings) -> Place:
    """The folder or address of all jobs' checkpoints that has those of the job that is meant, and the job's name."""
    name, where = settings.job.job, settings.checkpoint.checkpoint_dir
    if not (name and where):  # else checkpoints of another machine's job, perhaps
        name, known = asyncio.run(_told(settings)) if asks_broker(settings) else _here(settings)
        where = where or known
    return where if is_address(where) else str(Path(where).expanduser().absolute()), name


def of_job(function: Callable[..., int | None]) -> Callable[..., int | None]:
    """Give a verb the flags that say which job is meant; its first parameter finds it, when it has to be known."""
    flags = {"job": options.JobFlag, "nats": options.NatsFlag, "checkpoint_dir": FolderFlag}

    @functools.wraps(function)
    def finding(**given: Any) -> int | None:
        said = {name: given.pop(name) for name in flags}
        return function(lambda: place_of(options.settings(**said)), **given)

    signature = inspect.signature(function, eval_str=True)
    more = [inspect.Parameter(n, inspect.Parameter.KEYWORD_ONLY, default=None, annotation=k) for n, k in flags.items()]
    finding.__signature__ = signature.replace(parameters=[*list(signature.parameters.values())[1:], *more])  # type: ignore[attr-defined]
    return finding


def _here(settings: Settings) -> tuple[str, str]:
    folder = folder_here(Home.at(settings.control.home), settings.job.job)
    return folder.name, folder.checkpoint_dir()


async def _told(settings: Settings) -> tuple[str, str]:
    """What the broker that was given says: the job's newest run names its folder."""
    async with looking(settings) as look:
        specs = [r.event for r in await look.log(["job"]) if isinstance(r.event, JobSubmitted)]
        return look.job, specs[-1].checkpoint_dir if specs else look.folder.checkpoint_dir()

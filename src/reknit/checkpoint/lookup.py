"""Which checkpoint a person means: `latest`, an id, a step, or a folder."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from reknit.config.home import Home, JobFolder
from reknit.config.resolve import resolve
from reknit.runtime.errors import CheckpointError, UsageError
from reknit.runtime.formatting import some

from .latest import candidates, newest
from .local_cache import fetch, list_checkpoints
from .manifest import MANIFEST, Listed, parse_directory
from .storage import is_address

T = TypeVar("T")
Place = tuple[str, str]
"""Folder or address of all jobs' checkpoints, and the job's name."""
LATEST = "latest"
_HINT = "`reknit run --checkpoint-every-seconds 60 …` takes some; a run that ends or is stopped leaves one"


def find(said: str, read: Callable[[Path], T], job: Callable[[], Place]) -> tuple[T, tuple[str, ...]]:
    """Return what `read` makes of the checkpoint that is meant, and why newer ones were skipped for `latest`.

    Args:
        said: `latest`, an id or a step of the job, or a path or address: of a checkpoint, or of a job, whose
            newest it is.
        read: gets the checkpoint's folder on this machine; what it rejects is not taken as the newest.
        job: tells the job, asked only if no path says it.

    Raises:
        UsageError: there is no such checkpoint, or several are meant.
        CheckpointError: it is damaged.
    """
    at = _where(said, job)
    if isinstance(at, Path):
        return read(at), ()
    if at[1] != LATEST:
        return read(fetch(_named(*at).path)), ()
    found, skipped = newest(*at[0], read)
    if found is None:
        raise _none(at[0])
    return found, skipped


def look(said: str, job: Callable[[], Place]) -> Listed:
    """Return the same checkpoint as it is listed, where it lies; nothing but its manifest is read.

    Raises:
        UsageError: as `find`.
    """
    at = _where(said, job)
    if isinstance(at, Path):
        beside = list_checkpoints(str(at.parent.parent), at.parent.name)
        return next((item for item in beside if item.path == at), Listed(at, None, "of no job", foreign=True))
    if at[1] != LATEST:
        return _named(*at)
    sound = [one for one in candidates(list_checkpoints(*at[0])) if one.manifest is not None and one.manifest.finite]
    if not sound:
        raise _none(at[0])
    return sound[0]


def _where(said: str, job: Callable[[], Place]) -> Path | tuple[Place, str]:
    """A checkpoint's own folder; or the job, and what is said of the checkpoint."""
    if is_address(said):
        above, _, name = said.rstrip("/").rpartition("/")
        if parse_directory(name) is None:
            return (above, name), LATEST
        above, _, job_there = above.rpartition("/")
        return (above, job_there), name
    folder = Path(said).expanduser().absolute()
    if said != LATEST and not said.isdecimal() and folder.is_dir():
        return folder if (folder / MANIFEST).exists() else (_job_in(folder), LATEST)
    if said != LATEST and not said.isdecimal() and folder.is_file():
        raise UsageError(
            f"{folder} is a file, not a checkpoint", hint="read it with torch.load or safetensors.torch.load_file"
        )
    if "/" in said:
        raise UsageError(f"there is no folder {folder}", hint="`reknit checkpoints ls` lists those of a job")
    return job(), said


def _named(place: Place, said: str) -> Listed:
    listed = [item for item in list_checkpoints(*place) if not item.foreign]
    names = [parse_directory(item.path.name) or (0, "") for item in listed]
    found = [item for item, (_, name) in zip(listed, names, strict=True) if said in (name, item.path.name)]
    found = found or [item for item, (step, _) in zip(listed, names, strict=True) if said == str(step)]
    if len(found) != 1:
        there = [
            f"{name} (step {step})"
            for item, (step, name) in zip(listed, names, strict=True)
            if item in (found or listed)
        ]
        what = f"{len(found)} checkpoints" if found else "no checkpoint"
        hint = f"there are: {some(there, 10)}" if there else _HINT
        raise UsageError(f"job {place[1]} has {what} {said!r} in {place[0]}", hint=hint)
    return found[0]


def _none(place: Place) -> UsageError:
    return UsageError(f"no checkpoint of job {place[1]} in {place[0]}", hint=_HINT)


def _job_in(folder: Path) -> Place:
    """The job whose folder this is: in the home, or that of its checkpoints, or what was given as --checkpoint-dir."""
    known = JobFolder(folder)
    if known.run_file.is_file():
        inside = folder / "checkpoints"
        copied = (
            Path(known.checkpoint_dir()) != inside
            and inside.is_dir()
            and any(map(_holds_checkpoints, inside.iterdir()))
        )
        if copied and not list_checkpoints(known.checkpoint_dir(), known.name):
            return _job_in(inside)
        return known.checkpoint_dir(), known.name
    if _holds_checkpoints(folder):
        listed = list_checkpoints(str(folder.parent), folder.name)
        if listed and all(item.foreign for item in listed):
            raise UsageError(
                f"{folder} holds checkpoints of a job with another name than the folder's",
                hint=f"give it that job's name, or name one of them: {max(str(item.path) for item in listed)}",
            )
        return str(folder.parent), folder.name
    jobs = [path.name for path in folder.iterdir() if _holds_checkpoints(path)]
    if len(jobs) == 1:
        return str(folder), jobs[0]
    hint = f"name the folder of one job: {some(sorted(jobs), 10)}" if jobs else _HINT
    raise UsageError(f"{folder} holds {f'checkpoints of {len(jobs)} jobs' if jobs else 'no checkpoint'}", hint=hint)


def _holds_checkpoints(path: Path) -> bool:
    return path.is_dir() and any(parse_directory(one.name) for one in path.iterdir())


def newest_job() -> Place:
    """The job that was run last on this machine, of those that have a checkpoint."""
    home = Home.at(resolve({}, os.environ, Path.cwd()).control.home)
    for job in home.jobs():
        if list_checkpoints(job.checkpoint_dir(), job.name):
            return job.checkpoint_dir(), job.name
    raise CheckpointError(f"no job that was run here has a checkpoint ({home.root})", hint=_HINT)

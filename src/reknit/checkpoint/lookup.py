"""Resolves a user's checkpoint reference: `latest`, a checkpoint ID, a step number, or a path."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from reknit._utils.errors import CheckpointError, UsageError
from reknit._utils.formatting import format_names
from reknit.config.home import Home, JobDirectory
from reknit.config.resolve import resolve

from .latest import candidates, read_latest
from .local_cache import fetch, list_checkpoints
from .manifest import MANIFEST, Listed, parse_directory
from .storage import is_address

T = TypeVar("T")
JobLocation = tuple[str, str]
"""The checkpoint root directory or object store URL, and the job name."""
LATEST = "latest"
_HINT = (
    "a run saves a checkpoint when it finishes or is stopped; for periodic ones, pass "
    "--checkpoint-every-seconds 60"
)


def find(
    reference: str, read: Callable[[Path], T], job: Callable[[], JobLocation]
) -> tuple[T, tuple[str, ...]]:
    """Find the checkpoint that `reference` names, and load it with the function `read`.

    Args:
        reference: `latest`, a checkpoint ID, a step number, or the path or URL of a checkpoint or a
            job. A job resolves to its latest checkpoint.
        read: Receives the checkpoint's local directory. If it rejects the latest checkpoint, the
            next one is tried.
        job: Returns the job's checkpoint directory and name. It is called only if `reference` is
            not a path or URL.

    Returns:
        The result of `read`, and the reasons why newer checkpoints were skipped.

    Raises:
        UsageError: If the reference matches no checkpoint or is ambiguous.
        CheckpointError: If the checkpoint is damaged.
    """
    target = _parse_reference(reference, job)
    if isinstance(target, Path):
        return read(target), ()
    if target[1] != LATEST:
        return read(fetch(_find_by_name(*target).path)), ()
    found, skipped = read_latest(*target[0], read)
    if found is None:
        raise _no_checkpoint_error(target[0])
    return found, skipped


def find_listed(reference: str, job: Callable[[], JobLocation]) -> Listed:
    """Find a checkpoint by its ID, step or path, and return its path and manifest without reading the tensors.

    Raises:
        UsageError: If the reference matches no checkpoint or is ambiguous.
    """
    target = _parse_reference(reference, job)
    if isinstance(target, Path):
        siblings = list_checkpoints(str(target.parent.parent), target.parent.name)
        return next(
            (item for item in siblings if item.path == target),
            Listed(target, None, "does not belong to a job", foreign=True),
        )
    if target[1] != LATEST:
        return _find_by_name(*target)
    valid = [
        entry
        for entry in candidates(list_checkpoints(*target[0]))
        if entry.manifest is not None and entry.manifest.finite
    ]
    if not valid:
        raise _no_checkpoint_error(target[0])
    return valid[0]


def _parse_reference(
    reference: str, job: Callable[[], JobLocation]
) -> Path | tuple[JobLocation, str]:
    """Parse a checkpoint argument from the user, such as a path, a URL, an ID or `latest`.

    Returns either the checkpoint's local directory, or the location of a job and the name to look
    up among its checkpoints.
    """
    if is_address(reference):
        above, _, name = reference.rstrip("/").rpartition("/")
        if parse_directory(name) is None:
            return (above, name), LATEST
        above, _, job_name = above.rpartition("/")
        return (above, job_name), name
    directory = Path(reference).expanduser().absolute()
    if reference != LATEST and not reference.isdecimal() and directory.is_dir():
        return directory if (directory / MANIFEST).exists() else (_locate_job(directory), LATEST)
    if reference != LATEST and not reference.isdecimal() and directory.is_file():
        raise UsageError(
            f"{directory} is a file, not a checkpoint",
            hint="read it with torch.load or safetensors.torch.load_file",
        )
    if "/" in reference:
        raise UsageError(
            f"no such directory: {directory}",
            hint="list a job's checkpoints with `reknit checkpoints ls`",
        )
    return job(), reference


def _find_by_name(location: JobLocation, reference: str) -> Listed:
    listed = [item for item in list_checkpoints(*location) if item.is_visible]
    names = [parse_directory(item.path.name) or (0, "") for item in listed]
    found = [
        item
        for item, (_, name) in zip(listed, names, strict=True)
        if reference in (name, item.path.name)
    ]
    found = found or [
        item for item, (step, _) in zip(listed, names, strict=True) if reference == str(step)
    ]
    found = [item for item in found if not item.is_abandoned] or found
    if len(found) != 1:
        choices = [
            f"{name} (step {step})"
            for item, (step, name) in zip(listed, names, strict=True)
            if item in (found or listed)
        ]
        what = f"{len(found)} checkpoints" if found else "no checkpoint"
        hint = f"available checkpoints: {format_names(choices, 10)}" if choices else _HINT
        raise UsageError(
            f"job {location[1]} has {what} matching {reference!r} in {location[0]}", hint=hint
        )
    return found[0]


def _no_checkpoint_error(location: JobLocation) -> UsageError:
    return UsageError(f"no checkpoint of job {location[1]} in {location[0]}", hint=_HINT)


def _locate_job(directory: Path) -> JobLocation:
    """Return the checkpoint root and the job name for a directory that the user passed in place of a checkpoint.

    The directory can be a job's state directory, a job's checkpoint directory, or the value of
    `--checkpoint-dir`.
    """
    known = JobDirectory(directory)
    if known.run_file.is_file():
        inside = directory / "checkpoints"
        copied = (
            Path(known.checkpoint_dir()) != inside
            and inside.is_dir()
            and any(map(_holds_checkpoints, inside.iterdir()))
        )
        if copied and not list_checkpoints(known.checkpoint_dir(), known.name):
            return _locate_job(inside)
        return known.checkpoint_dir(), known.name
    if _holds_checkpoints(directory):
        listed = list_checkpoints(str(directory.parent), directory.name)
        if listed and all(item.foreign for item in listed):
            raise UsageError(
                f"{directory} contains checkpoints of a job whose name differs from the directory "
                "name",
                hint="rename the directory to the job's name, or pass a checkpoint's path: "
                f"{max(str(item.path) for item in listed)}",
            )
        return str(directory.parent), directory.name
    jobs = [path.name for path in directory.iterdir() if _holds_checkpoints(path)]
    if len(jobs) == 1:
        return str(directory), jobs[0]
    hint = f"pass the directory of one job: {format_names(sorted(jobs), 10)}" if jobs else _HINT
    raise UsageError(
        f"{directory} contains {f'checkpoints of {len(jobs)} jobs' if jobs else 'no checkpoint'}",
        hint=hint,
    )


def _holds_checkpoints(path: Path) -> bool:
    return path.is_dir() and any(parse_directory(entry.name) for entry in path.iterdir())


def latest_job() -> JobLocation:
    """Return the checkpoint directory and name of the most recent job on this machine that has a checkpoint."""
    home = Home.at(resolve({}, os.environ, Path.cwd()).control.home)
    for job in home.jobs():
        if list_checkpoints(job.checkpoint_dir(), job.name):
            return job.checkpoint_dir(), job.name
    raise CheckpointError(f"no job in the state directory {home.root} has a checkpoint", hint=_HINT)

"""Resolves a user's checkpoint reference: `latest`, a checkpoint ID, a step number, or a path."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from reknit._utils.errors import CheckpointError, UsageError
from reknit._utils.formatting import format_names
from reknit.config.home import Home, JobDirectory
from reknit.config.resolve import resolve

from .deadline import call_with_retries
from .latest import candidates, read_latest
from .lineage import latest_lineages
from .listing import CheckpointStatus, Listed, usable_manifests
from .local_cache import fetch, list_checkpoints
from .manifest import MANIFEST
from .naming import parse_directory
from .run_record import RunRecords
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

    location, name = target
    if name != LATEST:
        return read(fetch(_find_by_name(location, name).path)), ()
    _check_latest_is_unambiguous(location, for_weights=True)
    result, skipped = read_latest(*location, read)
    if result is None:
        raise _no_checkpoint_error(location)
    return result, skipped


def find_listed(reference: str, job: Callable[[], JobLocation]) -> Listed:
    """Like `find`, but return the checkpoint's path and manifest without reading its tensors.

    Unlike `find`, this accepts `latest` after a run that has left its loop early.

    Raises:
        UsageError: If the reference matches no checkpoint or is ambiguous.
    """
    target = _parse_reference(reference, job)
    if isinstance(target, Path):
        for item in list_checkpoints(str(target.parent.parent), target.parent.name):
            if item.path == target:
                return item
        return Listed(target, None, "does not belong to a job", CheckpointStatus.FOREIGN)

    location, name = target
    if name != LATEST:
        return _find_by_name(location, name)
    _check_latest_is_unambiguous(location, for_weights=False)
    for item in candidates(list_checkpoints(*location)):
        if item.manifest is not None and item.manifest.finite:
            return item
    raise _no_checkpoint_error(location)


def _check_latest_is_unambiguous(location: JobLocation, *, for_weights: bool) -> None:
    checkpoint_dir, job = location
    listed = call_with_retries(lambda: list_checkpoints(checkpoint_dir, job), checkpoint_dir)
    lineages = latest_lineages(usable_manifests(listed))
    if len(lineages) > 1:
        paths = [f"{checkpoint_dir}/{job}/{lineage.latest.directory}" for lineage in lineages]
        raise UsageError(
            f"the latest checkpoint of job {job!r} is ambiguous: an earlier run has trained "
            "further than the latest run",
            hint=f"pass one of these checkpoints: {format_names(paths, 10)}",
        )
    if not for_weights or not lineages:
        return

    latest = lineages[0].latest
    record = None
    with contextlib.suppress(CheckpointError):  # A damaged record must not block the weights.
        record = RunRecords.at(checkpoint_dir, job).latest()
    if record is not None and record.left_loop_early and latest.run in record.runs:
        raise UsageError(
            f"job {job!r} left its training loop early, so its latest checkpoint, at step "
            f"{latest.step}, may be older than the final weights",
            hint=f"to use that checkpoint, pass {checkpoint_dir}/{job}/{latest.directory}",
        )


def _parse_reference(
    reference: str, job: Callable[[], JobLocation]
) -> Path | tuple[JobLocation, str]:
    """Parse a checkpoint argument from the user, such as a path, a URL, an ID or `latest`.

    Returns either the checkpoint's local directory, or the location of a job and the name to look
    up among its checkpoints.
    """
    if is_address(reference):
        parent, _, name = reference.rstrip("/").rpartition("/")
        if parse_directory(name) is None:
            return (parent, name), LATEST
        parent, _, job_name = parent.rpartition("/")
        return (parent, job_name), name
    if reference == LATEST or reference.isdecimal():
        return job(), reference

    directory = Path(reference).expanduser().absolute()
    if directory.is_dir():
        directory = _resolve_dot_dot(directory)
        if (directory / MANIFEST).exists():
            return directory
        return _locate_job(directory), LATEST
    if directory.is_file():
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


def _resolve_dot_dot(directory: Path) -> Path:
    """Resolve `..` in the last two components, from which the job's name is taken."""
    if directory.name == "..":
        return directory.resolve()
    if directory.parent.name == "..":
        return directory.parent.resolve() / directory.name
    return directory


def _find_by_name(location: JobLocation, reference: str) -> Listed:
    """Return the only checkpoint with the given ID or directory name, or else step.

    A checkpoint that a rollback has abandoned is selected only if no other one matches.
    """
    checkpoint_dir, job = location
    listed = [item for item in list_checkpoints(checkpoint_dir, job) if item.is_visible]
    matches = [item for item in listed if reference in (item.name.checkpoint, item.path.name)]
    if not matches:
        matches = [item for item in listed if reference == str(item.name.step)]
    if not all(item.is_abandoned for item in matches):
        matches = [item for item in matches if not item.is_abandoned]
    if len(matches) == 1:
        return matches[0]

    choices = [f"{item.name.checkpoint} (step {item.name.step})" for item in matches or listed]
    count = f"{len(matches)} checkpoints" if matches else "no checkpoint"
    hint = f"available checkpoints: {format_names(choices, 10)}" if choices else _HINT
    raise UsageError(f"job {job} has {count} matching {reference!r} in {checkpoint_dir}", hint=hint)


def _no_checkpoint_error(location: JobLocation) -> UsageError:
    checkpoint_dir, job = location
    return UsageError(f"no checkpoint of job {job} in {checkpoint_dir}", hint=_HINT)


def _locate_job(directory: Path) -> JobLocation:
    """Return the location of the job whose directory the user passed in place of a checkpoint.

    The directory can be a job's state directory, a job's checkpoint directory, or the value of
    `--checkpoint-dir`.
    """
    job = JobDirectory(directory)
    if job.run_file.is_file():
        if _was_moved(job):
            return _locate_job(job.checkpoints)
        return job.checkpoint_dir(), job.name

    if _holds_checkpoints(directory):
        return str(directory.parent), directory.name

    # The root of a volume has an unreadable `lost+found`.
    readable = [path for path in directory.iterdir() if os.access(path, os.R_OK)]
    jobs = [path.name for path in readable if _holds_checkpoints(path)]
    if len(jobs) == 1:
        return str(directory), jobs[0]
    if not jobs:
        raise UsageError(f"{directory} contains no checkpoint", hint=_HINT)
    raise UsageError(
        f"{directory} contains checkpoints of {len(jobs)} jobs",
        hint=f"pass the directory of one job: {format_names(sorted(jobs), 10)}",
    )


def _was_moved(job: JobDirectory) -> bool:
    """Return whether a job's directory has checkpoints, but its recorded location has none."""
    if Path(job.checkpoint_dir()) == job.checkpoints or not job.checkpoints.is_dir():
        return False
    if not any(_holds_checkpoints(path) for path in job.checkpoints.iterdir()):
        return False
    return not list_checkpoints(job.checkpoint_dir(), job.name)


def _holds_checkpoints(path: Path) -> bool:
    return path.is_dir() and any(parse_directory(entry.name) for entry in path.iterdir())


def latest_job() -> JobLocation:
    """Return the location of the most recent job on this machine that has a checkpoint."""
    home = Home.at(resolve({}, os.environ, Path.cwd()).control.home)
    for job in home.jobs():
        if list_checkpoints(job.checkpoint_dir(), job.name):
            return job.checkpoint_dir(), job.name
    raise CheckpointError(f"no job in the state directory {home.root} has a checkpoint", hint=_HINT)

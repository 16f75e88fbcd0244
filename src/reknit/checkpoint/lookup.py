"""Finds the checkpoint from which a run resumes, or that a user has named.

The functions that take `read` return its result, and the reasons why newer checkpoints were
skipped. If `read` rejects the latest checkpoint, they try the next one.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

from reknit._utils.errors import CheckpointError, ReknitError, StoreUnreachable, UsageError
from reknit._utils.formatting import format_names
from reknit.config.home import JobDirectory

from .chunks import fetch
from .commit import RunRecords
from .directory import checkpoint_directories
from .lineage import (
    LATEST_RUN,
    CheckpointStatus,
    Listed,
    RunSelection,
    candidates,
    final_weights,
    latest_lineages,
    run_of_listed,
    usable_manifests,
)
from .local_cache import list_checkpoints
from .manifest import MANIFEST, Manifest, parse_directory
from .storage import OUTAGE_HINT, StoragePath, call_with_retries, is_address, is_outage

T = TypeVar("T")
JobLocation = tuple[str, str]  # The checkpoint directory or URL of all jobs, and the job's name.

LATEST = "latest"
_HINT = (
    "a run saves a checkpoint when it finishes or is stopped; for periodic ones, pass "
    "--checkpoint-every-seconds 60"
)


class RankRequired(UsageError):
    """A checkpoint is intact, but the user has to select one of its ranks."""


def read_latest(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[Path], T],
    selection: RunSelection = LATEST_RUN,
) -> tuple[T | None, tuple[str, ...]]:
    """Download and read a job's latest usable checkpoint. The result is None if there is none.

    Raises:
        CheckpointError: If all checkpoints are unusable, or the run to resume has none, so that a
            run never silently starts from scratch.
        StoreUnreachable: If an outage prevents listing or reading.
    """
    return _read_latest(checkpoint_dir, job, lambda path: read(fetch(path)), selection)


def read_latest_on_all_ranks(
    checkpoint_dir: Path | str,
    job: str,
    read: Callable[[StoragePath], T],
    all_gather: Callable[[str], Sequence[str]],
    selection: RunSelection,
) -> tuple[T | None, tuple[str, ...]]:
    """Like `read_latest`, but agree on a checkpoint that every rank can read, and download nothing.

    Ranks can disagree, because a node may have cached an intact copy of a damaged object. A rank
    that raises skips `all_gather`, so the error must fail it. The agents then stop the other ranks.
    """
    rejected: set[str] = set()

    def read_unless_rejected(path: StoragePath) -> tuple[str, T]:
        if path.name in rejected:
            raise CheckpointError(f"{path.name}: some ranks cannot read it")
        return path.name, read(path)

    while True:
        loaded, skipped = _read_latest(checkpoint_dir, job, read_unless_rejected, selection)
        name, result = loaded or ("", None)
        names = set(all_gather(name))
        if len(names) == 1:
            return result, skipped
        if "" in names:
            raise CheckpointError(
                f"the ranks found different checkpoints in {checkpoint_dir}",
                hint="use a --checkpoint-dir that all nodes share, or an object store",
            )
        # If rank 0 has loaded step 200, and rank 1 has fallen back to step 100, all ranks retry
        # without step 200. Directory names sort by step. If the checkpoints belong to different
        # runs, the highest step may not be the damaged one. The loop still ends, because all ranks
        # reject the same new name in each round.
        rejected.add(max(names))
        del loaded, result  # The next read needs their memory.


def _read_latest(
    checkpoint_dir: Path | str, job: str, read: Callable[[StoragePath], T], selection: RunSelection
) -> tuple[T | None, tuple[str, ...]]:
    preferred = candidates(_list_with_retries(checkpoint_dir, job), selection)
    # An unreadable checkpoint may be newer than the one that is loaded, so all are reported.
    skipped = [item.problem for item in preferred if item.problem]
    finite = [item for item in preferred if item.manifest and item.manifest.finite]
    last_resort = [item for item in preferred if item.manifest and not item.manifest.finite]
    if finite:
        newer = preferred[: preferred.index(finite[0])]
        skipped += [f"{item.path.name}: the weights contain NaN or Inf" for item in newer]

    for item in finite + last_resort:
        try:
            return read(item.path), tuple(skipped)
        except (StoreUnreachable, RankRequired):
            raise  # The checkpoint is not damaged, so falling back to an older one would be wrong.
        except ReknitError as error:
            if is_outage(error):
                raise StoreUnreachable(str(error), hint=OUTAGE_HINT) from error
            skipped.append(str(error))

    if skipped:
        raise CheckpointError(
            f"job {job} has no usable checkpoint: " + "; ".join(skipped),
            hint="repair or remove the damaged checkpoints, resume another run with --resume RUN, "
            "or use a different job name",
        )
    if isinstance(selection.resume_from, str):
        raise CheckpointError(
            f"failed to resume run {selection.resume_from}: it has no checkpoint in "
            f"{checkpoint_dir}",
            hint="check that all nodes share that directory; if another launch of this job has "
            "deleted the checkpoints, pass --resume latest",
        )
    return None, ()


def _list_with_retries(checkpoint_dir: Path | str, job: str) -> list[Listed]:
    return call_with_retries(lambda: list_checkpoints(checkpoint_dir, job), checkpoint_dir)


def find(
    reference: str, read: Callable[[Path], T], job: Callable[[], JobLocation]
) -> tuple[T, tuple[str, ...]]:
    """Download and read the checkpoint that a user has named, or raise `UsageError`.

    Args:
        reference: `latest`, an ID, a step, or the path or URL of a checkpoint or a job.
        job: Locates the job. It is called only if `reference` is not a path or URL.
    """
    target = _parse_reference(reference, job)
    if isinstance(target, Path):
        return read(target), ()
    root, job_name, name = target
    if name != LATEST:
        return read(fetch(_find_by_name(*target).path)), ()

    latest = _unambiguous_latest(root, job_name)
    record = None
    with contextlib.suppress(CheckpointError):  # A damaged record must not block the weights.
        record = RunRecords.at(root, job_name).latest()
    early = record if record and record.left_loop_early else None
    final = final_weights(_list_with_retries(root, job_name))
    if final and (not early or early.run == run_of_listed(final)):
        return read(fetch(final.path)), ()
    if latest and early and latest.run in early.runs:
        raise UsageError(
            f"job {job_name!r} left its training loop early, so its latest checkpoint, at step "
            f"{latest.step}, may be older than the final weights",
            hint=f"to use that checkpoint, pass {root}/{job_name}/{latest.directory}",
        )
    result, skipped = read_latest(root, job_name, read)
    if result is None:
        raise UsageError(f"no checkpoint of job {job_name} in {root}", hint=_HINT)
    return result, skipped


def find_listed(reference: str, job: Callable[[], JobLocation]) -> Listed:
    """Like `find`, but read no data, and accept `latest` after a run has left its loop early."""
    target = _parse_reference(reference, job)
    if isinstance(target, Path):
        for item in list_checkpoints(target.parent.parent, target.parent.name):
            if item.path == target:
                return item
        return Listed(target, None, "does not belong to a job", CheckpointStatus.FOREIGN)
    root, job_name, name = target
    if name != LATEST:
        return _find_by_name(*target)

    _unambiguous_latest(root, job_name)
    listed = list_checkpoints(root, job_name)
    if final := final_weights(listed):
        return final
    for item in candidates(listed):
        if item.manifest and item.manifest.finite:
            return item
    raise UsageError(f"no checkpoint of job {job_name} in {root}", hint=_HINT)


def _unambiguous_latest(root: str, job: str) -> Manifest | None:
    lineages = latest_lineages(usable_manifests(_list_with_retries(root, job)))
    if len(lineages) > 1:
        paths = [f"{root}/{job}/{lineage.latest.directory}" for lineage in lineages]
        raise UsageError(
            f"the latest checkpoint of job {job!r} is ambiguous: an earlier run has trained "
            "further than the latest run",
            hint=f"pass one of these checkpoints: {format_names(paths, 10)}",
        )
    return lineages[0].latest if lineages else None


def _find_by_name(root: str, job: str, name: str) -> Listed:
    """Return the only checkpoint with the given ID or directory name, or else step."""
    listed = [item for item in list_checkpoints(root, job) if item.is_visible]
    matches = [item for item in listed if name in (item.name.checkpoint, item.path.name)]
    matches = matches or [item for item in listed if name == str(item.name.step)]
    matches = [item for item in matches if not item.is_excluded] or matches
    if len(matches) == 1:
        return matches[0]
    choices = [f"{item.name.checkpoint} (step {item.name.step})" for item in matches or listed]
    count = f"{len(matches)} checkpoints" if matches else "no checkpoint"
    hint = f"available checkpoints: {format_names(choices, 10)}" if choices else _HINT
    raise UsageError(f"job {job} has {count} matching {name!r} in {root}", hint=hint)


def _parse_reference(reference: str, job: Callable[[], JobLocation]) -> Path | tuple[str, str, str]:
    """Return a checkpoint's local directory, or a job's location and the name to look up there."""
    if is_address(reference):
        parent, _, name = reference.rstrip("/").rpartition("/")
        if parse_directory(name) is None:
            return parent, name, LATEST
        root, _, job_name = parent.rpartition("/")
        return root, job_name, name
    if reference == LATEST or reference.isdecimal():
        return *job(), reference

    path = Path(reference).expanduser().absolute()
    if path.is_dir():
        # The job's name is taken from one of the last two components.
        if path.name == "..":
            path = path.resolve()
        elif path.parent.name == "..":
            path = path.parent.resolve() / path.name
        return path if (path / MANIFEST).exists() else (*_locate_job(path), LATEST)
    if path.is_file():
        raise UsageError(
            f"{path} is a file, not a checkpoint",
            hint="read it with torch.load or safetensors.torch.load_file",
        )
    if "/" in reference:
        raise UsageError(
            f"no such directory: {path}",
            hint="list a job's checkpoints with `reknit checkpoints ls`",
        )
    return *job(), reference


def _locate_job(directory: Path) -> JobLocation:
    """Locate a job by its state directory, its checkpoint directory, or `--checkpoint-dir`."""
    job = JobDirectory(directory)
    if job.run_file.is_file():
        recorded = job.checkpoint_dir(), job.name
        was_moved = _jobs_in(job.checkpoints) and not list_checkpoints(*recorded)
        return _locate_job(job.checkpoints) if was_moved else recorded
    if checkpoint_directories(directory):
        return str(directory.parent), directory.name
    jobs = _jobs_in(directory)
    if not jobs:
        raise UsageError(f"{directory} contains no checkpoint", hint=_HINT)
    if len(jobs) > 1:
        raise UsageError(
            f"{directory} contains checkpoints of {len(jobs)} jobs",
            hint=f"pass the directory of one job: {format_names(jobs, 10)}",
        )
    return str(directory), jobs[0]


def _jobs_in(root: Path) -> list[str]:
    # The root of a volume has an unreadable `lost+found`.
    readable = [path for path in root.glob("*/") if os.access(path, os.R_OK)]
    return sorted(path.name for path in readable if checkpoint_directories(path))


def latest_job() -> JobLocation:
    """Return the location of the most recent job on this machine that has a checkpoint."""
    from reknit.config.resolve import resolve  # noqa: PLC0415 - slow, and a resume does not need it

    home = resolve({}, os.environ, Path.cwd()).home
    for job in home.jobs():
        if list_checkpoints(job.checkpoint_dir(), job.name):
            return job.checkpoint_dir(), job.name
    raise CheckpointError(f"no job in the state directory {home.root} has a checkpoint", hint=_HINT)

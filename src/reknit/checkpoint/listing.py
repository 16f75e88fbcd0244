"""Lists the committed checkpoints of a job, and marks those that a resume must ignore.

There is no pointer to the latest checkpoint. It is found by listing the manifests and taking the
highest `number`, which counts a job's checkpoints in commit order. The step cannot be used because
a run may roll back, and the time cannot be used because clocks differ. The `lineage` module
determines which runs' checkpoints are eligible.

A *term* is a period in which one run and one broker own the job's checkpoints. Suppose that run A
stalls while it saves step 200, and run B takes over the job from step 100. B records that step 200
is uncommitted. If A then writes its manifest, the checkpoint is *late*, and a resume ignores it.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Container, Iterable, Sequence
from pathlib import Path

from reknit._utils.errors import CheckpointError, UnsupportedFormat
from reknit.job.run.history import RecordedChange
from reknit.job.run.terms import is_late

from .history_file import RUN_RECORDS, read_changes
from .lineage import ancestry
from .manifest import MANIFEST, PIN, Manifest, read_manifest
from .naming import DirectoryName, parse_directory
from .storage import StoragePath, exists, find_unlisted, is_outage


class CheckpointStatus(enum.Enum):
    """Whether a checkpoint is part of its job's history, or why it is not."""

    INCLUDED = enum.auto()
    FOREIGN = enum.auto()  # It belongs to a different job.
    LATE = enum.auto()  # It was committed after its term.
    ABANDONED = enum.auto()  # A rollback has returned to an earlier checkpoint.


@dataclasses.dataclass(frozen=True, slots=True)
class Listed:
    """An entry in the listing of a job's checkpoints."""

    # The checkpoint's directory.
    path: StoragePath
    # None if the manifest cannot be read.
    manifest: Manifest | None
    # Why the manifest makes the checkpoint unusable, or empty if it is valid.
    problem: str = ""
    status: CheckpointStatus = CheckpointStatus.INCLUDED
    # True if the checkpoint is exempt from retention.
    pinned: bool = False
    # The error to raise if a run needs this checkpoint.
    format_error: UnsupportedFormat | None = None

    @property
    def name(self) -> DirectoryName:
        """The step and the ID, which are known even if the manifest is unreadable."""
        name = parse_directory(self.path.name)
        if name is None:
            raise CheckpointError(f"{self.path} is not a checkpoint directory")
        return name

    @property
    def is_excluded(self) -> bool:
        """Whether a resume ignores the checkpoint, instead of using it or reporting its damage."""
        return self.status is not CheckpointStatus.INCLUDED

    @property
    def is_abandoned(self) -> bool:
        """Whether a rollback has returned to an earlier checkpoint."""
        return self.status is CheckpointStatus.ABANDONED

    @property
    def is_visible(self) -> bool:
        """Whether users can list and name the checkpoint, even if no run resumes from it."""
        return self.status in (CheckpointStatus.INCLUDED, CheckpointStatus.ABANDONED)


def readable_manifests(listed: Iterable[Listed]) -> list[Manifest]:
    """Return all manifests of a listing that could be read."""
    return [item.manifest for item in listed if item.manifest is not None]


def usable_manifests(listed: Iterable[Listed]) -> list[Manifest]:
    """Return the manifests of the checkpoints from which a run could resume."""
    return readable_manifests(item for item in listed if not item.problem and not item.is_excluded)


def highest_number(listed: Iterable[Listed]) -> int:
    """Return the number of the latest commit in a listing, or 0 if there is none."""
    return max((manifest.number for manifest in readable_manifests(listed)), default=0)


def list_manifests(
    checkpoint_dir: StoragePath, job: str, *, optional: Container[str] = ()
) -> list[Listed]:
    """List a job's committed checkpoints, latest first.

    Those with an unreadable manifest come last.

    Directories without a manifest (incomplete or aborted checkpoints) and unrelated directories are
    omitted. So are the directories named in `optional` if they cannot be read.

    Raises:
        CheckpointError: If the directory cannot be read. An outage never makes a checkpoint appear
            missing or damaged.
    """
    directory = checkpoint_dir / job
    try:
        return _list_job_directory(directory, job, optional)
    except OSError as error:
        raise CheckpointError(f"failed to list {directory}: {error.strerror}") from error


def _list_job_directory(directory: StoragePath, job: str, optional: Container[str]) -> list[Listed]:
    try:
        paths = {path.name: path for path in directory.iterdir() if parse_directory(path.name)}
    except FileNotFoundError:
        paths = {}

    listed = []
    for name, path in paths.items():
        try:
            if exists(path / MANIFEST):
                listed.append(_read_listing_entry(path))
        except (CheckpointError, OSError):
            if name not in optional:
                raise

    if not isinstance(directory, Path):  # An object store's listing may omit recent writes.
        highest = highest_number(listed)
        unlisted = [
            directory / name for name in find_unlisted(directory, highest) if name not in paths
        ]
        listed += [_read_listing_entry(path) for path in unlisted if (path / MANIFEST).exists()]

    listed = _mark_foreign(listed, job)
    changes = read_changes(directory) if listed else []
    return sorted((_mark_if_abandoned(item, changes) for item in listed), key=recency_key)


def _mark_foreign(listed: list[Listed], job: str) -> list[Listed]:
    """Exclude the copies of other jobs' checkpoints from which this job has not resumed.

    A job without checkpoints of its own can still resume from any copy.
    """
    manifests = readable_manifests(listed)
    own_runs = {manifest.run for manifest in manifests if manifest.job == job}
    if not own_runs:
        return listed

    related_runs = {ancestor for run in own_runs for ancestor in ancestry(manifests, run)}
    adopted_runs = related_runs - own_runs
    marked = []
    for item in listed:
        if item.manifest is None or item.manifest.job == job or item.manifest.run in adopted_runs:
            marked.append(item)
        else:
            problem = f"{item.path.name}: belongs to job {item.manifest.job}"
            status = CheckpointStatus.FOREIGN
            marked.append(dataclasses.replace(item, problem=problem, status=status))
    return marked


def _mark_if_abandoned(item: Listed, changes: Sequence[RecordedChange]) -> Listed:
    manifest = item.manifest
    if manifest is None or item.is_excluded:
        return item
    for change in changes:
        if change.abandons(
            run=manifest.run,
            generation=manifest.generation,
            step=manifest.step,
            number=manifest.number,
        ):
            problem = f"the run was rolled back to step {change.event.request.rollback_to}"
            return dataclasses.replace(item, problem=problem, status=CheckpointStatus.ABANDONED)
    return item


def _read_listing_entry(path: StoragePath) -> Listed:
    """Read and classify one checkpoint. Damage is recorded in the entry, but an outage raises."""
    pinned = exists(path / PIN)
    try:
        manifest = read_manifest(path)
    except CheckpointError as error:
        if is_outage(error):
            raise
        return Listed(path, None, str(error), pinned=pinned)
    except UnsupportedFormat as error:
        return Listed(path, None, str(error), pinned=pinned, format_error=error)
    if was_committed_late(path, manifest):
        problem = f"{path.name}: was committed after a later run or broker had taken over the job"
        return Listed(path, manifest, problem, CheckpointStatus.LATE, pinned=pinned)
    return Listed(path, manifest, pinned=pinned)


def term_end_path(job_directory: StoragePath, term: int) -> StoragePath:
    """Return the file in which the next term lists the checkpoints that `term` left uncommitted."""
    return job_directory / RUN_RECORDS / f"{term:08d}.end"


def was_committed_late(path: StoragePath, manifest: Manifest) -> bool:
    """Return whether the manifest in the directory `path` was written after its term had ended."""
    if manifest.ownership_term is None:
        return False
    try:
        unfinished = term_end_path(path.parent, manifest.ownership_term).read_bytes()
    except FileNotFoundError:
        return False
    return is_late(path.name, unfinished.decode(errors="replace").split())


def recency_key(listed: Listed) -> tuple[int, int, int, int, str]:
    """Return a sort key that orders checkpoints latest first, with unreadable ones last."""
    manifest = listed.manifest
    if manifest is None:
        return 1, 0, 0, 0, listed.path.name
    return 0, -manifest.number, -manifest.generation, -manifest.step, manifest.checkpoint

"""Removes abandoned and expired checkpoints from a directory or an object store."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection

from reknit.checkpoint.commit import make_durable
from reknit.checkpoint.delete import delete, remove_directory, remove_leftover_files
from reknit.checkpoint.manifest import PIN, Manifest, list_manifests, parse_directory
from reknit.checkpoint.policy import find_deletable
from reknit.checkpoint.storage import StoragePath, exists
from reknit.runtime.errors import CheckpointError


@dataclasses.dataclass(frozen=True, slots=True)
class CleanupResult:
    """The result of a cleanup of a job's checkpoints."""

    deleted: tuple[tuple[str, str], ...] = ()  # ID and reason of each committed checkpoint that was deleted.
    # Manifests of aborted checkpoints that turned out to be complete. This happens if the service was killed after it
    # wrote a manifest but before it published the commit.
    found: tuple[Manifest, ...] = ()


def clean_up_checkpoints(
    root: StoragePath,
    job: str,
    run: str,
    *,
    keep: int,
    aborted: Collection[str] = (),
    kept: Collection[str] = (),
    goal: str = "",
) -> CleanupResult:
    """Delete the files of aborted checkpoints, and the checkpoints that the retention policy does not keep.

    Args:
        root: The checkpoint directory of all jobs.
        job: The name of the job.
        run: The ID of the current run.
        keep: The number of latest checkpoints to keep.
        aborted: The IDs of aborted checkpoints.
        kept: The IDs of committed checkpoints that are not deleted according to the event log. If one has no manifest,
            its deletion was interrupted and is completed now.
        goal: The `--keep-best` metric, whose best checkpoint is also kept.
    """
    try:
        directories = {parsed[1]: path for path in (root / job).iterdir() if (parsed := parse_directory(path.name))}
    except FileNotFoundError:
        return CleanupResult()
    listed = list_manifests(root, job)
    with_manifest = {parsed[1] for item in listed if (parsed := parse_directory(item.path.name))}
    for checkpoint in (directories.keys() - with_manifest) & {*aborted, *kept}:
        remove_leftover_files(directories[checkpoint], frozenset())
        remove_directory(directories[checkpoint])
    deleted = [(checkpoint, "its files are missing") for checkpoint in kept if checkpoint not in with_manifest]
    expired = find_deletable(listed, run=run, keep=keep, goal=goal)
    if expired or aborted:
        for item in listed[:keep]:
            if item.manifest is not None and not item.problem:
                make_durable(item.path, item.manifest)
    for path, manifest, reason in expired:
        if exists(path / PIN):  # The checkpoint was pinned after it was listed.
            continue
        with contextlib.suppress(CheckpointError):  # Another service instance may have deleted it first.
            delete(path)
        deleted.append((manifest.checkpoint, reason))
    gone = {checkpoint for checkpoint, _ in deleted}
    own = [item.manifest for item in listed if item.manifest is not None and not item.problem]
    found = tuple(m for m in own if m.checkpoint in aborted and m.checkpoint not in gone)
    return CleanupResult(tuple(deleted), found)

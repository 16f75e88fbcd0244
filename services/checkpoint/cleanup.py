"""Removes interrupted saves and expired checkpoints from a directory or an object store.

A checkpoint is committed when its manifest is written. A directory without a manifest is either a
save in progress, which must be kept, or the remains of an interrupted save. The run in the
checkpoint's ID determines how the two are distinguished:

* For the current run, `Catalog.is_abandoned` decides from the event log.
* For any other run, the directory is deleted only if that run is known to have ended.

A *term* is a numbered period in which one run owns the job's checkpoints. Only the holder of the
latest term may commit or delete them. This is not enforced for a run that claims no term in this
directory, for which `RunRecords.held_term` returns None.

A *saver* writes an in-memory snapshot without the script, and its *claim* is a file that keeps the
savers of other nodes from writing the same snapshot.
"""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.commit import sync_and_clean
from reknit.checkpoint.delete import delete, delete_uncommitted, has_manifest
from reknit.checkpoint.lineage import ancestry
from reknit.checkpoint.listing import Listed, list_manifests
from reknit.checkpoint.manifest import PIN
from reknit.checkpoint.naming import parse_directory, run_of, run_of_saver_claim
from reknit.checkpoint.reports import remove_reports
from reknit.checkpoint.retention import find_deletable, find_expired_abandoned
from reknit.checkpoint.run_record import RunRecords
from reknit.checkpoint.storage import StoragePath, exists

from .decide import Catalog


class _Directory(NamedTuple):
    """The directory of a checkpoint, which may not have been committed."""

    path: StoragePath
    step: int
    checkpoint: str


def clean_up_checkpoints(
    root: StoragePath,
    job: str,
    run: str,
    *,
    keep: int,
    catalog: Catalog,
    keep_every: float = 0.0,
    event_log: str = "",
) -> dict[str, str]:
    """Delete the files of interrupted saves, and apply the retention policy.

    Args:
        root: The checkpoint directory of all jobs.
        job: The name of the job.
        run: The ID of the current run.
        keep: The number of latest checkpoints to keep.
        catalog: The run's checkpoints according to the event log.
        keep_every: The seconds of `--keep-every`.
        event_log: The event log that controls the run.

    Returns:
        The IDs of the committed checkpoints that were deleted or are missing, each with the cause.

    Raises:
        Fenced: If the run does not hold the latest term.
    """
    try:
        entries = list((root / job).iterdir())
    except FileNotFoundError:
        return {}
    directories = _parse_directories(entries)
    listed = [_pin_if_requested(item, catalog) for item in list_manifests(root, job)]
    committed = {
        directory.checkpoint for directory in _parse_directories(item.path for item in listed)
    }
    unlisted = [directory for directory in directories if directory.checkpoint not in committed]

    # Check the ownership after the listing. If another run takes over later, the listing contains
    # none of its files, and it can still resume from the checkpoints that this cleanup keeps.
    records = RunRecords(root, job)
    term = records.held_term(run, event_log)  # This raises `Fenced` before any deletion.
    ended_runs = _ended_runs(run, term, records, listed, _owning_runs(unlisted, entries))

    _remove_saver_claims(entries, ended_runs)
    for directory in unlisted:
        if has_manifest(directory.path):  # The listing has missed a recent commit.
            committed.add(directory.checkpoint)
        elif _is_interrupted_save(directory, run, catalog, ended_runs):
            delete_uncommitted(directory.path)

    missing = [checkpoint for checkpoint in catalog.kept if checkpoint not in committed]
    deleted = dict.fromkeys(missing, "its files are missing")
    deleted |= _apply_retention(listed, run, keep=keep, keep_every=keep_every)

    # The writers list their files in reports, which are needed only until the commit.
    for directory in directories:
        if directory.checkpoint in catalog.kept:
            remove_reports(directory.path)
    return deleted


def _ended_runs(
    run: str, term: int | None, records: RunRecords, listed: Sequence[Listed], owners: set[str]
) -> frozenset[str]:
    """Return the earlier runs whose uncommitted files can be deleted.

    These are the runs from which `run` has resumed, directly or indirectly, and the runs of earlier
    terms. Terms are looked up only for `owners`, the runs that have left uncommitted files.
    """
    manifests = [item.manifest for item in listed if item.manifest is not None]
    # Ancestors are read from manifests, so the set is empty until `run` has committed a checkpoint.
    # An ancestor may still be saving until then.
    ancestors = ancestry(manifests, run) - {run}
    if term is None:
        return ancestors
    # Runs of earlier terms can no longer commit, and their files may have filled the disk.
    return ancestors.union(records.runs_before(term, owners - ancestors - {run}))


def _parse_directories(paths: Iterable[StoragePath]) -> list[_Directory]:
    directories = []
    for path in paths:
        if parsed := parse_directory(path.name):
            step, checkpoint = parsed
            directories.append(_Directory(path, step, checkpoint))
    return directories


def _owning_runs(directories: Iterable[_Directory], entries: Iterable[StoragePath]) -> set[str]:
    """Return the runs that own one of the directories, or a saver's claim among the entries."""
    runs = {run_of(directory.checkpoint) for directory in directories}
    for path in entries:
        if run := run_of_saver_claim(path.name):
            runs.add(run)
    return runs


def _is_interrupted_save(
    directory: _Directory, run: str, catalog: Catalog, ended_runs: Collection[str]
) -> bool:
    owner = run_of(directory.checkpoint)
    if owner == run:
        return catalog.is_abandoned(directory.checkpoint, directory.step)
    return owner in ended_runs


def _apply_retention(
    listed: Sequence[Listed], run: str, *, keep: int, keep_every: float
) -> dict[str, str]:
    """Delete the expired checkpoints, and return the reason for each, by ID."""
    expired = find_deletable(listed, run=run, keep=keep, keep_every=keep_every)
    # Unlike in `Catalog.is_abandoned`, these checkpoints were committed before a rollback.
    rolled_back = find_expired_abandoned(listed, run=run, keep=keep)
    expired += tuple(rolled_back)
    if not expired:
        return {}

    # The latest checkpoints must survive a power failure before their predecessors are deleted.
    for item in listed[:keep]:  # The listing starts with the latest checkpoint.
        if item.manifest is not None and not item.problem:
            sync_and_clean(item.path, item.manifest)

    deleted = {}
    for path, manifest, reason in expired:
        if exists(path / PIN):  # The checkpoint was pinned after it was listed.
            continue
        if manifest.job != path.parent.name:  # It may be a link to the files of another job.
            continue
        # `delete` raises this only if the manifest is gone, because another instance was faster.
        with contextlib.suppress(CheckpointError):
            delete(path)
        deleted[manifest.checkpoint] = reason
    return deleted


def _pin_if_requested(item: Listed, catalog: Catalog) -> Listed:
    """Treat a checkpoint as pinned if a pending rollback needs it.

    Suppose that the job keeps two checkpoints, of steps 100 and 200, and a user requests a rollback
    to step 100. If the ranks save step 250 when they stop, retention would delete step 100 just
    before it is restored.
    """
    steps = {request.rollback_to for request in catalog.history.pending}
    if item.manifest is not None and item.manifest.step in steps:
        return dataclasses.replace(item, pinned=True)
    return item


def _remove_saver_claims(entries: Iterable[StoragePath], runs: Collection[str]) -> None:
    for path in entries:
        if run_of_saver_claim(path.name) in runs:
            path.unlink(missing_ok=True)

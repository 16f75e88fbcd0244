"""Removes abandoned and expired checkpoints from a directory or an object store."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Collection, Iterable

from reknit._utils.errors import CheckpointError
from reknit.checkpoint.commit import make_durable
from reknit.checkpoint.delete import delete, has_manifest, remove_directory, remove_leftover_files
from reknit.checkpoint.lineage import ancestry
from reknit.checkpoint.manifest import (
    MANIFEST,
    PIN,
    Listed,
    list_manifests,
    parse_directory,
    run_of,
    run_of_saver_claim,
)
from reknit.checkpoint.policy import find_deletable, find_expired_abandoned
from reknit.checkpoint.reports import remove_reports
from reknit.checkpoint.run_record import RunRecords
from reknit.checkpoint.step_record import remove_step_record
from reknit.checkpoint.storage import StoragePath, exists

from .decide import Catalog


def clean_up_checkpoints(
    root: StoragePath,
    job: str,
    run: str,
    *,
    keep: int,
    catalog: Catalog,
    goal: str = "",
    keep_every: float = 0.0,
    event_log: str = "",
) -> dict[str, str]:
    """Delete the files of interrupted saves, and the checkpoints that the retention policy does not keep.

    Args:
        root: The checkpoint directory of all jobs.
        job: The name of the job.
        run: The ID of the current run.
        keep: The number of latest checkpoints to keep.
        catalog: The run's checkpoints according to the event log.
        goal: The `--keep-best` metric, whose best checkpoint is also kept.
        keep_every: The seconds of `--keep-every`.
        event_log: The event log that controls the run.

    Returns:
        The reason for each committed checkpoint that no longer exists, by ID.

    Raises:
        Fenced: If the run does not hold the latest term.
    """
    try:
        entries = list((root / job).iterdir())
    except FileNotFoundError:
        return {}
    directories = {parsed: path for path in entries if (parsed := parse_directory(path.name))}
    listed = [_pin_if_requested(item, catalog) for item in list_manifests(root, job)]
    # A term that begins after this check inherits everything in the listing, including the
    # checkpoints that are kept.
    records = RunRecords(root, job)
    term = records.held_term(run, event_log)
    committed = {parsed[1] for item in listed if (parsed := parse_directory(item.path.name))}
    # This is empty until the run has a checkpoint, because the nodes of a resumed run may still be
    # saving until then.
    ended_runs = ancestry((item.manifest for item in listed if item.manifest is not None), run) - {
        run
    }
    owners = {run_of(checkpoint) for _, checkpoint in directories if checkpoint not in committed}
    owners.update(filter(None, (run_of_saver_claim(path.name) for path in entries)))
    ended_runs |= _fenced_runs(records, term, among=owners - ended_runs - {run})
    _remove_saver_claims(entries, ended_runs)
    for (step, checkpoint), path in directories.items():
        if checkpoint in committed or has_manifest(path):
            committed.add(checkpoint)
            continue
        owner = run_of(checkpoint)
        is_abandoned = (
            catalog.is_abandoned(checkpoint, step) if owner == run else owner in ended_runs
        )
        if is_abandoned:
            _remove_uncommitted(path)
    deleted = {
        checkpoint: "its files are missing"
        for checkpoint in catalog.kept
        if checkpoint not in committed
    }
    expired = find_deletable(listed, run=run, keep=keep, goal=goal, keep_every=keep_every)
    expired += tuple(find_expired_abandoned(listed, run=run, keep=keep))
    if expired:
        for item in listed[:keep]:
            if item.manifest is not None and not item.problem:
                make_durable(item.path, item.manifest)
    for path, manifest, reason in expired:
        if exists(path / PIN):  # The checkpoint was pinned after it was listed.
            continue
        # Another service instance may have deleted it first.
        with contextlib.suppress(CheckpointError):
            delete(path)
        deleted[manifest.checkpoint] = reason
    for (_, checkpoint), path in directories.items():
        if checkpoint in catalog.kept:
            remove_reports(path)
    return deleted


def _pin_if_requested(item: Listed, catalog: Catalog) -> Listed:
    """Protect the target of a pending rollback, which the checkpoint of the restart itself could displace."""
    steps = {request.rollback_to for request in catalog.history.pending}
    is_target = item.manifest is not None and item.manifest.step in steps
    return dataclasses.replace(item, pinned=True) if is_target else item


def _fenced_runs(records: RunRecords, term: int | None, among: Collection[str]) -> set[str]:
    """Return the runs that can no longer commit.

    Their files may be the reason why the disk is full.
    """
    return set() if term is None else records.runs_before(term, among)


def _remove_saver_claims(entries: Iterable[StoragePath], runs: Collection[str]) -> None:
    for path in entries:
        if run_of_saver_claim(path.name) in runs:
            path.unlink(missing_ok=True)


def _remove_uncommitted(path: StoragePath) -> None:
    remove_reports(path)
    remove_leftover_files(path, frozenset())
    # A delayed writer may have committed the files meanwhile.
    (path / MANIFEST).unlink(missing_ok=True)
    remove_step_record(path)
    remove_directory(path)

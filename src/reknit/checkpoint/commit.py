"""Commits a checkpoint by writing its manifest.

The workers write the data files first. `commit` checks their sizes, gives the checkpoint the next
number in the job's commit order, and writes `manifest.json`, which makes it visible to readers.

Only the run that holds the job's latest *term*, a numbered period of ownership, may commit. If a
new run takes over the job during a commit, that commit raises `Fenced`. See `run_record`.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from pathlib import Path

import msgspec

from reknit._utils.atomic_file import sync_directory
from reknit._utils.errors import CheckpointError

from .delete import remove_leftover_files
from .listing import highest_number, list_manifests, usable_manifests, was_committed_late
from .manifest import MANIFEST, Manifest, encode_manifest, read_manifest, write_manifest
from .naming import parse_directory, run_of
from .object_store import ObjectPath
from .run_record import RunRecords
from .storage import StoragePath, claim, exists


class Superseded(CheckpointError):
    """A checkpoint is no longer needed, because its run has committed a later state."""


def commit(
    root: StoragePath,
    draft: Manifest,
    event_log: str | None,
    on_checked: Callable[[str], None] = lambda _file: None,
) -> Manifest:
    """Commit a checkpoint whose files are durable by writing its manifest, and return the manifest.

    If the checkpoint is already committed, its existing manifest is returned.

    Args:
        root: The checkpoint directory of all jobs.
        draft: The manifest, without its number and time.
        event_log: The caller's `Bus.event_log_id`, with which it proves that its run still owns the
            job's checkpoints. Without an ID, the commit is not fenced: it succeeds even if another
            run has taken over.
        on_checked: Receives the name of each file that has been checked.

    Raises:
        Superseded: If the run has already committed a later state.
        CheckpointError: If a file is missing or has the wrong size, or another event log has taken
            over the job.
    """
    if not event_log:
        return _commit_manifest(root, draft, on_checked)
    records = RunRecords(root, draft.job)
    term = records.wait_for_term(draft.run, event_log)
    manifest = _commit_manifest(
        root, msgspec.structs.replace(draft, ownership_term=term), on_checked
    )
    # A run that has claimed the next term during the write may have missed this manifest. Check
    # the term again, which raises `Fenced` in that case, so that the commit is not announced.
    records.held_term(draft.run, event_log)
    return manifest


def _commit_manifest(
    root: StoragePath, draft: Manifest, on_checked: Callable[[str], None]
) -> Manifest:
    """Check a draft, assign its number in the commit order, and write its manifest.

    Several processes may commit the same checkpoint, so an existing manifest is reused. It is
    replaced only if it is damaged and on a disk, or if it was written after its term had ended. For
    example, a run continues in term 4 after the loss of its broker, and a delayed commit of term 3
    then writes the manifest. Readers ignore that manifest, so term 4 has to write it again.
    """
    path = root / draft.job / draft.directory
    existing = _read_existing(path)
    if existing is not None:
        is_same_term = existing.ownership_term == draft.ownership_term
        if is_same_term or not was_committed_late(path, existing):
            return sync_and_clean(path, existing)
        (path / MANIFEST).unlink(missing_ok=True)

    _check_files(path, draft, on_checked)
    # On a disk, the listing skips the older directories if they are unreadable. In an object store,
    # every read error fails the commit.
    skippable = _older_directories(path.parent, draft) if isinstance(path, Path) else set()
    listed = list_manifests(root, draft.job, optional=skippable)
    _check_order(draft, usable_manifests(listed))

    number = highest_number(listed) + 1
    manifest = msgspec.structs.replace(draft, number=number, created=time.time())
    if isinstance(path, ObjectPath):
        return sync_and_clean(path, _write_to_object_store(path, manifest))
    assert isinstance(path, Path)
    return sync_and_clean(path, _write_to_directory(path, manifest))


def _read_existing(path: StoragePath) -> Manifest | None:
    """Return a checkpoint's manifest, or None if it is missing or damaged."""
    if not (path / MANIFEST).exists():
        return None
    try:
        return read_manifest(path)
    except CheckpointError:
        return None


def _write_to_object_store(path: ObjectPath, manifest: Manifest) -> Manifest:
    """Claim a number, create the manifest, and return the one that is stored.

    An existing manifest is never overwritten, so a damaged one raises `CheckpointError`.
    """
    number = claim(path.parent, path.name, manifest.number)
    (path / MANIFEST).create(encode_manifest(msgspec.structs.replace(manifest, number=number)))
    return read_manifest(path)  # Another process may have committed it first.


def _write_to_directory(path: Path, manifest: Manifest) -> Manifest:
    """Write the manifest, and return the one that is stored."""
    try:
        write_manifest(path, manifest)
    except FileNotFoundError:
        # Another process committed it and removed our temporary file.
        return read_manifest(path)
    return manifest


def _older_directories(job: Path, draft: Manifest) -> set[str]:
    """Return the directories with an earlier step than the draft's committed predecessor.

    The draft's number does not depend on them, so a permanent I/O error in one of them must not
    prevent all commits.
    """
    directories = []
    for path in job.iterdir():
        name = parse_directory(path.name)
        if name is not None:
            directories.append((name, path))

    for name, path in sorted(directories, reverse=True):
        if _is_predecessor(name.checkpoint, draft) and exists(path / MANIFEST):
            return {older.name for parsed, older in directories if parsed.step < name.step}
    return set()


def _is_predecessor(checkpoint: str, draft: Manifest) -> bool:
    """Return whether a checkpoint is the draft's parent or, if it has none, belongs to its run."""
    if draft.parent:
        return checkpoint == draft.parent
    return run_of(checkpoint) == draft.run


def _check_order(draft: Manifest, committed: list[Manifest]) -> None:
    """Raise `Superseded` if a checkpoint was delayed until after a newer one was committed.

    Without this check, the delayed checkpoint would get the highest number, so a run would resume
    from the older state.
    """
    # In restart mode, a loop may save its final step 100, and the code after it may then fail. The
    # job deliberately saves an earlier snapshot, so that the next run repeats the end of the loop.
    is_restart_mode = draft.has_parts  # Only restart mode saves a part for each rank.
    is_deliberate_rewind = draft.after_failure and is_restart_mode
    if is_deliberate_rewind:
        return
    for other in committed:
        if other.run == draft.run and other.progress > draft.progress:
            raise Superseded(
                f"step {draft.step} is no longer needed, because step {other.step} is already saved"
            )


def _check_files(path: StoragePath, draft: Manifest, on_checked: Callable[[str], None]) -> None:
    """Check that all files of a checkpoint exist with the expected sizes.

    For an object store, this takes one listing, plus one request for each file that the listing
    omits.
    """
    listed: dict[str, StoragePath] = {}
    if not isinstance(path, Path):
        with contextlib.suppress(FileNotFoundError):
            listed = {file.name: file for file in path.iterdir()}
    for stored in draft.files:
        try:
            size = listed.get(stored.file, path / stored.file).stat().st_size
        except FileNotFoundError as error:
            raise CheckpointError(
                f"{stored.file}, written by {stored.worker}, is not visible in {path} on this "
                f"machine: {error.strerror}",
                hint="all nodes must see the same checkpoint directory",
            ) from error
        except OSError as error:
            raise CheckpointError(
                f"failed to check {path / stored.file}: {error.strerror}"
            ) from error
        if size != stored.bytes:
            raise CheckpointError(
                f"{path / stored.file} has {size} bytes, but {stored.worker} wrote {stored.bytes}"
            )
        on_checked(stored.file)


def sync_and_clean(path: StoragePath, manifest: Manifest) -> Manifest:
    """Fsync the directories that contain a manifest, and remove leftover files from the checkpoint.

    The process that created the manifest or a parent directory may have been killed before it
    synced the directory entry. Older checkpoints may be deleted only after this call, or a power
    failure could lose both. Object stores need no sync.

    Returns:
        `manifest`, unchanged.
    """
    if isinstance(path, Path):
        for directory in (path, path.parent, path.parent.parent):
            sync_directory(directory)
    remove_leftover_files(path, {stored.file for stored in manifest.files})
    return manifest

"""Deletes checkpoints from a disk or an object store.

Only files that the manifest lists or that match reknit's naming scheme are deleted. A directory
that contains other files is kept.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from reknit._utils.atomic_file import TEMP_SUFFIX, sync_directory
from reknit._utils.errors import CheckpointError

from .manifest import MANIFEST, PIN, is_checkpoint_file, read_manifest
from .reports import remove_reports
from .step_record import remove_step_record
from .storage import StoragePath, exists


def has_manifest(path: StoragePath) -> bool:
    """Return whether a checkpoint is committed, even if another machine has just committed it."""
    if isinstance(path, Path):
        # Opening a directory makes an NFS client revalidate the names that it has cached as
        # missing.
        for directory in (path.parent, path):
            with contextlib.suppress(FileNotFoundError):
                os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
    return exists(path / MANIFEST)


def delete(path: StoragePath) -> None:
    """Delete a committed checkpoint.

    The manifest is deleted first, so that a partially deleted checkpoint is never loaded.
    """
    try:
        files = [stored.file for stored in read_manifest(path).files]
    except CheckpointError:
        if not (path / MANIFEST).exists():
            raise  # Another process deleted the checkpoint first.
        files = []  # The manifest is damaged, so the files are identified by their names below.

    (path / MANIFEST).unlink(missing_ok=True)
    if isinstance(path, Path):
        sync_directory(path)

    for name in (*files, PIN):
        (path / name).unlink(missing_ok=True)
    remove_reports(path)
    remove_step_record(path)
    remove_leftover_files(path, frozenset())
    remove_directory(path)


def delete_uncommitted(path: StoragePath) -> None:
    """Delete a save that the job no longer needs, even if its writer is still running."""
    remove_reports(path)
    remove_leftover_files(path, frozenset())
    # If a delayed writer has added a manifest meanwhile, it refers to the files just deleted.
    (path / MANIFEST).unlink(missing_ok=True)
    remove_step_record(path)
    remove_directory(path)


def remove_leftover_files(path: StoragePath, keep: set[str] | frozenset[str]) -> None:
    """Remove a checkpoint's temporary files, and the data files that are not in `keep`."""
    try:
        files = list(path.iterdir())
    except FileNotFoundError:
        return  # Another service instance deleted the directory first.
    for file in files:
        is_unlisted = is_checkpoint_file(file.name) and file.name not in keep
        if is_unlisted or _is_temporary_file(file.name):
            file.unlink(missing_ok=True)


def _is_temporary_file(name: str) -> bool:
    """Return whether `name` is `.<file>.<pid>.tmp` for one of a checkpoint's files."""
    if not name.startswith(".") or not name.endswith(TEMP_SUFFIX):
        return False
    final_name, _, _pid = name.removeprefix(".").removesuffix(TEMP_SUFFIX).rpartition(".")
    return is_checkpoint_file(final_name) or final_name == MANIFEST


def remove_directory(path: StoragePath) -> None:
    """Remove a checkpoint's directory if it is empty."""
    if not isinstance(path, Path):
        return  # In an object store, a directory disappears with its last object.
    with contextlib.suppress(OSError):  # The directory contains files that reknit did not write.
        path.rmdir()
        sync_directory(path.parent)

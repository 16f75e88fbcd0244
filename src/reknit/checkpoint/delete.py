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
    """Return whether a checkpoint is committed, even if another machine has only just committed it."""
    if isinstance(path, Path):
        # Opening a directory makes an NFS client revalidate the names that it has cached as
        # missing.
        for directory in (path.parent, path):
            with contextlib.suppress(FileNotFoundError):
                os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
    return exists(path / MANIFEST)


def delete(path: StoragePath) -> None:
    """Delete a committed checkpoint, starting with its manifest so that a partial deletion is never loaded."""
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


def remove_leftover_files(path: StoragePath, keep: set[str] | frozenset[str]) -> None:
    """Remove a checkpoint's temporary files, and its chunk and index files that are not in `keep`."""
    try:
        files = list(path.iterdir())
    except FileNotFoundError:
        return  # Another service instance deleted the directory first.
    for file in files:
        name = file.name
        stem = name.removeprefix(".").removesuffix(TEMP_SUFFIX).rpartition(".")[0]
        temporary = (
            name.startswith(".")
            and name.endswith(TEMP_SUFFIX)
            and (is_checkpoint_file(stem) or stem == MANIFEST)
        )
        if temporary or (is_checkpoint_file(name) and name not in keep):
            file.unlink(missing_ok=True)


def remove_directory(path: StoragePath) -> None:
    """Remove a checkpoint's directory if it is empty."""
    if not isinstance(path, Path):
        return  # In an object store, a directory disappears with its last object.
    with contextlib.suppress(OSError):  # The directory contains files that reknit did not write.
        path.rmdir()
        sync_directory(path.parent)

"""Inspects and cleans up the directory of a checkpoint that several processes write."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from reknit._utils.atomic_file import TEMP_SUFFIX, temporary_path
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.delete import has_manifest, remove_directory
from reknit.checkpoint.manifest import (
    MANIFEST,
    Manifest,
    chunk_file,
    read_manifest,
)
from reknit.checkpoint.reports import (
    remove_reports,
)
from reknit.checkpoint.storage import StoragePath, exists

from .pending import DirectoryProgress, PendingCheckpoint


def measure_progress(path: StoragePath) -> DirectoryProgress:
    """Return how much all writers have stored so far."""
    files = list(path.iterdir())
    complete = [file for file in files if not file.name.startswith(".")]
    incomplete = [file for file in files if file.name.endswith(TEMP_SUFFIX)]
    return DirectoryProgress(len(complete), sum(file.stat().st_size for file in incomplete))


def withdraw_if_incomplete(path: StoragePath, manifest: Manifest) -> None:
    """Undo a commit during which a writer or the checkpoint service has removed files.

    A process that removes files only after this check removes the manifest too.
    """
    unlisted = {stored.file for stored in manifest.files}
    with suppress(FileNotFoundError):
        unlisted -= {file.name for file in path.iterdir()}
    if not all(exists(path / name) for name in unlisted):  # A listing may omit recent files.
        (path / MANIFEST).unlink(missing_ok=True)
        raise CheckpointError("its files were removed during the commit")


def remove_share(path: StoragePath, writer: str, pending: PendingCheckpoint) -> None:
    """Remove one writer's files, which the service cannot see in an unshared directory."""
    with suppress(OSError):
        if isinstance(path, Path) and not has_manifest(path):
            remove_reports(path, writer)
            for number in pending.progress.assigned_files:
                file = path / chunk_file(number, writer)
                temporary_path(file).unlink(missing_ok=True)
                file.unlink(missing_ok=True)
            if has_manifest(path):  # The first writer had already read this process's report.
                with suppress(CheckpointError):
                    withdraw_if_incomplete(path, read_manifest(path))
            remove_directory(path)

"""Inspects and cleans up the directory of a checkpoint that several processes write.

Each writer stores its data files and a report that lists them. The first writer reads all reports,
and commits the checkpoint by writing the manifest.

A writer may discard its files after its report was read, and no lock spans the processes. To avoid
leaving a manifest that lists deleted files, each side makes its change first and checks afterward:

* If the files are deleted before the manifest is written, the first writer finds them missing when
  it calls :func:`withdraw_if_incomplete` after the commit.
* If the manifest is written before the deletion finishes, :func:`remove_share` finds it afterward,
  and makes the same call.

Both sides may delete the manifest, which is harmless.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from reknit._utils import log
from reknit._utils.atomic_file import TEMP_SUFFIX, temporary_path
from reknit._utils.errors import CheckpointError
from reknit.checkpoint.delete import has_manifest, remove_directory
from reknit.checkpoint.manifest import MANIFEST, Manifest, chunk_file, read_manifest
from reknit.checkpoint.reports import remove_reports
from reknit.checkpoint.storage import StoragePath, exists

from .pending import DirectoryProgress

_log = log.get("checkpoint")


def measure_progress(path: StoragePath) -> DirectoryProgress:
    """Return how much all writers have stored so far.

    A file has a hidden temporary name until it is complete.

    Raises:
        OSError: If the directory does not exist or cannot be read.
    """
    complete_files = 0
    incomplete_bytes = 0
    for file in path.iterdir():
        if not file.name.startswith("."):
            complete_files += 1
        if file.name.endswith(TEMP_SUFFIX):
            # If the file was renamed after the listing, the next call counts it as complete.
            with suppress(FileNotFoundError):
                incomplete_bytes += file.stat().st_size
    return DirectoryProgress(complete_files, incomplete_bytes)


def withdraw_if_incomplete(path: StoragePath, manifest: Manifest) -> None:
    """Undo a commit by deleting its manifest, if a file that the manifest lists is missing.

    Raises:
        CheckpointError: If the commit was undone.
        OSError: If the storage fails.
    """
    # One listing confirms most files. It may omit recent ones, so the rest are checked by name.
    unconfirmed = {stored.file for stored in manifest.files}
    with suppress(FileNotFoundError):  # The whole directory may have been deleted.
        unconfirmed -= {file.name for file in path.iterdir()}
    if not all(exists(path / name) for name in unconfirmed):
        (path / MANIFEST).unlink(missing_ok=True)
        raise CheckpointError(f"{path.name}: its files were removed during the commit")


def remove_share(path: StoragePath, writer: str, file_numbers: Iterable[int]) -> None:
    """Delete this process's report and data files, unless the checkpoint is already committed.

    The checkpoint service also deletes abandoned files, but it cannot reach another node's local
    disk. This cleanup only frees space, so a storage error is logged instead of raised.

    Args:
        path: The checkpoint's directory, which is also deleted if it becomes empty.
        writer: This process's name among the writers.
        file_numbers: The files that were assigned to this process. They need not exist.
    """
    if not isinstance(path, Path):
        return  # The path is in an object store, which the checkpoint service can always reach.
    try:
        if not has_manifest(path):
            _remove_files(path, writer, file_numbers)
            remove_directory(path)
    except OSError as error:
        _log.debug("failed to delete a discarded checkpoint", path=str(path), error=str(error))


def _remove_files(path: Path, writer: str, file_numbers: Iterable[int]) -> None:
    """Delete a writer's files, and undo a concurrent commit even if only some were deleted."""
    try:
        remove_reports(path, writer)  # This is first, so that no new commit can start.
        for number in file_numbers:
            file = path / chunk_file(number, writer)
            temporary_path(file).unlink(missing_ok=True)
            file.unlink(missing_ok=True)
    finally:
        if has_manifest(path):
            # The error means that the manifest is now deleted or unreadable, so nothing loads it.
            with suppress(CheckpointError):
                withdraw_if_incomplete(path, read_manifest(path))

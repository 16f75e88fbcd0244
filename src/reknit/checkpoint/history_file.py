"""Reads the rollbacks and skips of a job, which are stored next to its checkpoints.

    <checkpoint_dir>/<job>/run-records/00000001.change

The files are numbered without gaps and never modified, so that a reader depends neither on a
listing nor on a cache.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from reknit._utils.errors import MALFORMED, CheckpointError
from reknit.job.run.history import RecordedChange

from .storage import StoragePath

RUN_RECORDS = "run-records"


def change_path(job_directory: StoragePath, number: int) -> StoragePath:
    """Return the file of a change. The first change has the number 1."""
    return job_directory / RUN_RECORDS / f"{number:08d}.change"


def read_changes(job_directory: StoragePath) -> list[RecordedChange]:
    """Return the changes of all runs of a job, oldest first.

    Raise `CheckpointError` if one is unreadable.
    """
    if isinstance(job_directory, Path):
        # Opening a directory makes an NFS client revalidate the names that it has cached as
        # missing.
        with contextlib.suppress(OSError):
            next((job_directory / RUN_RECORDS).iterdir(), None)
    changes: list[RecordedChange] = []
    while True:
        path = change_path(job_directory, len(changes) + 1)
        try:
            changes.append(msgspec.json.decode(path.read_bytes(), type=RecordedChange))
        except (FileNotFoundError, NotADirectoryError):
            return changes
        except OSError as error:
            raise CheckpointError(f"failed to read {path}: {error.strerror or error}") from error
        except MALFORMED as error:
            raise CheckpointError(
                f"the record of a rollback or skip, {path}, is damaged: {error}",
                hint=(
                    "restore the file, or delete it and the later .change files, and request "
                    "those changes again"
                ),
            ) from error

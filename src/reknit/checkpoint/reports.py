"""The reports with which the writers of a checkpoint list their files for its committer.

    <checkpoint_dir>/<job>/step-00000120-<id>/.reports/<writer>.json

The reports have their own directory, so that the committer can poll for them without listing all
chunks. They need not survive a power failure, and the checkpoint service removes them after the
commit.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from reknit._utils.atomic_file import TEMP_SUFFIX
from reknit._utils.errors import MALFORMED, CheckpointError

from .manifest import StoredFile
from .storage import StoragePath

_DIRECTORY = ".reports"
_SUFFIX = ".json"


class Report(msgspec.Struct, frozen=True):
    """The files that one writer has stored durably."""

    writer: str
    files: tuple[StoredFile, ...]
    # False if a weight in these files is NaN or Inf.
    finite: bool
    # Identifies the whole state, and must be equal in all reports of a checkpoint.
    fingerprint: int


def write_report(checkpoint: StoragePath, report: Report) -> None:
    """Store a report atomically in a checkpoint's directory."""
    path = _path(checkpoint, report.writer)
    data = msgspec.json.encode(report)
    if not isinstance(path, Path):
        path.write_bytes(data)
        return
    path.parent.mkdir(exist_ok=True)
    temporary = path.with_suffix(TEMP_SUFFIX)
    temporary.write_bytes(data)
    temporary.replace(path)


def list_reports(checkpoint: StoragePath) -> set[str]:
    """Return the writers that have reported. The result may omit recent reports.

    Poll with this function instead of `read_report`, because NFS clients remember that a name did
    not exist.
    """
    return {
        path.name.removesuffix(_SUFFIX)
        for path in _files(checkpoint)
        if path.name.endswith(_SUFFIX)
    }


def read_report(checkpoint: StoragePath, writer: str) -> Report | None:
    """Return a writer's report, or None if it does not exist.

    Raise `CheckpointError` if it is damaged.
    """
    path = _path(checkpoint, writer)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Report)
    except FileNotFoundError:
        return None
    except MALFORMED as error:
        raise CheckpointError(f"{path} is damaged: {error}") from error


def remove_reports(checkpoint: StoragePath, writer: str | None = None) -> None:
    """Remove the report of one writer, or by default all reports."""
    paths = _files(checkpoint) if writer is None else [_path(checkpoint, writer)]
    for path in paths:
        if path.name.endswith((_SUFFIX, TEMP_SUFFIX)):
            path.unlink(missing_ok=True)
    if isinstance(checkpoint, Path):
        with contextlib.suppress(OSError):  # The directory is missing or not empty.
            (checkpoint / _DIRECTORY).rmdir()


def _path(checkpoint: StoragePath, writer: str) -> StoragePath:
    return checkpoint / _DIRECTORY / f"{writer}{_SUFFIX}"


def _files(checkpoint: StoragePath) -> list[StoragePath]:
    try:
        return list((checkpoint / _DIRECTORY).iterdir())
    except FileNotFoundError:
        return []

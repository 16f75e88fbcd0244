"""Stores the digests of the steps after a checkpoint, with which a resume from it is verified.

    <checkpoint_dir>/<job>/step-00000120-<id>/step-record

The file is optional and changes after the commit, so the manifest does not list it, and it has its
own checksum.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import xxhash

from reknit._utils.atomic_file import TEMP_SUFFIX

from .manifest import MANIFEST
from .storage import StoragePath, exists

STEP_RECORD = "step-record"
_TEMPORARY = f".{STEP_RECORD}{TEMP_SUFFIX}"
_CHECKSUM_BYTES = 8


def write_step_record(checkpoint: StoragePath, data: bytes) -> None:
    """Replace the record of a committed checkpoint.

    If the checkpoint has been deleted, nothing remains.
    """
    contents = _checksum(checkpoint, data) + data
    if isinstance(checkpoint, Path):
        with contextlib.suppress(FileNotFoundError):
            (checkpoint / _TEMPORARY).write_bytes(contents)
            (checkpoint / _TEMPORARY).replace(checkpoint / STEP_RECORD)
    else:
        (checkpoint / STEP_RECORD).write_bytes(contents)
    # A deletion removes the manifest first, so it cannot miss a record that passes this check.
    if not exists(checkpoint / MANIFEST):
        remove_step_record(checkpoint)


def read_step_record(checkpoint: StoragePath) -> bytes | None:
    """Return the record of a checkpoint, or None if it is missing or damaged."""
    try:
        contents = (checkpoint / STEP_RECORD).read_bytes()
    except FileNotFoundError:
        return None
    data = contents[_CHECKSUM_BYTES:]
    return data if contents[:_CHECKSUM_BYTES] == _checksum(checkpoint, data) else None


def remove_step_record(checkpoint: StoragePath) -> None:
    """Remove the record of a checkpoint, including an incomplete one."""
    if isinstance(checkpoint, Path):
        (checkpoint / _TEMPORARY).unlink(missing_ok=True)
    (checkpoint / STEP_RECORD).unlink(missing_ok=True)


def _checksum(checkpoint: StoragePath, data: bytes) -> bytes:
    return xxhash.xxh3_64_digest(checkpoint.name.encode() + data)

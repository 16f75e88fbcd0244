"""Reads and writes ``<checkpoint_dir>/<job>/run.json``, the record of the job's latest run."""

from __future__ import annotations

import json
import secrets
from pathlib import Path

import msgspec

from reknit.checkpoint.object_store import storage_path
from reknit.checkpoint.storage import StoragePath
from reknit.events import JobSubmitted
from reknit.run.resume import RunRecord
from reknit.runtime.atomic_file import DurableFile, make_directory, sync_directory
from reknit.runtime.errors import CheckpointError

_FILE = "run.json"
_TIMEOUT = 15.0  # Seconds for which requests to an object store are retried.


def read_record(spec: JobSubmitted, job: str) -> RunRecord | None:
    """Read the record of a job's latest run from `run.json` in the checkpoint directory, or return None if missing.

    Raises:
        CheckpointError: If the record is damaged or unreadable.
        StoreUnreachable: If the object store is unreachable.
    """
    path = _path(spec, job)
    try:
        return msgspec.convert(json.loads(path.read_bytes()), RunRecord)
    except FileNotFoundError:
        return None
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise CheckpointError(
            f"failed to read the record of the job's latest run, {path}: {error}",
            hint="add --resume latest to resume from the latest checkpoint, or --resume never to start at step 0",
        ) from error


def record_start(spec: JobSubmitted, job: str) -> None:
    """Record a newly started run in `run.json` in the checkpoint directory, so that it can be resumed later."""
    _write(_path(spec, job), RunRecord.of(spec))


def record_completion(spec: JobSubmitted, job: str) -> None:
    """Mark the run as completed, unless another run has been started since."""
    record = read_record(spec, job)
    if record is not None and record.run == spec.run and not record.completed:
        _write(_path(spec, job), msgspec.structs.replace(record, completed=True))


def _path(spec: JobSubmitted, job: str) -> StoragePath:
    return storage_path(spec.checkpoint_dir, timeout=_TIMEOUT) / job / _FILE


def _write(path: StoragePath, record: RunRecord) -> None:
    # Unlike msgspec, the json module accepts arguments that are not valid UTF-8.
    data = json.dumps(msgspec.structs.asdict(record), indent=2).encode() + b"\n"
    if not isinstance(path, Path):
        path.write_bytes(data)
        return
    try:
        make_directory(path.parent)
        # Launchers in different containers can have the same PID, so the temporary name must not depend on it.
        unique = path.with_name(f".{_FILE}.{secrets.token_hex(4)}")
        with DurableFile(unique) as file:
            file.write(data)
        unique.replace(path)
        sync_directory(path.parent)
    except OSError as error:
        raise CheckpointError(
            f"failed to write {path}: {error.strerror or error}", hint="make the checkpoint directory writable"
        ) from error

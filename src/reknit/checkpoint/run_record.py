"""Reads and writes the records of a job's runs, ``<checkpoint_dir>/<job>/run-records/00000001.json`` and so on.

The record with the highest number describes the latest run. Each run creates its own file, so a write that is delayed
for any length of time cannot replace the record of a later run.

A record also names the event log that controls the run. If a node with an empty broker replaces one that is only cut
off from the network, the run has two event logs for a while. The newer record then fences the older log.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator
from pathlib import Path

import msgspec

from reknit.events import JobSubmitted
from reknit.run.resume import RunRecord
from reknit.runtime.atomic_file import DurableFile, make_directory, sync_directory
from reknit.runtime.errors import CheckpointError

from .deadline import in_thread
from .manifest import list_manifests
from .object_store import ObjectPath, storage_path
from .storage import StoragePath, exists

FENCED = "the job continues with another broker, which has replaced this one; do not start this node again"
"""Why a checkpoint is not committed if `is_fenced` is true."""
_DIRECTORY = "run-records"
_FILE = re.compile(r"(\d{8})\.json")
_TIMEOUT = 15.0  # Seconds for which requests to an object store are retried.


def read_record(spec: JobSubmitted, job: str) -> RunRecord | None:
    """Read the record of a job's latest run from the checkpoint directory, or return None if there is none.

    Raises:
        CheckpointError: If the record is damaged or unreadable.
        StoreUnreachable: If the object store is unreachable.
    """
    directory = _job_directory(spec, job)
    return _read(_path(directory, _latest_number(directory)))


async def record_start(
    spec: JobSubmitted, job: str, latest_run: Callable[[], Awaitable[str]], event_log: str = ""
) -> None:
    """Record a submitted run so that it can be resumed later, unless it is already recorded or has been replaced.

    `latest_run` reads the ID of the job's latest run from the event log. It is called after a number has been chosen.
    A later run can therefore only have that number or a higher one, and in the first case the file cannot be created.
    A run is recorded again if it has moved to another `event_log`, but not if that log is fenced.

    Raises:
        CheckpointError: If a record cannot be read or written.
        StoreUnreachable: If the object store is unreachable.
    """
    directory = await in_thread(_job_directory, spec, job)
    while True:
        number = await in_thread(_latest_number, directory)
        with contextlib.suppress(CheckpointError):  # The new record supersedes a damaged one.
            record = await in_thread(_read, _path(directory, number))
            if record is not None and record.run == spec.run and (record.completed or record.event_log == event_log):
                return
        if await in_thread(is_fenced, directory.parent, job, spec.run, event_log):
            return
        if await latest_run() != spec.run:
            return
        record = msgspec.structs.replace(RunRecord.of(spec), event_log=event_log)
        if await in_thread(_write, _path(directory, number + 1), record, overwrite=False):
            return


def is_fenced(root: StoragePath, job: str, run: str, event_log: str) -> bool:
    """Return whether another event log has taken over a run, so that `event_log` must commit no more checkpoints.

    If the other log has resumed the run under a new ID, the old one can commit until the new one does, because its
    nodes may still be saving their last checkpoint. Unrelated runs do not fence each other. An event log that no record
    of the run names replaces a lost one, and is not fenced.

    Raises:
        CheckpointError: If the records cannot be read.
        StoreUnreachable: If the object store is unreachable.
    """
    successors = _successors(_undamaged_records(root / job), run, event_log)
    if not successors:
        return False
    return run in successors or any(
        one.manifest.run in successors for one in list_manifests(root, job) if one.manifest is not None
    )


def _successors(latest_first: Iterable[RunRecord], run: str, event_log: str) -> set[str]:
    """Return the runs of the same lineage that other event logs have recorded since `event_log` recorded `run`."""
    later: list[RunRecord] = []
    for record in latest_first:
        if record.event_log != event_log:
            later.append(record)
        elif record.run == run:
            return {one.run for one in later if (one.first_run or one.run) == (record.first_run or record.run)}
    return set()


def _undamaged_records(directory: StoragePath) -> Iterator[RunRecord]:
    """Yield the numbered records of a job that are not damaged, starting with the latest."""
    for number in range(_latest_number(directory), 0, -1):
        try:
            record = _read(_path(directory, number))
        except CheckpointError as error:
            if isinstance(error.__cause__, OSError):
                raise  # The record may be the one that fences the caller.
            continue
        if record is not None:
            yield record


def mark_directory(spec: JobSubmitted, job: str) -> None:
    """Before a multi-node run is submitted, leave an empty file by which other nodes recognize a shared directory."""
    if (path := _mark(spec, job)) is not None:
        with contextlib.suppress(OSError):  # `record_start` reports the cause.
            make_directory(path.parent)
            path.touch()


def is_marked(spec: JobSubmitted, job: str) -> bool:
    """Return whether this node sees the checkpoint directory that the node which submitted the run sees."""
    return (path := _mark(spec, job)) is None or path.exists()


def _mark(spec: JobSubmitted, job: str) -> Path | None:
    """Return the path of a run's mark, or None for a single node or an object store, which need none."""
    directory = _job_directory(spec, job)
    return directory / _DIRECTORY / f".{spec.run}" if spec.max_nodes > 1 and isinstance(directory, Path) else None


def record_completion(spec: JobSubmitted, job: str, event_log: str = "") -> None:
    """Mark the run as completed, unless another run has been started since, or another event log has taken over."""
    directory = _job_directory(spec, job)
    path = _path(directory, _latest_number(directory))
    record = _read(path)
    if record is None or record.run != spec.run or record.completed:
        return
    if not is_fenced(directory.parent, job, spec.run, event_log):
        _write(path, msgspec.structs.replace(record, completed=True), overwrite=True)


def _job_directory(spec: JobSubmitted, job: str) -> StoragePath:
    return storage_path(spec.checkpoint_dir, timeout=_TIMEOUT) / job


def _path(directory: StoragePath, number: int) -> StoragePath:
    return directory / _DIRECTORY / f"{number:08d}.json"


def _latest_number(directory: StoragePath) -> int:
    """Return the highest number of a record in a job's checkpoint directory, or 0 if there is no numbered record."""
    records, number = directory / _DIRECTORY, 0
    try:
        with contextlib.suppress(FileNotFoundError):
            matches = (_FILE.fullmatch(path.name) for path in records.iterdir())
            number = max((int(match[1]) for match in matches if match), default=0)
        while exists(_path(directory, number + 1)):  # An object store's listing may omit recent writes.
            number += 1
    except OSError as error:
        raise CheckpointError(f"failed to list {records}: {error.strerror or error}") from error
    return number


def _read(path: StoragePath) -> RunRecord | None:
    try:
        return msgspec.convert(json.loads(path.read_bytes()), RunRecord)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise CheckpointError(
            f"failed to read the record of a run, {path}: {error.strerror or error}",
            hint="make the file readable, and repeat the command",
        ) from error
    except (ValueError, msgspec.ValidationError) as error:
        raise CheckpointError(
            f"failed to read the record of the job's latest run, {path}: {error}",
            hint="add --resume latest to resume from the latest checkpoint, or --resume never to start at step 0",
        ) from error


def _write(path: StoragePath, record: RunRecord, *, overwrite: bool) -> bool:
    """Write a record atomically. Return False if `overwrite` is false and another launcher has created the file."""
    # Unlike msgspec, the json module accepts paths that are not valid UTF-8.
    data = json.dumps(msgspec.structs.asdict(record.redacted()), indent=2).encode() + b"\n"
    if isinstance(path, ObjectPath):
        if not overwrite:
            return path.create(data)
        path.write_bytes(data)
        return True
    assert isinstance(path, Path)
    try:
        make_directory(path.parent)
        # Launchers in different containers can have the same PID, so the temporary name must not depend on it.
        unique = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
        with DurableFile(unique) as file:
            file.write(data)
        if overwrite:
            unique.replace(path)
        written = overwrite or _move_unless_exists(unique, path)
        sync_directory(path.parent)
    except OSError as error:
        raise CheckpointError(
            f"failed to write {path}: {error.strerror or error}", hint="make the checkpoint directory writable"
        ) from error
    return written


def _move_unless_exists(source: Path, target: Path) -> bool:
    """Move `source` to `target` and return True. If `target` exists, delete `source` and return False."""
    try:
        target.hardlink_to(source)
    except FileExistsError:
        return False
    except OSError:  # Some file systems, such as mounted buckets, have no hard links.
        if target.exists():
            return False
        source.replace(target)
    finally:
        source.unlink(missing_ok=True)
    return True

"""Lists and deletes the checkpoints in a job's directory, and reads and writes their small files.

There is no pointer to the latest checkpoint; a reader lists the manifests. An object store has no
locks, and its listings may omit recent writes. Before its manifest is written, each checkpoint
there claims the next free number with a conditional put:

    <address>/<job>/numbers/00000012      contains the name of the checkpoint's directory

No number is thus assigned twice, and the next numbers lead a reader to unlisted checkpoints.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
import secrets
import time
from collections.abc import Container, Iterator
from pathlib import Path

import msgspec
import xxhash

from reknit._utils.atomic_file import TEMP_SUFFIX, sync_directory, write_file
from reknit._utils.errors import MALFORMED, CheckpointError, UnsupportedFormat
from reknit._utils.formats import decode_stored
from reknit.job.run.history import RecordedChange
from reknit.job.run.terms import is_late

from .lineage import (
    CheckpointStatus,
    Listed,
    ancestry,
    highest_number,
    readable_manifests,
    recency_key,
)
from .manifest import (
    BASE,
    MANIFEST,
    PIN,
    DirectoryName,
    Manifest,
    StoredFile,
    decode_manifest,
    encode_manifest,
    is_base_file,
    is_checkpoint_file,
    is_export_checkpoint,
    parse_directory,
)
from .storage import (
    ObjectPath,
    StoragePath,
    children,
    exists,
    is_link,
    is_outage,
    read_if_exists,
    trying_to,
    write_record,
)

RUN_RECORDS = "run-records"
CLAIMS_DIRECTORY = "numbers"
KEPT_CLAIMS = 64  # More than a stale listing is expected to omit.
STEP_RECORD = "step-record"
# Lists the files in `BASE` that one process is deleting. The name has its start time and an ID.
_CONDEMNED = re.compile(r"condemned-(\d+)-\w+")
_CONDEMNED_SECONDS = 3600  # An older list is a leftover of a process that was killed.
_CHECKSUM_BYTES = 8
_REPORTS = ".reports"  # The committer can poll this directory without listing all chunks.
_TEMPORARY_FILE = re.compile(r"\.(.+)\.[^.]*\.tmp")  # See `atomic_file.temporary_path`.


def write_manifest(path: Path, manifest: Manifest) -> None:
    """Durably write `manifest.json` to a checkpoint's directory, which commits the checkpoint."""
    write_file(path / MANIFEST, encode_manifest(manifest))


def read_manifest(path: StoragePath) -> Manifest:
    """Read a checkpoint's manifest.

    Raise `CheckpointError` if it is missing, damaged or in the wrong directory.
    """
    try:
        manifest = decode_manifest((path / MANIFEST).read_bytes())
    except OSError as error:
        raise CheckpointError(
            f"{path.name}: failed to read {MANIFEST} ({error.strerror})"
        ) from error
    except CheckpointError as error:
        raise CheckpointError(f"invalid checkpoint {path.name}: {error}") from error
    except UnsupportedFormat as error:
        raise type(error)(f"failed to read {path}: {error}", hint=error.hint) from error
    if manifest.directory != path.name:
        raise CheckpointError(f"{path.name}: its manifest belongs to {manifest.directory}")
    return manifest


def locate_file(checkpoint: StoragePath, stored: StoredFile) -> StoragePath:
    """Return the path of a file that a checkpoint's manifest lists."""
    if not stored.in_base:
        return checkpoint / stored.file
    shared = checkpoint.parent / BASE / stored.base_file
    if isinstance(checkpoint, Path):
        # A download has all files in one directory, and a link may lead to another job's directory.
        linked = Path(os.path.realpath(checkpoint)).parent / BASE / stored.base_file
        for path in (checkpoint / stored.file, linked):
            if os.access(path, os.F_OK):
                return path
    return shared


def has_manifest(path: StoragePath) -> bool:
    """Return whether a checkpoint is committed, even if another machine has just committed it."""
    _revalidate(path.parent)
    _revalidate(path)
    return exists(path / MANIFEST)


def _revalidate(directory: StoragePath) -> None:
    """Open a directory, so that an NFS client forgets the names that it has cached as missing."""
    if isinstance(directory, Path):
        with contextlib.suppress(FileNotFoundError, NotADirectoryError):
            os.close(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))


# Listing


def checkpoint_directories(job_directory: StoragePath) -> dict[StoragePath, DirectoryName]:
    """Return the directories of a job's checkpoints, whether they are committed or not."""
    return {path: name for path in children(job_directory) if (name := parse_directory(path.name))}


def list_manifests(
    checkpoint_dir: StoragePath, job: str, *, optional: Container[StoragePath] = ()
) -> list[Listed]:
    """List a job's committed checkpoints, latest first, and those with a damaged manifest last.

    Raises:
        CheckpointError: If a directory cannot be read, unless it is in `optional`. An outage never
            makes a checkpoint appear missing or damaged.
    """
    directory = checkpoint_dir / job
    listed = []
    with trying_to(f"list {directory}"):
        paths = checkpoint_directories(directory)
        for path in paths:
            try:
                # Only a missing name can be stale, and opening each directory would be slow.
                if exists(path / MANIFEST) or (isinstance(path, Path) and has_manifest(path)):
                    listed.append(_read_entry(path))
            except (CheckpointError, OSError):
                if path not in optional:
                    raise
        if isinstance(directory, ObjectPath):
            number = highest_number(listed) + 1
            while name := read_if_exists(_claim_path(directory, number)):
                path = directory / name.decode()
                if path not in paths and exists(path / MANIFEST):
                    listed.append(_read_entry(path))
                number += 1
    changes = read_changes(directory) if listed else []
    return sorted(_mark_exclusions(listed, job, changes), key=recency_key)


def _read_entry(path: StoragePath) -> Listed:
    pinned = exists(path / PIN)
    try:
        manifest = read_manifest(path)
    except UnsupportedFormat as error:
        return Listed(path, None, str(error), pinned=pinned, format_error=error)
    except CheckpointError as error:
        if is_outage(error):
            raise
        return Listed(path, None, str(error), pinned=pinned)
    if was_committed_late(path, manifest):
        problem = f"{path.name}: was committed after a later run or broker had taken over the job"
        return Listed(path, manifest, problem, CheckpointStatus.LATE, pinned)
    return Listed(path, manifest, pinned=pinned)


def _mark_exclusions(
    listed: list[Listed], job: str, changes: list[RecordedChange]
) -> Iterator[Listed]:
    """Mark abandoned checkpoints, and copies from other jobs that this job has not resumed."""
    manifests = readable_manifests(listed)
    own_runs = {manifest.run for manifest in manifests if manifest.job == job}
    adopted_runs = ancestry(manifests, *own_runs) - own_runs
    for item in listed:
        manifest, problem, status = item.manifest, item.problem, item.status
        # A job without its own checkpoints can resume from any copy.
        if manifest and own_runs and manifest.job != job and manifest.run not in adopted_runs:
            problem = f"{item.path.name}: belongs to job {manifest.job}"
            status = CheckpointStatus.FOREIGN
        elif manifest and not item.is_excluded:
            for change in changes:
                if change.abandons(
                    run=manifest.run,
                    generation=manifest.generation,
                    step=manifest.step,
                    number=manifest.number,
                ):
                    problem = f"the run was rolled back to step {change.event.request.rollback_to}"
                    status = CheckpointStatus.ABANDONED
                    break
        if status is CheckpointStatus.INCLUDED and is_export_checkpoint(item.name.checkpoint):
            status = CheckpointStatus.FOR_EXPORT
        yield dataclasses.replace(item, problem=problem, status=status)


def claim(job: ObjectPath, directory: str, number: int) -> int:
    """Reserve and return the first number from `number` on that no other checkpoint has."""
    while not _claim_path(job, number).create(directory.encode()):
        number += 1
    if number > KEPT_CLAIMS:
        _claim_path(job, number - KEPT_CLAIMS).unlink(missing_ok=True)
    return number


def _claim_path(job: ObjectPath, number: int) -> ObjectPath:
    return job / CLAIMS_DIRECTORY / f"{number:08d}"


def term_end_path(job_directory: StoragePath, term: int) -> StoragePath:
    """Return the file in which the next term lists the checkpoints that `term` left uncommitted."""
    return job_directory / RUN_RECORDS / f"{term:08d}.end"


def was_committed_late(path: StoragePath, manifest: Manifest) -> bool:
    """Return whether the manifest in the directory `path` was written after its term had ended."""
    if manifest.ownership_term is None:
        return False
    end = term_end_path(path.parent, manifest.ownership_term)
    _revalidate(end.parent)
    unfinished = read_if_exists(end)
    return unfinished is not None and is_late(
        path.name, unfinished.decode(errors="replace").split()
    )


def change_path(job_directory: StoragePath, number: int) -> StoragePath:
    """Return the file of a rollback or skip. The first change has the number 1."""
    return job_directory / RUN_RECORDS / f"{number:08d}.change"


def append_change(job_directory: StoragePath, change: RecordedChange) -> None:
    """Store a rollback or a skip, unless it is stored already."""
    # If another writer takes the next number first, the write has no effect, and the loop tries
    # the following number. If this writer is first, the change appears in the next read.
    while change not in (changes := read_changes(job_directory)):
        path = change_path(job_directory, len(changes) + 1)
        write_record(path, msgspec.json.encode(change), overwrite=False)


def read_changes(job_directory: StoragePath) -> list[RecordedChange]:
    """Return the rollbacks and skips of all runs of a job, oldest first."""
    with contextlib.suppress(OSError):
        _revalidate(job_directory / RUN_RECORDS)
    # The files have no gaps and never change, so this depends neither on a listing nor on a cache.
    changes: list[RecordedChange] = []
    while True:
        path = change_path(job_directory, len(changes) + 1)
        with trying_to(f"read {path}"):
            data = read_if_exists(path)
        if data is None:
            return changes
        try:
            changes.append(decode_stored(data, path, RecordedChange))
        except MALFORMED as error:
            raise CheckpointError(
                f"the record of a rollback or skip, {path}, is damaged: {error}",
                hint="restore the file, or delete it and the later .change files, and request "
                "those changes again",
            ) from error


# Reports and step records, which need not survive a power failure


class Report(msgspec.Struct, frozen=True):
    """The files that one writer has stored durably."""

    writer: str
    files: tuple[StoredFile, ...]
    finite: bool
    fingerprint: int  # Identifies the whole state, so it must be equal in all reports.
    base_seconds: float = 0.0  # The time that it took to write or read the frozen base.


def write_report(checkpoint: StoragePath, report: Report) -> None:
    """Store a report atomically in a checkpoint's directory."""
    if isinstance(checkpoint, Path):
        (checkpoint / _REPORTS).mkdir(exist_ok=True)
    _replace(_report_path(checkpoint, report.writer), msgspec.json.encode(report))


def list_reports(checkpoint: StoragePath) -> set[str]:
    """Return the writers that have reported. The result may omit recent reports.

    Poll with this instead of `read_report`, because NFS clients remember that a name was missing.
    """
    paths = children(checkpoint / _REPORTS)
    return {path.name.removesuffix(".json") for path in paths if path.name.endswith(".json")}


def read_report(checkpoint: StoragePath, writer: str) -> Report | None:
    """Return a writer's report if it exists. Raise `CheckpointError` if it is damaged."""
    path = _report_path(checkpoint, writer)
    try:
        return msgspec.json.decode(path.read_bytes(), type=Report)
    except FileNotFoundError:
        return None
    except MALFORMED as error:
        raise CheckpointError(f"{path} is damaged: {error}") from error


def remove_reports(
    checkpoint: StoragePath, writer: str | None = None, *, keep_directory: bool = False
) -> None:
    """Remove the report of one writer, or by default all reports."""
    directory = checkpoint / _REPORTS
    for path in [_report_path(checkpoint, writer)] if writer else children(directory):
        if path.name.endswith((".json", TEMP_SUFFIX)):
            path.unlink(missing_ok=True)
    if isinstance(directory, Path) and not keep_directory:
        with contextlib.suppress(OSError):  # The directory is missing or not empty.
            directory.rmdir()


def _report_path(checkpoint: StoragePath, writer: str) -> StoragePath:
    return checkpoint / _REPORTS / f"{writer}.json"


def write_step_record(checkpoint: StoragePath, data: bytes) -> None:
    """Replace the digests with which a resume from a checkpoint is verified, unless it is gone."""
    if is_link(checkpoint):
        return  # The job that has saved the checkpoint may still need its own record.
    with contextlib.suppress(FileNotFoundError):
        _replace(checkpoint / STEP_RECORD, _with_checksum(checkpoint, data))
    # A deletion removes the manifest first, so it cannot miss a record that passes this check.
    if not exists(checkpoint / MANIFEST):
        remove_step_record(checkpoint)


def read_step_record(checkpoint: StoragePath) -> bytes | None:
    """Return the step record of a checkpoint, or None if it is missing or damaged."""
    contents = read_if_exists(checkpoint / STEP_RECORD) or b""
    data = contents[_CHECKSUM_BYTES:]
    return data if contents == _with_checksum(checkpoint, data) else None


def remove_step_record(checkpoint: StoragePath) -> None:
    """Remove the step record of a checkpoint, including an incomplete one."""
    path = checkpoint / STEP_RECORD
    if isinstance(path, Path):
        path.with_suffix(TEMP_SUFFIX).unlink(missing_ok=True)
    path.unlink(missing_ok=True)


def _with_checksum(checkpoint: StoragePath, data: bytes) -> bytes:
    # The record changes after the commit, so the manifest cannot hold its hash.
    return xxhash.xxh3_64_digest(checkpoint.name.encode() + data) + data


def _replace(path: StoragePath, data: bytes) -> None:
    if isinstance(path, Path):
        temporary = path.with_suffix(TEMP_SUFFIX)
        temporary.write_bytes(data)
        temporary.replace(path)
    else:
        path.write_bytes(data)


# Deletion, which spares all files that reknit did not write


def delete(path: StoragePath) -> None:
    """Delete a committed checkpoint. Raise `CheckpointError` if another process was faster.

    If `path` is a symbolic link, only the link is deleted.
    """
    if is_link(path):
        path.unlink(missing_ok=True)
        return
    try:
        files = [stored.file for stored in read_manifest(path).files]
    except CheckpointError:
        if not (path / MANIFEST).exists():
            raise
        files = []  # The manifest is damaged, so only their names identify the files.
    # Delete the manifest first, so that a partially deleted checkpoint is never loaded.
    (path / MANIFEST).unlink(missing_ok=True)
    if isinstance(path, Path):
        sync_directory(path)
    for name in (*files, PIN):
        (path / name).unlink(missing_ok=True)
    delete_uncommitted(path)


def delete_uncommitted(path: StoragePath) -> None:
    """Delete a save that the job no longer needs, even if its writer is still running."""
    remove_reports(path)
    remove_leftover_files(path, frozenset())
    # If a delayed writer has added a manifest meanwhile, it refers to the files just deleted.
    (path / MANIFEST).unlink(missing_ok=True)
    remove_step_record(path)
    remove_directory(path)


def delete_unused_base(job_directory: StoragePath) -> None:
    """Delete the frozen weights that no checkpoint needs, unless one is being written.

    A writer may be about to reuse such a file, and no lock spans the machines. This function
    publishes the names, and then looks for writers again. A writer stores its own files, and then
    calls `condemned_base_files`. At least one of them therefore sees the other.
    """
    base = job_directory / BASE
    if isinstance(base, Path) and (base.is_symlink() or not base.is_dir()):
        return  # A link may lead to the files of another job.
    names = {path.name for path in children(base)}
    if unused := _unused_base_files(job_directory, set(filter(is_base_file, names))):
        # Deletions may overlap, so each one has a separate list.
        condemned = base / f"condemned-{int(time.time())}-{secrets.token_hex(8)}"
        try:
            write_record(condemned, " ".join(unused).encode(), overwrite=True)
            for name in _unused_base_files(job_directory, unused):
                (base / name).unlink(missing_ok=True)
        finally:
            condemned.unlink(missing_ok=True)
    for name in names:
        if (match := _CONDEMNED.fullmatch(name)) and time.time() - int(
            match[1]
        ) > _CONDEMNED_SECONDS:
            (base / name).unlink(missing_ok=True)


def _unused_base_files(job_directory: StoragePath, names: set[str]) -> set[str]:
    if not names:
        return names
    directories = checkpoint_directories(job_directory)
    manifests = readable_manifests(list_manifests(job_directory.parent, job_directory.name))
    known = {manifest.directory for manifest in manifests}
    for path in directories:
        # Without a readable manifest, a checkpoint may need any of the files.
        if path.name not in known:
            files = [file.name for file in children(path)]
            # The data files of another format may have any names.
            if MANIFEST in files or any(map(is_checkpoint_file, files)):
                return set()
    return names.difference(*(manifest.base_files for manifest in manifests))


def condemned_base_files(job_directory: StoragePath) -> list[str]:
    """Return the names in `BASE` that a writer must not use, because they are being deleted."""
    lists = [path for path in children(job_directory / BASE) if _CONDEMNED.fullmatch(path.name)]
    names = b" ".join(read_if_exists(path) or b"" for path in lists)
    return names.decode(errors="replace").split()


def remove_leftover_files(path: StoragePath, keep: Container[str]) -> None:
    """Remove a checkpoint's temporary files, and the data files that are not in `keep`."""
    if is_link(path):
        return
    for file in children(path):
        if temporary := _TEMPORARY_FILE.fullmatch(file.name):
            is_leftover = is_checkpoint_file(temporary[1]) or temporary[1] == MANIFEST
        else:
            is_leftover = is_checkpoint_file(file.name) and file.name not in keep
        if is_leftover:
            file.unlink(missing_ok=True)


def remove_directory(path: StoragePath) -> None:
    """Remove a checkpoint's directory if it is empty."""
    if not isinstance(path, Path):
        return  # In an object store, a directory disappears with its last object.
    with contextlib.suppress(OSError):  # Another writer or the user still has files in it.
        path.rmdir()
        sync_directory(path.parent)

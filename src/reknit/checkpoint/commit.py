"""Commits checkpoints, and records which run may do so.

A job can have two live runs, for example if it is submitted again while its old nodes are only
suspended. Only the run with the latest term may commit and delete checkpoints.
`reknit.job.run.terms` has the rules.

    <checkpoint_dir>/<job>/run-records/
        00000002.json           the record of term 2; creating it claims the term
        00000001.end            the checkpoints that term 1 may no longer commit
        00000001.change         a rollback or a skip; see `directory.read_changes`
        leases/00000002-<id>    one for each launcher, which renews it and removes it at its exit
        marks/<run>             lets a node check that it shares the run's directory

Suppose that run B claims term 2 while run A commits a checkpoint in term 1. B creates its record
and then lists the checkpoints. A writes its manifest and then reads the records. However long
either run is delayed, B finds the committed checkpoint, or A finds term 2 and raises `Fenced`.
If B finds the checkpoint without a manifest, it lists the checkpoint in `00000001.end`. Readers
can then recognize that A has written the manifest too late.
"""

from __future__ import annotations

import contextlib
import re
import time
from collections.abc import Callable, Collection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from reknit._utils.atomic_file import sync_directory
from reknit._utils.errors import CheckpointError
from reknit._utils.formats import check_format, decode_stored
from reknit._utils.non_utf8_text import from_json, to_json
from reknit.events import JobSubmitted
from reknit.job.run import terms
from reknit.job.run.terms import RunRecord

from .directory import (
    RUN_RECORDS,
    checkpoint_directories,
    claim,
    has_manifest,
    list_manifests,
    locate_file,
    read_manifest,
    remove_leftover_files,
    term_end_path,
    was_committed_late,
    write_manifest,
)
from .lineage import highest_number, usable_manifests
from .manifest import BASE, MANIFEST, Manifest, encode_manifest, run_of
from .storage import (
    ObjectPath,
    StoragePath,
    children,
    exists,
    overwrite_in_place,
    read_all,
    read_if_exists,
    storage_path,
    trying_to,
    write_record,
)

_RECORD = re.compile(r"(\d{8})\.json")
_LEASE = re.compile(r"(\d{8})-\w+")
# Seconds for which requests to an object store are retried.
_TIMEOUT = 15.0
# The seconds between the checks of `wait_for_term`. After an outage of the storage, a commit can
# overtake the launcher's claim, and must wait for it.
_CLAIM_PAUSES = (0.1, 0.4, 1.0, 1.5)


class Fenced(CheckpointError):
    """The caller does not hold the latest term, so it must not commit or delete checkpoints."""


class Superseded(CheckpointError):
    """A checkpoint is no longer needed, because its run has committed a later state."""


def commit(
    root: StoragePath,
    draft: Manifest,
    event_log: str | None,
    on_checked: Callable[[str], None] = lambda _file: None,
) -> Manifest:
    """Commit a checkpoint whose files are durable, and return its manifest. This is idempotent.

    Args:
        root: The checkpoint directory of all jobs.
        draft: The manifest, without its number and time.
        event_log: See `RunRecords`. Without it, the commit succeeds even after a takeover.
        on_checked: Receives the name of each file that has been checked.

    Raises:
        CheckpointError: If a file is missing or has the wrong size. Also `Fenced` or `Superseded`.
    """
    path = root / draft.job / draft.directory
    records = RunRecords(root, draft.job)
    if event_log:
        draft = replace(draft, ownership_term=records.wait_for_term(draft.run, event_log))
    manifest = _existing_manifest(path, draft.ownership_term)
    if manifest is None:
        _check_files(path, draft, on_checked)
        manifest = _publish(
            path, replace(draft, number=_next_number(root, draft), created=time.time())
        )
    sync_and_clean(path, manifest)
    if event_log:
        # A run that has claimed the next term during the write may have missed this manifest. Check
        # the term again, which raises `Fenced` in that case, so that the commit is not announced.
        records.held_term(draft.run, event_log)
    return manifest


def _existing_manifest(path: StoragePath, term: int | None) -> Manifest | None:
    """Return the valid manifest that another process has written, and remove a late one."""
    if not (path / MANIFEST).exists():
        return None
    try:
        manifest = read_manifest(path)
    except CheckpointError:
        return None
    # For example, a run continues in term 4 after the loss of its broker, and a delayed commit of
    # term 3 then writes the manifest. Readers ignore it, so term 4 has to write it again.
    if manifest.ownership_term != term and was_committed_late(path, manifest):
        (path / MANIFEST).unlink(missing_ok=True)
        return None
    return manifest


def _check_files(path: StoragePath, draft: Manifest, on_checked: Callable[[str], None]) -> None:
    # An object store's listing includes the sizes, which saves a request for each file.
    listed: dict[str, StoragePath] = {}
    if isinstance(path, ObjectPath):
        base = children(path.parent / BASE) if draft.base_files else []
        listed = {file.name: file for file in children(path) + base}
    for stored in draft.files:
        file = locate_file(path, stored)
        file = listed.get(file.name, file)
        with trying_to(f"check {file}"):
            try:
                size = file.stat().st_size
            except FileNotFoundError as error:
                raise CheckpointError(
                    f"{file.name}, written by {stored.worker}, is not visible in {file.parent} on "
                    f"this machine: {error.strerror}",
                    hint="all nodes must see the same checkpoint directory",
                ) from error
        if size != stored.bytes:
            raise CheckpointError(
                f"{file} has {size} bytes, but {stored.worker} wrote {stored.bytes}"
            )
        on_checked(stored.file)


def _next_number(root: StoragePath, draft: Manifest) -> int:
    """Return the next number in the commit order, or raise `Superseded`."""
    optional = _older_directories(root / draft.job, draft) if isinstance(root, Path) else ()
    listed = list_manifests(root, draft.job, optional=optional)
    # In restart mode, a loop may save its final step 100, and the code after it may then fail. The
    # job deliberately saves an earlier snapshot, so that the next run repeats the end of the loop.
    is_rewind = draft.after_failure and draft.terms is None
    for other in usable_manifests(listed):
        # With the highest number, a delayed checkpoint would make a run resume from an older state.
        if other.run == draft.run and other.progress > draft.progress and not is_rewind:
            raise Superseded(
                f"step {draft.step} is no longer needed, because step {other.step} is already saved"
            )
    return highest_number(listed) + 1


def _older_directories(job: Path, draft: Manifest) -> set[StoragePath]:
    """Return the directories with an earlier step than the draft's committed predecessor.

    The draft's number does not depend on them, so their I/O errors must not prevent all commits.
    """
    names = checkpoint_directories(job)
    for path in sorted(names, key=lambda path: names[path], reverse=True):
        step, checkpoint = names[path]
        precedes = checkpoint == draft.parent if draft.parent else run_of(checkpoint) == draft.run
        if precedes and exists(path / MANIFEST):
            return {older for older in names if names[older].step < step}
    return set()


def _publish(path: StoragePath, manifest: Manifest) -> Manifest:
    """Write a manifest, and return the stored one, because another process may have been first."""
    if isinstance(path, ObjectPath):
        number = claim(path.parent, path.name, manifest.number)
        (path / MANIFEST).create(encode_manifest(replace(manifest, number=number)))
    else:
        with contextlib.suppress(FileNotFoundError):  # The other one removed our temporary file.
            write_manifest(path, manifest)
            return manifest
    return read_manifest(path)


def sync_and_clean(path: StoragePath, manifest: Manifest) -> None:
    """Fsync the directories that contain a manifest, and remove leftover files from the checkpoint.

    The process that created an entry may have been killed before it synced the directory. Older
    checkpoints may be deleted only after this call, or a power failure could lose both.
    """
    if isinstance(path, Path):
        for directory in (path, path.parent, path.parent.parent):
            sync_directory(directory)
    remove_leftover_files(path, {stored.file for stored in manifest.files})


class RunRecords:
    """The terms and leases of one job. All state is in the storage.

    A launcher calls `mark` before it requests a run, and `claim` once the run is open. It calls
    `renew` periodically, `record_completion` if the run completes, and `release` when it exits.
    A process that commits or deletes checkpoints checks `held_term`.

    Each method may block, or raise `OSError` or a `ReknitError`. An `event_log` argument is the
    caller's `Bus.event_log_id`, which distinguishes two brokers that control the same run.
    """

    def __init__(self, root: StoragePath, job: str) -> None:
        self._job = root / job
        self._directory = self._job / RUN_RECORDS
        self._leases = self._directory / "leases"

    @classmethod
    def of(cls, spec: JobSubmitted, job: str) -> RunRecords:
        """Return the records in a run's checkpoint directory."""
        return cls.at(spec.checkpoint_dir, job)

    @classmethod
    def at(cls, checkpoint_dir: str, job: str) -> RunRecords:
        """Return the records in a checkpoint directory or object store."""
        return cls(storage_path(checkpoint_dir, timeout=_TIMEOUT), job)

    def latest_term(self) -> int:
        """Return the number of the latest term, or 0 if none has been claimed."""
        return max(self._claimed_terms(), default=0)

    def latest(self) -> RunRecord | None:
        """Return the record of the latest term."""
        return self._read(self.latest_term())

    def runs_before(self, term: int, among: Collection[str]) -> set[str]:
        """Return the runs in `among` that have a readable record of an earlier term."""
        found: set[str] = set()
        for earlier in self._claimed_terms() if among else ():
            if earlier < term and not found.issuperset(among):
                with contextlib.suppress(CheckpointError):
                    if record := self._read(earlier):
                        found.add(record.run)
        return found.intersection(among)

    def latest_continuing(self, run: str) -> RunRecord | None:
        """Return the latest readable record of a run, or of a run that has resumed it."""
        for term in self._claimed_terms():
            with contextlib.suppress(CheckpointError):
                if (record := self._read(term)) and run in record.runs:
                    return record
        return None

    def latest_of(self, spec: JobSubmitted) -> RunRecord | None:
        """Return the latest record of `spec.run` in `spec.term` or a later term, if any."""
        if spec.term is None:
            return None
        records = (self._read(term) for term in self._claimed_terms() if term >= spec.term)
        return next((record for record in records if record and record.run == spec.run), None)

    def mark(self, run: str, *, has_term: bool = True) -> None:
        """Create a marker file, with which other processes check that they share this directory.

        The same path can be a different local directory on each node. `has_term` is False for a run
        that claims no term, because it was submitted without a job name while another run was live.
        """
        overwrite_in_place(self._mark_path(run, has_term=has_term), b"")

    def refresh_marks(self) -> None:
        """Open the directories above the marks, so that NFS forgets which names were missing."""
        if isinstance(self._job, Path):
            for directory in (self._job.parent, self._job, self._directory):
                children(directory)

    def is_marked(self, run: str, *, has_term: bool = True) -> bool:
        """Return whether the file that `mark` has created for a run is visible to this process."""
        return exists(self._mark_path(run, has_term=has_term))

    def standing(self, spec: JobSubmitted, event_log: str) -> terms.Standing:
        """Return whether a run holds its term, may claim it, or has lost it."""
        assert spec.term is not None
        latest_term = self.latest_term()
        # The record is read only if it matters, so that a damaged one does not block a new run.
        is_needed = spec.continuation is not None or latest_term >= spec.term
        return terms.term_status(self._read(latest_term) if is_needed else None, spec, event_log)

    def claim(self, spec: JobSubmitted, event_log: str) -> bool:
        """Claim a run's term and end all earlier ones, or return False after a takeover.

        Every launcher of the run calls this method, which is idempotent.
        """
        record = replace(RunRecord.of(spec), event_log=event_log)
        if self.standing(spec, event_log) == "claimable":
            self._store(record, overwrite=False)
        # Read the record back, because a concurrent claim may have created it first.
        standing = self.standing(spec, event_log)
        if standing == "claimable":
            raise CheckpointError(f"{self._path(record.term)} was written, but is not visible yet")
        if standing == "superseded":
            return False

        for term in self._open_terms(before=record.term):
            self._end_term(term)
        for term, path in _numbered(self._leases, _LEASE):
            if term < record.term:
                path.unlink(missing_ok=True)
        return True

    def held_term(self, run: str, event_log: str) -> int | None:
        """Return the term in which a run may commit and delete checkpoints, or raise `Fenced`.

        The result is None if the run claims no term, or if its launcher has not marked this
        directory. Ownership is not enforced in those cases.
        """
        if not self.is_marked(run):
            return None
        latest = self.latest()
        unrecorded = f"the launcher has not been able to record run {run} in {self._directory}"
        if latest and not terms.holds_term(latest, run, event_log):
            if latest.run == run or self.runs_before(latest.term, [run]):
                raise Fenced(terms.SUPERSEDED)
            # The claim is pending or has lost a race, so the recorded run may be an earlier one.
            raise Fenced(f"{unrecorded}, so the checkpoints belong to run {latest.run}")
        if latest is None or self._open_terms(before=latest.term):
            raise Fenced(f"{unrecorded} yet")
        return latest.term

    def wait_for_term(self, run: str, event_log: str) -> int | None:
        """Like `held_term`, but give a claim that may be in progress a few seconds."""
        for pause in _CLAIM_PAUSES:
            with contextlib.suppress(Fenced):
                return self.held_term(run, event_log)
            time.sleep(pause)
        return self.held_term(run, event_log)

    def record_completion(self, run: str, event_log: str, *, left_loop_early: bool = False) -> None:
        """Mark the run as completed, unless it has lost its term."""
        latest = self.latest()
        if latest and not latest.has_succeeded and terms.holds_term(latest, run, event_log):
            self._store(latest.after_success(left_loop_early=left_loop_early), overwrite=True)

    def renew(self, term: int, holder: str, lease: terms.LauncherLease) -> None:
        """Create or renew a launcher's lease."""
        overwrite_in_place(self._lease_path(term, holder), msgspec.json.encode(lease))

    def release(self, term: int, holder: str) -> None:
        """Remove a launcher's lease."""
        self._lease_path(term, holder).unlink(missing_ok=True)

    def leases(self, since_term: int) -> dict[str, terms.LauncherLease | None]:
        """Return the leases of a term and of later ones. A lease that is being written is None."""
        paths = [path for term, path in _numbered(self._leases, _LEASE) if term >= since_term]
        leases: dict[str, terms.LauncherLease | None] = {}
        for path, data in zip(paths, read_all(paths), strict=True):
            if data is not None:
                try:
                    leases[path.name] = decode_stored(data, path, terms.LauncherLease)
                except msgspec.DecodeError:
                    leases[path.name] = None
        return leases

    def _claimed_terms(self) -> list[int]:
        """Return the numbers of all terms, latest first."""
        claimed = [term for term, _ in _numbered(self._directory, _RECORD)]
        # An object store's listing may omit recent writes.
        while exists(self._path(following := max(claimed, default=0) + 1)):
            claimed.append(following)
        return sorted(claimed, reverse=True)

    def _open_terms(self, *, before: int) -> list[int]:
        """Return the earlier terms that have no end yet. Terms are ended in ascending order."""
        open_terms: list[int] = []
        for term in self._claimed_terms():
            if term < before:
                if exists(term_end_path(self._job, term)):
                    break
                open_terms.insert(0, term)
        return open_terms

    def _end_term(self, term: int) -> None:
        """Record which checkpoints a term may no longer commit."""
        names = []
        for path in checkpoint_directories(self._job):
            # Skip an unreadable checkpoint. Listing it could hide a valid commit from readers,
            # and raising would prevent the claim.
            with contextlib.suppress(OSError):
                if not has_manifest(path):
                    names.append(path.name)
        _write(term_end_path(self._job, term), "\n".join(names), overwrite=False)

    def _read(self, term: int) -> RunRecord | None:
        path = self._path(term)
        action = f"read the record of a run, {path}"
        with trying_to(action, "make the file readable, and repeat the command"):
            data = read_if_exists(path)
        if data is None:
            return None
        try:
            return from_json(check_format(data, path), RunRecord)
        except ValueError as error:
            raise CheckpointError(
                f"failed to {action}: {error}",
                hint="add --resume latest to resume from the latest checkpoint, or --resume never "
                "to start at step 0",
            ) from error

    def _store(self, record: RunRecord, *, overwrite: bool) -> None:
        text = to_json(record.redacted(), indent=2).decode()
        _write(self._path(record.term), text, overwrite=overwrite)

    def _path(self, term: int) -> StoragePath:
        return self._directory / f"{term:08d}.json"

    def _mark_path(self, run: str, *, has_term: bool) -> StoragePath:
        # The names differ because `held_term` must not fence a run that claims no term.
        name = run if has_term else f"{run}.independent"
        return self._directory / "marks" / name

    def _lease_path(self, term: int, holder: str) -> StoragePath:
        return self._leases / f"{term:08d}-{holder}"


def _numbered(directory: StoragePath, pattern: re.Pattern[str]) -> list[tuple[int, StoragePath]]:
    with trying_to(f"list {directory}"):
        paths = children(directory)
    return [(int(match[1]), path) for path in paths if (match := pattern.fullmatch(path.name))]


def _write(path: StoragePath, text: str, *, overwrite: bool) -> None:
    with trying_to(f"write {path}", "make the checkpoint directory writable"):
        write_record(path, f"{text}\n".encode(), overwrite=overwrite)

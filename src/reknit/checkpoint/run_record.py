"""Records in the checkpoint directory which run owns a job's checkpoints.

A job can have two live runs, for example if it is submitted again while its old nodes are only
suspended. Ownership is therefore divided into numbered *terms*, and only the run with the latest
term may commit and delete checkpoints. `reknit.job.run.terms` has the rules.

    <checkpoint_dir>/<job>/run-records/
        00000002.json           the record of term 2; creating it claims the term
        00000001.end            the checkpoints that term 1 may no longer commit
        00000001.change         a rollback or a skip; see `history_file`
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
import json
import os
import re
import time
from collections.abc import Collection
from pathlib import Path

import msgspec

from reknit._utils.atomic_file import make_directory
from reknit._utils.errors import CheckpointError
from reknit.events import JobSubmitted
from reknit.job.run import terms
from reknit.job.run.resume import RunRecord

from .delete import has_manifest
from .history_file import RUN_RECORDS
from .listing import term_end_path
from .naming import parse_directory
from .object_store import storage_path
from .record_file import write_record
from .storage import StoragePath, exists

_RECORD = re.compile(r"(\d{8})\.json")
_LEASE = re.compile(r"(\d{8})-\w+")
# Seconds for which requests to an object store are retried.
_TIMEOUT = 15.0
# The seconds between the checks of `wait_for_term`. After an outage of the storage, a commit can
# overtake the launcher's claim, and must wait for it.
_CLAIM_PAUSES = (0.1, 0.4, 1.0, 1.5)


class Fenced(CheckpointError):
    """The caller does not hold the latest term, so it must not commit or delete checkpoints."""


class RunRecords:
    """The terms and leases of one job.

    A launcher calls `mark` before it requests a run, and `claim` once the run is open. It calls
    `renew` periodically, `record_completion` if the run completes, and `release` when it exits.
    A process that commits or deletes checkpoints checks `held_term`. All state is in the storage,
    so any number of instances can exist.

    Each method may block, or raise `OSError` or a `ReknitError`. An `event_log` argument is the
    caller's `Bus.event_log_id`, which distinguishes two brokers that control the same run.

    Args:
        root: The checkpoint directory of all jobs.
        job: The name of the job.
    """

    def __init__(self, root: StoragePath, job: str) -> None:
        self._root = root
        self._job = job
        self._directory = root / job / RUN_RECORDS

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
        return _read(self._path(self.latest_term()))

    def runs_before(self, term: int, among: Collection[str]) -> set[str]:
        """Return the runs in `among` that have a readable record of an earlier term."""
        if not among:
            return set()

        missing = set(among)
        earlier_terms = [claimed for claimed in self._claimed_terms() if claimed < term]
        while missing and earlier_terms:
            with contextlib.suppress(CheckpointError):
                record = _read(self._path(earlier_terms.pop()))
                if record is not None:
                    missing.discard(record.run)
        return set(among) - missing

    def latest_of(self, spec: JobSubmitted) -> RunRecord | None:
        """Return the latest record of `spec.run` in `spec.term` or a later term, if any."""
        if spec.term is None:
            return None
        for term in reversed(self._claimed_terms()):
            if term < spec.term:
                break
            record = _read(self._path(term))
            if record is not None and record.run == spec.run:
                return record
        return None

    def mark(self, run: str, *, has_term: bool = True) -> None:
        """Create a marker file, with which other processes check that they share this directory.

        The same path can be a different local directory on each node. `has_term` is False for a run
        that claims no term, because it was submitted without a job name while another run was live.
        """
        _overwrite(self._mark_path(run, has_term=has_term), b"")

    def is_marked(self, run: str, *, has_term: bool = True) -> bool:
        """Return whether the file that `mark` has created for a run is visible to this process."""
        return exists(self._mark_path(run, has_term=has_term))

    def standing(self, spec: JobSubmitted, event_log: str) -> terms.Standing:
        """Return whether a run holds its term, may claim it, or has lost it."""
        assert spec.term is not None
        latest_term = self.latest_term()
        # The record is read only if it matters, so that a damaged one does not block a new run.
        is_needed = spec.continuation is not None or latest_term >= spec.term
        record = _read(self._path(latest_term)) if is_needed else None
        return terms.term_status(record, spec, event_log)

    def claim(self, spec: JobSubmitted, event_log: str) -> bool:
        """Claim a run's term and end all earlier ones.

        Every launcher of the run calls this method, which is idempotent. It returns False if
        another run or broker has taken over the job.
        """
        record = msgspec.structs.replace(RunRecord.of(spec), event_log=event_log)
        if self.standing(spec, event_log) == "claimable":
            _write(self._path(record.term), _encode(record), overwrite=False)
        # Read the record back, because a concurrent claim may have created it first.
        standing = self.standing(spec, event_log)
        if standing == "claimable":
            raise CheckpointError(f"{self._path(record.term)} was written, but is not visible yet")
        if standing == "superseded":
            return False

        self._end_terms(before=record.term)
        self._remove_leases(before=record.term)
        return True

    def held_term(self, run: str, event_log: str) -> int | None:
        """Return the term in which a run may commit and delete checkpoints.

        The result is None if the run claims no term, or if its launcher has not marked this
        directory. Ownership is not enforced in those cases.

        Raises:
            Fenced: If another run or event log holds the latest term, or the run's claim is
                incomplete.
        """
        if not self.is_marked(run):
            return None
        latest = self.latest()
        if latest is not None and not terms.holds_term(latest, run, event_log):
            if latest.run == run or self.runs_before(latest.term, [run]):
                raise Fenced(terms.SUPERSEDED)
            # The claim is pending or has lost a race, so the recorded run may be an earlier one.
            raise Fenced(
                f"the launcher has not been able to record run {run} in {self._directory}, "
                f"so the checkpoints belong to run {latest.run}"
            )
        if latest is None or self._open_terms(before=latest.term):
            raise Fenced(
                f"the launcher has not been able to record run {run} in {self._directory} yet"
            )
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
        if latest is None or latest.has_succeeded:
            return
        if terms.holds_term(latest, run, event_log):
            completed = latest.after_success(left_loop_early=left_loop_early)
            _write(self._path(latest.term), _encode(completed), overwrite=True)

    def renew(self, term: int, holder: str, lease: terms.LauncherLease) -> None:
        """Create or renew a launcher's lease."""
        _overwrite(self._lease_path(term, holder), msgspec.json.encode(lease))

    def release(self, term: int, holder: str) -> None:
        """Remove a launcher's lease."""
        self._lease_path(term, holder).unlink(missing_ok=True)

    def leases(self, since_term: int) -> dict[str, terms.LauncherLease | None]:
        """Return the leases of a term and of later ones. A lease that is being written is None."""
        leases: dict[str, terms.LauncherLease | None] = {}
        for term, path in _numbered(self._directory / "leases", _LEASE):
            if term < since_term:
                continue
            try:
                leases[path.name] = msgspec.json.decode(path.read_bytes(), type=terms.LauncherLease)
            except FileNotFoundError:
                continue
            except msgspec.DecodeError:
                leases[path.name] = None
        return leases

    def _end_terms(self, *, before: int) -> None:
        """Record which checkpoints the earlier terms may no longer commit."""
        for term in self._open_terms(before=before):
            unfinished = "\n".join(self._uncommitted_checkpoints())
            _write(
                term_end_path(self._root / self._job, term),
                f"{unfinished}\n".encode(),
                overwrite=False,
            )

    def _remove_leases(self, *, before: int) -> None:
        for term, path in _numbered(self._directory / "leases", _LEASE):
            if term < before:
                path.unlink(missing_ok=True)

    def _uncommitted_checkpoints(self) -> list[str]:
        names = []
        for path in (self._root / self._job).iterdir():
            # Skip an unreadable checkpoint. Listing it could hide a valid commit from readers,
            # and raising would prevent the claim.
            with contextlib.suppress(OSError):
                if parse_directory(path.name) and not has_manifest(path):
                    names.append(path.name)
        return names

    def _claimed_terms(self) -> list[int]:
        claimed = sorted(term for term, _ in _numbered(self._directory, _RECORD))
        # An object store's listing may omit recent writes.
        following = max(claimed, default=0) + 1
        while exists(self._path(following)):
            claimed.append(following)
            following += 1
        return claimed

    def _open_terms(self, *, before: int) -> list[int]:
        """Return the earlier terms that have no end yet. Terms are ended in ascending order."""
        open_terms: list[int] = []
        for term in reversed(self._claimed_terms()):
            if term >= before:
                continue
            if exists(term_end_path(self._root / self._job, term)):
                break
            open_terms.insert(0, term)
        return open_terms

    def _path(self, term: int) -> StoragePath:
        return self._directory / f"{term:08d}.json"

    def _mark_path(self, run: str, *, has_term: bool) -> StoragePath:
        # The names differ because `held_term` must not fence a run that claims no term.
        name = run if has_term else f"{run}.independent"
        return self._directory / "marks" / name

    def _lease_path(self, term: int, holder: str) -> StoragePath:
        return self._directory / "leases" / f"{term:08d}-{holder}"


def _numbered(directory: StoragePath, pattern: re.Pattern[str]) -> list[tuple[int, StoragePath]]:
    try:
        matches = [(pattern.fullmatch(path.name), path) for path in directory.iterdir()]
    except FileNotFoundError:
        return []
    except OSError as error:
        raise CheckpointError(f"failed to list {directory}: {error.strerror or error}") from error
    return [(int(match[1]), path) for match, path in matches if match is not None]


def _overwrite(path: StoragePath, data: bytes) -> None:
    """Write a file in place, which on a disk is not atomic.

    NFS shows new contents at the next `open`, whereas it may cache the target of a renamed file for
    a minute. A renewed lease would then appear to have expired.
    """
    if not isinstance(path, Path):
        path.write_bytes(data)
        return
    make_directory(path.parent)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        # Truncating first would lose the file's block on a full disk, and a mounted bucket cannot
        # truncate afterward. JSON permits trailing spaces.
        file.write(data.ljust(os.fstat(file.fileno()).st_size))


def _encode(record: RunRecord) -> bytes:
    # Unlike msgspec, the json module accepts paths that are not valid UTF-8.
    return json.dumps(msgspec.to_builtins(record.redacted()), indent=2).encode() + b"\n"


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
            f"failed to read the record of a run, {path}: {error}",
            hint=(
                "add --resume latest to resume from the latest checkpoint, or --resume never to "
                "start at step 0"
            ),
        ) from error


def _write(path: StoragePath, data: bytes, *, overwrite: bool) -> None:
    try:
        write_record(path, data, overwrite=overwrite)
    except OSError as error:
        raise CheckpointError(
            f"failed to write {path}: {error.strerror or error}",
            hint="make the checkpoint directory writable",
        ) from error

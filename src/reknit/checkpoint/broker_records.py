"""Stores which node runs a job's broker. `reknit.job.run.failover` has the rules.

    <checkpoint_dir>/<job>/run-records/brokers/
        <group>-00000002.json     the record of the second broker; creating it claims the role
        <group>-00000002.lease    which its launcher renews

Nodes that meet through the directory form one *group*, and those of each `--rdzv-endpoint` another.
A second submission at another endpoint therefore does not join the first one, and the terms decide
between the two.
"""

from __future__ import annotations

import re

import msgspec

from reknit._utils.errors import CheckpointError
from reknit._utils.formats import decode_stored
from reknit.job.run.failover import BrokerLease, BrokerRecord

from .directory import RUN_RECORDS
from .storage import (
    StoragePath,
    children,
    exists,
    overwrite_in_place,
    read_if_exists,
    storage_path,
    trying_to,
    write_record,
)

DIRECTORY_GROUP = "0"
_RECORD = re.compile(r"([0-9a-f]+)-(\d{8})\.json")
# Seconds for which a request to an object store is retried. The callers repeat their calls, and a
# longer backoff would let the lease expire just after an outage.
_TIMEOUT = 0.5


class BrokerRecords:
    """The records of one group. Each method may block, or raise `OSError` or a `ReknitError`."""

    def __init__(
        self, checkpoint_dir: str, job: str, group: str, *, has_rivals: bool = False
    ) -> None:
        self.group = group
        self._has_rivals = has_rivals
        self._directory = _directory_of(checkpoint_dir, job)

    @classmethod
    def of_each_group(cls, checkpoint_dir: str, job: str) -> list[BrokerRecords]:
        """Return the records of each group that has had a broker."""
        groups = {group for group, _ in _list(_directory_of(checkpoint_dir, job))}
        return [cls(checkpoint_dir, job, group) for group in sorted(groups)]

    def named(self, server_name: str, *, before: BrokerRecord) -> BrokerRecord | None:
        """Return the record of an earlier broker."""
        records = map(self._read, range(before.number - 1, 0, -1))
        return next((record for record in records if record.server_name == server_name), None)

    def latest(self) -> BrokerRecord | None:
        """Return the record with the highest number."""
        numbers = [number for group, number in _list(self._directory) if group == self.group]
        number = max(numbers, default=0)
        while exists(self._path(number + 1, "json")):  # A listing may omit recent writes.
            number += 1
        return self._read(number) if number else None

    def lease(self, record: BrokerRecord) -> BrokerLease | None:
        """Return a record's lease, or None if it is missing or is being written."""
        path = self._path(record.number, "lease")
        try:
            return decode_stored(read_if_exists(path) or b"", path, BrokerLease)
        except msgspec.DecodeError:
            return None

    def claim(self, record: BrokerRecord) -> bool:
        """Create a record, and return False if another node was first.

        Without hard links this fails, because two nodes could then win. The launcher's check at
        its start cannot show that during an outage.
        """
        path = self._path(record.number, "json")
        with trying_to(f"write {path}", "make the checkpoint directory writable"):
            write_record(
                path, msgspec.json.encode(record), overwrite=False, require_links=self._has_rivals
            )
        return self._read(record.number) == record

    def renew(self, record: BrokerRecord, lease: BrokerLease) -> None:
        """Write a record's lease."""
        overwrite_in_place(self._path(record.number, "lease"), msgspec.json.encode(lease))

    def _read(self, number: int) -> BrokerRecord:
        path = self._path(number, "json")
        try:
            return decode_stored(path.read_bytes(), path, BrokerRecord)
        except msgspec.DecodeError as error:
            raise CheckpointError(
                f"failed to read {path}: {error}", hint="delete the file while the job is stopped"
            ) from error

    def _path(self, number: int, suffix: str) -> StoragePath:
        return self._directory / f"{self.group}-{number:08d}.{suffix}"


def _directory_of(checkpoint_dir: str, job: str) -> StoragePath:
    return storage_path(checkpoint_dir, timeout=_TIMEOUT) / job / RUN_RECORDS / "brokers"


def _list(directory: StoragePath) -> list[tuple[str, int]]:
    matches = (_RECORD.fullmatch(path.name) for path in children(directory))
    return [(match[1], int(match[2])) for match in matches if match]

"""Stores what must outlive a job's event log.

    <checkpoint_dir>/<job>/run-records/
        incidents/<term>-<number>.msgpack   the job's history; see `history_files`
        results/<term>-<number>.msgpack     the progress of `reknit.lease`

Each event log has its own terms, so a replaced host cannot overwrite the files of its successor.
"""

from __future__ import annotations

import re
from typing import Literal, TypeVar

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.formats import FIRST_FORMAT, refuse_newer
from reknit.job.run.terms import RunRecord

from .directory import RUN_RECORDS
from .storage import StoragePath, call_with_retries, children, storage_path, write_record

T = TypeVar("T")
Key = tuple[int, int]  # The term and the number of a file.

_NAME = re.compile(r"(\d{8})-(\d+)\.msgpack")
_TIMEOUT = 5.0  # Seconds for which a request to an object store is retried.


class _File(msgspec.Struct):
    content: bytes = b""
    format: int = FIRST_FORMAT


class CarriedRecords:
    """The files of one kind. Each method may block, or raise `OSError` or a `ReknitError`."""

    def __init__(
        self, checkpoint_dir: str, job: str, kind: Literal["incidents", "results"]
    ) -> None:
        self._directory = storage_path(checkpoint_dir, timeout=_TIMEOUT) / job / RUN_RECORDS / kind

    def keys(self) -> list[Key]:
        """Return the keys of all files in ascending order."""
        matches = (_NAME.fullmatch(path.name) for path in children(self._directory))
        return sorted((int(match[1]), int(match[2])) for match in matches if match)

    def read(self, key: Key, kind: type[T]) -> T:
        """Return the contents of a file, or raise `WireError` if it is damaged."""
        path = self._path(key)
        file = msgpack_codec.decode(path.read_bytes(), _File)
        refuse_newer(path, file.format)
        return msgpack_codec.decode(file.content, kind)

    def write(self, key: Key, content: object) -> None:
        """Create or replace a file atomically."""
        data = msgpack_codec.encode(_File(msgpack_codec.encode(content)))
        write_record(self._path(key), data, overwrite=True)

    def delete_before(self, term: int) -> None:
        """Delete the files of earlier terms."""
        for key in self.keys():
            if key < (term, 0):
                self._path(key).unlink(missing_ok=True)

    def _path(self, key: Key) -> StoragePath:
        term, number = key
        return self._directory / f"{term:08d}-{number}.msgpack"


def has_lease_results(checkpoint_dir: str, job: str, last: RunRecord | None) -> bool:
    """Return whether the directory holds progress of the leases of the job's last run."""
    if not (last and last.first_lease_term):
        return False
    keys = call_with_retries(CarriedRecords(checkpoint_dir, job, "results").keys, checkpoint_dir)
    return any(term >= last.first_lease_term for term, _ in keys)

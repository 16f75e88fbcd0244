"""Stores the files through which the nodes of a Slurm job agree without a broker."""

from __future__ import annotations

import contextlib
import json
import math
import os
import time
from collections.abc import Callable

import msgspec

from reknit._utils import output
from reknit._utils.errors import ReknitError
from reknit._utils.formats import decode_stored
from reknit.checkpoint.storage import (
    RETRY_TIMEOUT,
    StoragePath,
    T,
    call_with_retries,
    call_within,
    read_if_exists,
    write_record,
)

from .job import JobFacts
from .policy import Record

# The timeout of an access to a record once the grace period has ended. Four such accesses must fit
# into the seconds of the notice that are reserved for the requeue.
_HURRIED_TIMEOUT = 2.0


class Records:
    """The files of one training, as seen from the allocation after a number of `restarts`."""

    def __init__(self, directory: StoragePath, restarts: int) -> None:
        self.directory = directory
        self.deadline = math.inf  # On the first node, the end of a signal's grace period.
        self._restarts = restarts
        self._announcement = directory / f"{restarts}.run"

    def share_facts(self, turn: int, query: Callable[[], JobFacts]) -> JobFacts:
        """Read the facts that an earlier node has stored, or else `query` and store them."""
        # Unlike the job's ID, which Slurm may reuse, the port of srun changes with each start.
        path = self.directory / f"{self._restarts}-{os.getenv('SLURM_SRUN_COMM_PORT')}.facts"
        for _ in range(turn):
            with contextlib.suppress(ReknitError, OSError):
                return msgspec.json.decode(call_within(path.read_bytes, path), type=JobFacts)
            time.sleep(1.0)
        facts = query()
        _try_to_write(path, facts)
        return facts

    def announce(self, checkpoint_dir: str, job: str) -> None:
        """Record where the leases are."""
        _try_to_write(self._announcement, [checkpoint_dir, job])

    def read_announcement(self) -> list[str] | None:
        """Return the arguments of `announce`, if a node has called it."""
        data = self.access(lambda: read_if_exists(self._announcement))
        return json.loads(data) if data else None

    def path(self, age: int = 0) -> StoragePath:
        """Return where this allocation's record is, or that from `age` requeues ago."""
        return self.directory / f"{self._restarts - age}.json"

    def access(self, work: Callable[[], T]) -> T:
        """Use the storage, but do not let an outage consume the notice of a signal."""
        timeout = min(RETRY_TIMEOUT, max(_HURRIED_TIMEOUT, self.deadline - time.monotonic()))
        # The outer call also limits the requests to an object store.
        return call_within(lambda: call_with_retries(work, self.directory), self.directory, timeout)

    def read(self, age: int = 0) -> Record | None:
        """Return a record, or ``None`` if it is missing or cannot be read."""
        path = self.path(age)
        try:
            data = self.access(path.read_bytes)
        except (ReknitError, OSError):
            return None
        with contextlib.suppress(msgspec.DecodeError):
            return decode_stored(data, path, Record)
        return None

    def claim(self, record: Record) -> bool:
        """Write this allocation's record, and return whether no other node was faster."""
        path, data = self.path(), msgspec.json.encode(record)
        try:
            self.access(lambda: write_record(path, data, overwrite=False))
        except (ReknitError, OSError) as error:
            output.warn(f"failed to record the end of the allocation: {error}")
        return self.read() == record


def _try_to_write(path: StoragePath, value: object) -> None:
    with contextlib.suppress(ReknitError, OSError):
        write_record(path, msgspec.json.encode(value), overwrite=True)

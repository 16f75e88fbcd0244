"""Brings a checkpoint's files from this node's disk to the object store, behind the training."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from reknit.checkpoint.object_store import ObjectPath

from .parallel_files import side_by_side


class Uploads:
    """Uploads several files at a time, together at most at a given rate.

    Args:
        address: of all jobs' checkpoints.
        limit: bytes a second that this worker may send on average, 0: all that the line takes.
    """

    def __init__(self, address: str, job: str, limit: float = 0.0) -> None:
        self._job = ObjectPath.at(address) / job
        self._limit = limit
        self._lock = threading.Lock()
        self._free_at = 0.0  # when the next file may go

    def send(self, directory: Path, files: Iterable[str], given_up: Callable[[float], bool]) -> Iterator[str]:
        """Upload files of a checkpoint's directory; yields the name of each once the store has it.

        Args:
            given_up: waits for so many seconds at most, and says if the checkpoint is over; then the rest stays here.

        Raises:
            StoreUnreachable: the store does not take them.
        """

        def one(name: str) -> str:
            data = (directory / name).read_bytes()
            if given_up(self._wait_for(len(data))):
                return ""
            (self._job / directory.name / name).write_bytes(data)
            return name

        with contextlib.closing(side_by_side(tuple(files), one)) as sent:
            yield from filter(None, sent)

    def _wait_for(self, size: int) -> float:
        """Seconds until a file of this size may go."""
        if not self._limit:
            return 0.0
        with self._lock:
            now = time.monotonic()
            at = max(now, self._free_at)
            self._free_at = at + size / self._limit
            return at - now

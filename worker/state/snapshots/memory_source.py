"""Reads an in-memory snapshot from this node's shared memory, or else from other nodes."""

from __future__ import annotations

import mmap
import socket
import threading
import time
import weakref
from collections.abc import Mapping, Sequence

import numpy as np

from reknit._utils.errors import CheckpointError, ReknitError
from reknit._utils.large_buffers import Buffer
from reknit.config.child_process_env import RunContext

from . import transfer
from .file import DATA_OFFSET
from .parts import Part, PartCopy

_RETRY_PAUSES = (0.0, 0.5, 2.0, 5.0)  # Seconds before each retry of a failed request.
_UNRESPONSIVE_PAUSE = 1.0  # Seconds between attempts to reach a node that does not respond.
_FAULT_AROUND = 64 * 1024  # The bytes around an accessed page that Linux also maps.


class MemorySource:
    """Reads the parts of one snapshot. A *part* is the data that one rank has stored.

    Several threads may call :meth:`read` concurrently. Call :meth:`close` after all have finished.

    Args:
        copies: All copies of the parts, including the replicas.
        files: The descriptors of this node's copies, by name. The caller still owns them.
        context: This rank's configuration.

    Attributes:
        parts: The header of each part, by rank.
        max_copies: The highest number of copies that any part has.

    Raises:
        CheckpointError: If a part has no copy.
    """

    def __init__(
        self, copies: Sequence[PartCopy], files: Mapping[str, int], context: RunContext
    ) -> None:
        self._context = context
        self._copies_by_rank = _group_by_rank(copies, context.node)
        self.parts: Sequence[Part] = [rank_copies[0].part for rank_copies in self._copies_by_rank]
        self.max_copies = max(map(len, self._copies_by_rank))
        # A private mapping shares the pages of the file, and is writable, as torch expects.
        self._mapped = {
            copy.name: mmap.mmap(files[copy.name], 0, access=mmap.ACCESS_COPY)
            for copy in copies
            if copy.node == context.node
        }
        # One connection to each node suffices, and keeps their number small for the agents of a
        # large job.
        self._connections: dict[str, socket.socket] = {}
        # A node's lock is held for a whole download. It protects that node's entries in
        # `_connections` and `_errors`.
        self._locks = {copy.node: threading.Lock() for copy in copies}
        # The error of each node whose retries are exhausted. Later reads from that node fail
        # immediately, because each tensor would otherwise wait for the same timeout.
        self._errors: dict[str, str] = {}

    def read(self, rank: int, offset: int, size: int, copy: int) -> Buffer:
        """Return a byte range of a rank's part. The caller must not modify the result.

        ``copy`` is an index below ``max_copies``. It wraps around for a part with fewer copies,
        because one tensor may span several parts.

        Raises:
            CheckpointError: If this or an earlier download from the copy's node has failed. The
                caller can then try the next ``copy``.
        """
        available = self._copies_by_rank[rank]
        chosen = available[copy % len(available)]
        if chosen.node == self._context.node:
            return _view(self._mapped[chosen.name], DATA_OFFSET + offset, size)

        data = np.empty(size, np.uint8)
        with self._locks[chosen.node]:
            if chosen.node not in self._errors:
                try:
                    self._download(chosen, DATA_OFFSET + offset, data.data)
                    return data
                except (OSError, ReknitError) as error:
                    self._errors[chosen.node] = str(error)
        raise CheckpointError(
            f"failed to read from node {chosen.node}: {self._errors[chosen.node]}"
        )

    def close(self) -> None:
        """Close the connections to other nodes. The results of :meth:`read` remain valid."""
        self._mapped.clear()  # Each file is unmapped when its last view is deleted.
        while self._connections:
            _, connection = self._connections.popitem()
            connection.close()

    def _download(self, copy: PartCopy, offset: int, target: memoryview) -> None:
        """Read from another node, with retries. The caller must hold that node's lock.

        A node that does not respond is retried for the job's ``unresponsive_timeout``, so that a
        short outage costs no steps. Any other or later failure uses one of ``_RETRY_PAUSES``,
        because the agent may have closed an idle connection, or be too busy for a new one.
        """
        deadline = time.monotonic() + self._context.unresponsive_timeout
        pauses = iter(_RETRY_PAUSES)
        while True:
            try:
                self._download_once(copy, offset, target)
                return
            except (OSError, ReknitError) as error:
                may_recover = transfer.is_unresponsive(error) and time.monotonic() < deadline
                pause = _UNRESPONSIVE_PAUSE if may_recover else next(pauses, None)
                if pause is None:
                    raise
                time.sleep(pause)

    def _download_once(self, copy: PartCopy, offset: int, target: memoryview) -> None:
        if copy.node not in self._connections:
            self._connections[copy.node] = transfer.connect(self._context, copy.node, copy.address)
        try:
            transfer.get(self._connections[copy.node], copy.name, offset, target)
        except (OSError, ReknitError):
            # The rest of this reply could be mistaken for the next one.
            if (connection := self._connections.pop(copy.node, None)) is not None:
                connection.close()
            raise


def _group_by_rank(copies: Sequence[PartCopy], local_node: str) -> list[list[PartCopy]]:
    """Return the copies of each rank's part, starting with the one on ``local_node``."""
    if not copies:
        raise CheckpointError(f"node {local_node} cannot read any part of the snapshot")
    by_rank: list[list[PartCopy]] = [[] for _ in range(copies[0].part.world_size)]
    for copy in sorted(copies, key=lambda copy: copy.node != local_node):
        by_rank[copy.part.rank].append(copy)
    for rank, rank_copies in enumerate(by_rank):
        if not rank_copies:
            raise CheckpointError(
                f"node {local_node} cannot read any copy of the part of rank {rank}"
            )
    return by_rank


def _view(mapped: mmap.mmap, offset: int, size: int) -> Buffer:
    """Return a range of a mapping. Its pages count toward this process only while it is in use.

    Callers must not write to the result. Freeing a view resets the private pages in and around it
    to the contents of the file, which would also discard writes to neighboring views.
    """
    view = np.frombuffer(mapped, np.uint8)[offset : offset + size]
    if len(view):
        start = max(0, offset - offset % mmap.PAGESIZE - _FAULT_AROUND)
        length = offset + size + _FAULT_AROUND - start
        release_pages = weakref.finalize(view, mapped.madvise, mmap.MADV_DONTNEED, start, length)
        release_pages.atexit = False
    return view

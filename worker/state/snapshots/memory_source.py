"""Reads an in-memory snapshot, from this node's shared memory if possible, and from other nodes otherwise."""

from __future__ import annotations

import mmap
import socket
import threading
from collections.abc import Mapping, Sequence

import numpy as np

from reknit.config.child_process_env import WorkerContext
from reknit.runtime.errors import CheckpointError, ReknitError
from reknit.runtime.large_buffers import Buffer

from . import transfer
from .file import DATA
from .parts import Copy, Part


class MemorySource:
    """Reads the parts of one snapshot.

    Args:
        copies: All copies of the parts, including the replicas.
        files: The descriptors of the snapshot files on this node, by name.
        context: This rank's configuration.
    """

    def __init__(self, copies: Sequence[Copy], files: Mapping[str, int], context: WorkerContext) -> None:
        self._context = context
        self._copies: list[list[Copy]] = [[] for _ in range(copies[0].part.world_size)]
        for copy in sorted(copies, key=lambda copy: copy.node != context.node):
            self._copies[copy.part.rank].append(copy)
        self.parts: Sequence[Part] = [first.part for first, *_ in self._copies]
        self.copies = max(map(len, self._copies))
        # A private mapping shares the pages of the file, and is writable, as torch expects.
        self._mapped = {
            copy.name: np.frombuffer(mmap.mmap(files[copy.name], 0, access=mmap.ACCESS_COPY), np.uint8)
            for copy in copies
            if copy.node == context.node
        }
        self._connections: dict[tuple[int, str], socket.socket] = {}  # By thread and node.

    def read(self, rank: int, offset: int, size: int, copy: int) -> Buffer:
        """Return a byte range of a rank's part. Raises ``CheckpointError`` if its node does not respond."""
        chosen = self._copies[rank][copy % len(self._copies[rank])]
        if chosen.node == self._context.node:
            return self._mapped[chosen.name][DATA + offset : DATA + offset + size]
        data = np.empty(size, np.uint8)
        try:
            self._download(chosen, DATA + offset, data.data)
        except (OSError, ReknitError) as error:
            raise CheckpointError(f"failed to read from node {chosen.node}: {error}") from error
        return data

    def close(self) -> None:
        """Close the connections to other nodes."""
        self._mapped.clear()
        while self._connections:
            self._connections.popitem()[1].close()

    def _download(self, copy: Copy, offset: int, target: memoryview) -> None:
        key = threading.get_ident(), copy.node
        if (connection := self._connections.get(key)) is not None:
            try:
                transfer.get(connection, copy.name, offset, target)
                return
            except (OSError, ReknitError):  # The agent closes idle connections.
                self._connections.pop(key).close()
        self._connections[key] = transfer.connect(self._context, copy.node, copy.address)
        transfer.get(self._connections[key], copy.name, offset, target)

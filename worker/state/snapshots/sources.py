"""Reads the bytes and the metadata of parts, from any of their copies."""

from __future__ import annotations

import mmap
import os
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

import numpy as np
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import Description, pieces_of
from reknit.config.child_process_env import RunContext
from reknit.worker.device.checksums import RunningChecksum

from . import protocol
from .contents import WrittenPart
from .parts import Part, PartCopy
from .protocol import DATA_OFFSET

# Seconds before each retry. An agent may have closed an idle connection, or be too busy for more.
_RETRY_PAUSES = (0.0, 0.5, 2.0, 5.0)


class PartSource(Protocol):
    """The parts of a snapshot or a checkpoint."""

    parts: Sequence[Part]  # In rank order.
    max_copies: int  # The number of copies of each part that are worth trying. At least 1.

    def read_into(self, rank: int, offset: int, target: Buffer, copy: int) -> None:
        """Read unverified bytes of a part on any thread, or raise ``CheckpointError``."""

    def close(self) -> None:
        """Release the connections and files."""


class MemorySource:
    """A ``PartSource`` that reads a snapshot from this node's files, or else from other nodes.

    ``files`` maps names to descriptors of the local copies that this rank could open. The caller
    still owns them. The constructor raises ``CheckpointError`` if a part has no readable copy.
    """

    def __init__(
        self, copies: Sequence[PartCopy], files: Mapping[str, int], context: RunContext
    ) -> None:
        self._context = context
        node = context.node
        copies = [copy for copy in copies if copy.node != node or copy.name in files]
        if not copies:
            raise CheckpointError(f"node {node} cannot read any part of the snapshot")
        self._by_rank: list[list[PartCopy]] = [[] for _ in range(copies[0].part.world_size)]
        for copy in sorted(copies, key=lambda copy: copy.node != node):
            self._by_rank[copy.part.rank].append(copy)
        if [] in self._by_rank:
            raise CheckpointError(
                f"node {node} cannot read any copy of the part of rank {self._by_rank.index([])}"
            )

        self.parts: Sequence[Part] = [available[0].part for available in self._by_rank]
        self.max_copies = max(map(len, self._by_rank))
        self._files = {copy.name: os.dup(files[copy.name]) for copy in copies if copy.node == node}
        # One connection to each node keeps their number small for the agents of a large job.
        self._connections: dict[str, socket.socket] = {}
        # A node whose retries are exhausted fails immediately, or each tensor would wait again.
        self._errors: dict[str, str] = {}
        self._locks = {copy.node: threading.Lock() for copy in copies}  # They guard both.

    def read_into(self, rank: int, offset: int, target: Buffer, copy: int) -> None:
        """Read bytes of a part. ``copy`` wraps around, because a tensor may span several parts."""
        available = self._by_rank[rank]
        chosen = available[copy % len(available)]
        node = chosen.node
        if node == self._context.node:
            os.preadv(self._files[chosen.name], [target.data], DATA_OFFSET + offset)
            return

        def download() -> None:
            connection = self._connections.pop(node, None) or protocol.connect(
                self._context, node, chosen.address
            )
            try:
                protocol.get(connection, chosen.name, DATA_OFFSET + offset, target.data)
            except protocol.ERRORS:
                connection.close()  # The rest of this reply could be mistaken for the next one.
                raise
            self._connections[node] = connection

        with self._locks[node]:
            if node not in self._errors:
                deadline = time.monotonic() + self._context.unresponsive_timeout
                try:
                    protocol.retry(download, deadline, _RETRY_PAUSES)
                    return
                except protocol.ERRORS as error:
                    self._errors[node] = str(error)
        raise CheckpointError(f"failed to read from node {node}: {self._errors[node]}")

    def read_part(self, part: Part) -> WrittenPart:
        """Map a part that this node holds, or download it if the local copy is damaged.

        A tensor that is split across several parts has only one checksum, so a resume verifies it.
        """
        description = read_description(self, part.rank)
        available = self._by_rank[part.rank]
        # A private mapping shares the pages of the file until a download overwrites them.
        mapping = mmap.mmap(self._files[available[0].name], 0, access=mmap.ACCESS_COPY)
        data = np.frombuffer(mapping, np.uint8, part.size, DATA_OFFSET)

        def read_copy(copy: int) -> bool:
            if 0 < copy < len(available):
                self.read_into(part.rank, 0, data, copy)
            for index, _, size, offset in pieces_of(description.tensors, part.slices):
                stored = description.tensors[index]
                if size == stored.size:
                    checksum = RunningChecksum(device_checksum=stored.device_checksum)
                    checksum.update(data[offset : offset + size])
                    if checksum.value() != stored.checksum:
                        return False
            # The description may have come from another copy than this data.
            metadata = data.data[part.description_offset :]
            table = metadata[part.description_size :][: part.shard_table_size]
            digests = map(xxhash.xxh3_64_intdigest, (metadata[: part.description_size], table))
            return list(digests) == [part.description_digest, part.shard_table_digest]

        _try_copies(self, f"the part of rank {part.rank}", read_copy)
        return WrittenPart(part, description, data)

    def close(self) -> None:
        """Close the files and connections. The results of :meth:`read_part` remain valid."""
        while self._files:
            os.close(self._files.popitem()[1])
        for connection in self._connections.values():
            connection.close()


def read_description(source: PartSource, rank: int) -> Description:
    """Return the metadata that a rank has saved, or raise ``CheckpointError`` if it is damaged."""
    part = source.parts[rank]
    data = read_metadata(
        source, rank, part.description_offset, part.description_size, part.description_digest
    )
    return msgpack_codec.decode(data, Description)


def read_metadata(source: PartSource, rank: int, offset: int, size: int, digest: int) -> memoryview:
    """Return a range of a part that has the given digest, or raise ``CheckpointError``."""
    data = np.empty(size, np.uint8)

    def read_copy(copy: int) -> bool:
        source.read_into(rank, offset, data, copy)
        return xxhash.xxh3_64_intdigest(data.data) == digest

    _try_copies(source, f"the metadata of rank {rank}", read_copy)
    return data.data


def describe_damage(name: str) -> str:
    """Return the problem of data that does not match its checksum."""
    return f"the saved copy of {name} is damaged"


def _try_copies(source: PartSource, name: str, read_copy: Callable[[int], bool]) -> None:
    """Read copies until one is intact, or raise ``CheckpointError`` with the first problem."""
    problems = []
    for copy in range(source.max_copies):
        try:
            if read_copy(copy):
                return
            problems.append(describe_damage(name))
        except CheckpointError as error:
            problems.append(str(error))
    raise CheckpointError(problems[0])

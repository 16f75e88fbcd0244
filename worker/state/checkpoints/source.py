"""Reads byte ranges of each rank's part from the chunk files of a checkpoint."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Sequence

import numpy as np

from reknit._utils import msgpack_codec
from reknit._utils.errors import NEW_RUN_HINT, CheckpointError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.deadline import call_with_retries
from reknit.checkpoint.storage import StoragePath
from reknit.checkpoint.stored_data import StoredData
from reknit.worker.state.snapshots.parts import Part

# Ranges are read in pieces of this size, so that the timeout applies to each piece.
_READ_BYTES = 16 * 1024 * 1024


class CheckpointSource:
    """Reads a checkpoint of restart mode. It implements the protocol ``saved.PartSource``.

    Each rank has saved one *part*, which holds its tensor data followed by a description of its
    state. The concatenated chunk files contain the parts in rank order. Files in an object store
    are downloaded when they are first needed.

    Attributes:
        manifest: The checkpoint's metadata.
        parts: The header of each part, in rank order.

    Raises:
        CheckpointError: If the manifest is damaged, or if the checkpoint was written in ring mode.
    """

    max_copies = 1  # Unlike an in-memory snapshot, a checkpoint has no replicas to fall back on.

    def __init__(self, path: StoragePath) -> None:
        self._path = path
        self._data = call_with_retries(lambda: StoredData(path), path)
        self.manifest = self._data.manifest
        if not self.manifest.has_parts:
            raise CheckpointError(f"{path.name} was written in ring mode; {NEW_RUN_HINT}")
        index = call_with_retries(self._data.read_index_file, path)
        self.parts: Sequence[Part] = msgpack_codec.decode(index, list[Part])
        # The offset of each rank's part in the concatenated chunk files.
        self._starts = [0, *itertools.accumulate(part.size for part in self.parts)]

    def read(self, rank: int, offset: int, size: int, copy: int) -> Buffer:  # noqa: ARG002
        """Return a byte range of a rank's part. The caller must verify its checksum.

        Args:
            rank: The rank that saved the part.
            offset: The start of the range within the part.
            size: The length of the range, which must not extend beyond the part.
            copy: The replica to read. It is ignored, because there is only one.

        Raises:
            CheckpointError: If a file is missing or truncated.
        """
        data = np.empty(size, np.uint8)
        # Adjacent tensors are usually read next, so their whole chunk is downloaded. A description
        # is small and may be all that is needed of a part, so only its range is requested.
        has_tensors = offset < self.parts[rank].description_offset
        read = functools.partial(self._data.read_unverified, download=has_tensors)
        start = self._starts[rank] + offset
        for position in range(0, size, _READ_BYTES):
            target = data.data[position : position + _READ_BYTES]
            call_with_retries(functools.partial(read, start + position, target), self._path)
        return data

    def close(self) -> None:
        """Do nothing, because checkpoint files are closed after each read."""

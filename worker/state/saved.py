"""Reads the snapshot or checkpoint that a rank resumes from."""

from __future__ import annotations

import bisect
import collections
import functools
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol

import numpy as np
import torch
import xxhash

from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import CheckpointError, StateError
from reknit.runtime.large_buffers import Buffer

from . import dtensors
from .checksums import device_checksums
from .snapshots.parts import Part, locate, loss_history_of

_READ_THREADS = 4


class Source(Protocol):
    """The interface for reading each rank's saved data from an in-memory snapshot or a checkpoint."""

    parts: Sequence[Part]  # In rank order.
    copies: int  # The number of copies of each part that are worth trying.

    def read(self, rank: int, offset: int, size: int, copy: int) -> Buffer:
        """Return ``size`` bytes of a copy of the part that ``rank`` saved. Several threads may call this method.

        Raises:
            CheckpointError: If that copy cannot be read.
        """

    def close(self) -> None:
        """Release the connections and memory that were used to read the snapshot."""


class SavedState:
    """Reads one rank's state from a snapshot or checkpoint, which may have been saved at a different world size.

    Each tensor is read and verified once, and is then kept until :meth:`close`, because nested loops restore the state
    several times. If the world size has increased, each additional rank loads the values of rank ``rank %
    saved_world_size``.

    Args:
        source: The snapshot or checkpoint.
        rank: This rank.
        world_size: The current world size.

    Raises:
        CheckpointError: If the metadata is damaged.
    """

    def __init__(self, source: Source, rank: int, world_size: int) -> None:
        self._source = source
        self._new_world_size = world_size
        self._segments = locate(source.parts)
        self._verified: dict[tuple[int, int], Buffer] = {}
        self.header = source.parts[0]
        self.losses = loss_history_of(source.parts)
        self.step = source.parts[0].step
        self.world_size = len(source.parts)
        self.resized = world_size != self.world_size
        self.rank_is_new = rank >= self.world_size
        self.description = read_description(source, rank % self.world_size)
        self._shards: dict[str, dict[object, StoredTensor]] = collections.defaultdict(dict)
        self.is_reshardable = len({part.replicated_digest for part in source.parts}) == 1
        is_sharded = any(stored.sharded_like for stored in self.description.tensors)
        if self.resized and is_sharded:
            self._collect_shards()
        # A loader's worker processes would otherwise keep the tensors in memory after this rank has freed them.
        close = weakref.WeakMethod(self.close)
        os.register_at_fork(after_in_child=lambda: (method := close()) and method())

    def _collect_shards(self) -> None:
        for rank in range(self.world_size):
            description = read_description(self._source, rank)
            parameters = {description.tensors[index].path for index in description.parameters}
            for stored in (stored for stored in description.tensors if stored.sharded_like):
                other = self._shards[stored.path].setdefault((stored.global_offset, stored.shape), stored)
                # The stages of a pipeline can use the same names for different parameters.
                self.is_reshardable &= other.checksum == stored.checksum or stored.path not in parameters

    @property
    def bytes_read(self) -> int:
        """The size of the tensors that have been read so far."""
        return sum(map(len, self._verified.values()))

    def check_world_size(self) -> None:
        """Raise ``StateError`` if the world size has changed and the state cannot be redistributed."""
        if self.resized and not self.is_reshardable:
            raise StateError(
                f"a state saved with {self.world_size} ranks cannot be loaded with world size {self._new_world_size}, "
                "because parameters or optimizer states differ between ranks and are not shards of one DTensor",
                hint=f"run with {self.world_size} ranks, or shard with DTensor (for example, fully_shard)",
            )

    def fetch(self, templates: Callable[[], Mapping[str, Any]]) -> None:
        """Read and verify the tensors that this rank needs, so that damage is found before anything is restored.

        Args:
            templates: Returns the live DTensors by path, which determine the shards to read after a resize.

        Raises:
            CheckpointError: If no intact copy of a tensor can be read.
        """
        needed, templates = [], functools.cache(templates)
        for stored in self.description.tensors:
            if not (self.resized and stored.sharded_like):
                needed.append(stored)
            elif (template := templates().get(stored.sharded_like)) is not None:
                needed += dtensors.needed_shards(stored, template, self.shards(stored))
        pool = ThreadPoolExecutor(_READ_THREADS, "reknit-read")
        try:
            collections.deque(pool.map(self._bytes, [stored for stored in needed if stored.size]), maxlen=0)
        finally:
            pool.shutdown(cancel_futures=True)

    def read(self, stored: StoredTensor) -> torch.Tensor:
        """Return a saved tensor as a new CPU tensor.

        Raises:
            CheckpointError: If no intact copy of the tensor can be read.
        """
        # Kernels may round differently at another alignment, so the tensor gets memory from torch's allocator.
        tensor = torch.empty(stored.shape, dtype=parse_dtype(stored.dtype), device="cpu")
        if stored.size:
            tensor.view(-1).view(torch.uint8).copy_(torch.from_numpy(self._bytes(stored)))
        return tensor

    def shards(self, stored: StoredTensor) -> list[StoredTensor]:
        """Return the stored shards of a DTensor that this rank may need."""
        return list(self._shards[stored.path].values()) if self.resized else [stored]

    def close(self) -> None:
        """Close the snapshot or checkpoint that was being read, and free the tensors."""
        self._verified.clear()
        self._source.close()

    def _bytes(self, stored: StoredTensor) -> Buffer:
        location = stored.segment, stored.offset
        if location not in self._verified:
            self._verified[location] = first_intact(
                self._source,
                stored.path,
                functools.partial(self._read_slices, stored),
                functools.partial(has_checksum, stored),
            )
        return self._verified[location]

    def _read_slices(self, stored: StoredTensor, copy: int) -> Buffer:
        slices = self._segments[stored.segment]
        first = bisect.bisect_right(slices, stored.offset, key=lambda entry: entry[1].start) - 1
        pieces = []
        for rank, one in slices[first:]:
            start, end = max(stored.offset, one.start), min(stored.offset + stored.size, one.start + one.size)
            if start >= end:
                break
            pieces.append(self._source.read(rank, one.offset + start - one.start, end - start, copy))
        return pieces[0] if len(pieces) == 1 else np.concatenate(pieces)


def has_checksum(stored: StoredTensor, data: Buffer) -> bool:
    """Return whether the bytes of a saved tensor are intact. This function uses no accelerator."""
    if stored.device_checksum:
        return device_checksums([torch.from_numpy(data)]) == [stored.checksum]
    return xxhash.xxh3_64_intdigest(data.data) == stored.checksum


def read_description(source: Source, rank: int) -> Description:
    """Read and verify the metadata that a rank has saved. Raises ``CheckpointError`` if it is damaged."""
    part = source.parts[rank]
    size = part.description_size or part.size - part.description_offset
    data = first_intact(
        source,
        f"the metadata of rank {rank}",
        functools.partial(source.read, rank, part.description_offset, size),
        lambda data: part.description_digest == xxhash.xxh3_64_intdigest(data.data),
    )
    description: Description = msgpack_codec.decode(data.data, Description)
    return description


def first_intact(
    source: Source, name: str, read: Callable[[int], Buffer], is_intact: Callable[[Buffer], bool]
) -> Buffer:
    """Return the first copy of some data that is intact, and raise ``CheckpointError`` if there is none."""
    problem = ""
    for copy in range(source.copies):
        try:
            if is_intact(data := read(copy)):
                return data
            problem = problem or f"the saved copy of {name} is damaged"
        except CheckpointError as error:
            problem = problem or str(error)
    raise CheckpointError(problem)

"""Reads whole tensors from a checkpoint, outside a job and without torch.

Finding the shards takes time proportional to ranks times tensors, so a resume does not use this.
"""

from __future__ import annotations

import collections
import itertools
import math
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import xxhash
from numpy.typing import NDArray

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, parsing

from .chunks import CONCURRENT_READS, READ_BYTES, StoredData, split_range
from .description import ITEM_BYTES, Description, Segments, StoredPart, StoredTensor
from .lookup import RankRequired
from .storage import StoragePath


class CheckpointReader:
    """The state of one rank, whose DTensors are completed with the shards of the other ranks.

    Attributes:
        description: The state of that rank.
        shards: For each of its tensors, the stored pieces that form the whole tensor.
        differing_parameters: The paths of the parameters of which that state is not the only
            version, as with experts or pipeline stages. Buffers and other values may always differ.
        differing_optimizers: The names of the optimizers to which the same applies.
    """

    @parsing("the index of the checkpoint")
    def __init__(self, path: StoragePath, rank: int = 0) -> None:
        self._data = StoredData(path)
        self.manifest = self._data.manifest
        self._parts = msgpack_codec.decode(self._data.read_index_file(), list[StoredPart])
        if rank not in range(len(self._parts)):
            raise RankRequired(
                f"{path.name} has no rank {rank}", hint=f"select a rank below {len(self._parts)}"
            )
        self._starts = [0, *itertools.accumulate(part.size for part in self._parts)]
        self.description = msgpack_codec.decode(self._read_description(rank), Description)
        self._segments = Segments(self._parts)

        self.shards = [[stored] for stored in self.description.tensors]
        self.differing_parameters: set[str] = set()
        self.differing_optimizers: set[str] = set()
        digests = {part.replicated_digest for part in self._parts}
        if self.description.has_shards or len(digests) > 1:
            with ThreadPoolExecutor(CONCURRENT_READS) as pool:
                self._merge_ranks(rank, pool.map(self._read_description, range(len(self._parts))))

    def _read_description(self, rank: int) -> memoryview:
        part = self._parts[rank]
        offset = self._starts[rank] + part.description_offset
        data = memoryview(bytearray(min(part.description_size, self._data.size)))
        self._data.read_unverified(offset, data, download=False)
        if xxhash.xxh3_64_intdigest(data) != part.description_digest:
            self._data.read(offset, data)  # This raises an error that names the damaged file.
            raise CheckpointError(f"{self._data.path.name}: the metadata of rank {rank} is damaged")
        return data

    def _merge_ranks(self, own_rank: int, descriptions: Iterable[memoryview]) -> None:
        """Collect the shards of the other ranks, and find the tensors that differ between ranks."""
        shards_by_path = {shards[0].path: shards for shards in self.shards}
        peers = {
            name: set(grid.ranks) - {own_rank} for name, grid in self.description.grids.items()
        }
        checksums: dict[tuple[str, tuple[int, ...]], int] = {}
        for rank, encoded in enumerate(descriptions):
            other = msgpack_codec.decode(encoded, Description)
            parameters = set(other.parameters)
            paths = {stored.path: index for index, stored in enumerate(other.tensors)}
            # If its own shard is empty, the selected rank lists a tied tensor under each path.
            paths |= {path: other.aliases[path] for path in other.aliases if path in shards_by_path}
            for path, index in paths.items():
                stored = other.tensors[index]
                if not stored.size:
                    continue
                shards = shards_by_path.get(path)
                if shards and rank in peers.get(shards[0].sharded_like, ()):
                    shards.append(stored)
                expected = checksums.setdefault((path, stored.global_offset), stored.checksum)
                if shards and stored.checksum == expected:
                    continue
                item = path.partition(".")[0]
                if index in parameters:
                    self.differing_parameters.add(path)
                elif item in other.optimizers:
                    self.differing_optimizers.add(item)

    def read(self, indices: Iterable[int]) -> dict[int, NDArray[np.uint8]]:
        """Read and verify tensors. Each array has a further dimension for an element's bytes."""
        arrays = {}
        # Shards that are stored together are read together, because they share verified blocks.
        batches = collections.defaultdict(list)
        for index in indices:
            stored = self.description.tensors[index]
            shape = (*(stored.global_shape or stored.shape), ITEM_BYTES[stored.dtype])
            shards = [shard for shard in self.shards[index] if shard.size]
            if not math.prod(shape) == sum(shard.size for shard in shards) <= self._data.size:
                raise CheckpointError(f"the stored data of {stored.path} does not match its shape")
            arrays[index] = whole = np.empty(shape, np.uint8)
            for shard in shards:
                batches[shard.segment, shard.offset // READ_BYTES].append((shard, whole))
        with ThreadPoolExecutor(CONCURRENT_READS) as pool:
            list(pool.map(self._read_shards, batches.values()))
        return arrays

    def _read_shards(self, batch: Iterable[tuple[StoredTensor, NDArray[np.uint8]]]) -> None:
        segments = self._segments
        for shard, whole in batch:
            # A plain tensor has no offsets, so its region is the whole array.
            extents = zip(shard.global_offset, shard.shape, strict=False)
            region = whole[tuple(slice(start, start + size) for start, size in extents)]
            buffer = np.ascontiguousarray(region)
            offset = segments.starts[shard.segment] + shard.offset
            for number, start, piece in split_range(segments.bounds, offset, buffer.ravel().data):
                self._data.read(segments.stored_at[number] + start, piece)
            if buffer is not region:
                region[...] = buffer

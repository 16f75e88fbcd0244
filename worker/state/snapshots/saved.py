"""Reads the snapshot or checkpoint that a rank resumes from.

A *segment* holds the bytes of the tensors that are identical on a set of ranks. Each of those ranks
has stored one *slice* of it in its *part*. A *block* is a rectangular region of a tensor, such as a
shard. To bound the memory, a tensor is read in small blocks, whose data are called *pieces*.
"""

from __future__ import annotations

import bisect
import functools
import itertools
import os
import weakref
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol, TypeVar

import numpy as np
import torch
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, StateError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.worker.state.tensors import dtensors, shard_table
from reknit.worker.state.tensors.blocks import Block, expected_holders
from reknit.worker.state.tensors.checksums import RunningChecksum

from .parts import Part, is_reshardable, loss_history_of, slices_by_segment

T = TypeVar("T")

_READ_THREADS = 4
_PIECE_BYTES = 4 * 1024 * 1024  # Each thread reads one piece at a time.
_CACHE_BYTES = 128 * 1024 * 1024


class PartSource(Protocol):
    """Reads each rank's saved data from an in-memory snapshot or a checkpoint."""

    parts: Sequence[Part]  # In rank order.
    max_copies: int  # The number of copies of each part that are worth trying. At least 1.

    def read(self, rank: int, offset: int, size: int, copy: int) -> Buffer:
        """Return ``size`` bytes of a copy of the part that ``rank`` saved.

        Several threads may call this method.

        Raises:
            CheckpointError: If that copy cannot be read.
        """

    def close(self) -> None:
        """Release the connections and memory that were used to read the snapshot."""


class SavedState:
    """Reads one rank's state from a snapshot or checkpoint of any world size.

    :meth:`verify` finds damage before any object is changed, but keeps only a bounded amount of
    data. The remaining tensors are read and verified again whenever they are loaded. If the world
    size has increased, each additional rank loads the values of rank ``rank % saved_world_size``.

    The object reads from ``source`` on demand. Call :meth:`close` after the last read, which also
    closes ``source``. If the constructor raises, the caller must close ``source``. A forked child
    process closes its copy of the object automatically.

    The methods are not thread-safe. The threads of :meth:`verify` need no lock, because they only
    add complete entries to the cache, and have ended when it returns.

    Args:
        source: The snapshot or checkpoint.
        rank: This rank.
        current_world_size: The size of the job now.

    Attributes:
        header: The header of rank 0's part, which also describes the state as a whole.
        step: The step after which the state was saved.
        losses: The saved loss history.
        world_size: The number of ranks that saved the state.
        description: The metadata of the values and tensors that this rank loads.
        resized: Whether the world size differs from the saved one, or is unspecified.
        rank_is_new: Whether this rank did not exist when the state was saved.
        is_reshardable: Whether all parts hold replicas or shards of one model.

    Raises:
        CheckpointError: If the metadata is damaged.
    """

    def __init__(self, source: PartSource, rank: int, current_world_size: int) -> None:
        self._source = source
        self._new_world_size = current_world_size
        self._segments = slices_by_segment(source.parts)
        # The pieces of the smallest tensors, which `verify` keeps so that they are read only once.
        self._cache: dict[StoredTensor, dict[Block, torch.Tensor]] = {}
        self._shard_tables: dict[int, dict[str, StoredTensor]] = {}
        self.header = source.parts[0]
        self.losses = loss_history_of(source.parts)
        self.step = self.header.step
        self.world_size = len(source.parts)
        self.resized = current_world_size != self.world_size
        self.rank_is_new = rank >= self.world_size
        self.description = read_description(source, rank % self.world_size)
        self.is_reshardable = is_reshardable(source.parts)
        # A loader's worker processes would otherwise keep the tensors in memory after this rank has
        # freed them.
        os.register_at_fork(after_in_child=functools.partial(_close_if_alive, weakref.ref(self)))

    def check_world_size(self) -> None:
        """Raise ``StateError`` if the state cannot be resharded for a changed world size."""
        if self.resized and not self.is_reshardable:
            raise StateError(
                f"a state saved with {self.world_size} ranks cannot be loaded with world size "
                f"{self._new_world_size}, because parameters or optimizer states differ between "
                "ranks and are not shards of one DTensor",
                hint=(
                    f"run with {self.world_size} ranks, or shard with DTensor (for example, "
                    "fully_shard)"
                ),
            )

    def needed_tensors(
        self, own_block: Callable[[StoredTensor], Block | None]
    ) -> list[StoredTensor]:
        """Return the nonempty tensors and shards that this rank loads.

        Args:
            own_block: Returns this rank's new shard of a saved DTensor, or None if that is not
                known yet. Such a tensor is omitted, as are all DTensors of a resized state that
                cannot be resharded, which :meth:`check_world_size` rejects.
        """
        needed = []
        # Tensors with the same layout, such as a parameter and its momentum, need the same block.
        blocks: dict[tuple[str, tuple[int, ...]], Block | None] = {}
        for stored in self.description.tensors:
            if not self._needs_resharding(stored):
                needed.append(stored)
                continue
            layout = stored.sharded_like, stored.global_shape
            if layout not in blocks:
                blocks[layout] = own_block(stored)
            block = blocks[layout]
            if self.is_reshardable and block is not None:
                needed += self._find_shards(stored, block)
        return [stored for stored in needed if stored.size]

    def verify(self, templates: Callable[[], Mapping[str, Any]]) -> int:
        """Verify the tensors that this rank needs, and return their size in bytes.

        Args:
            templates: Returns the live DTensors by path, which determine the shards to read after a
                resize.

        Raises:
            CheckpointError: If no intact copy of a tensor can be read.
            StateError: If a resize would lose a DTensor that only some ranks have saved.
        """
        templates = functools.cache(templates)

        def own_block(stored: StoredTensor) -> Block | None:
            template = templates().get(stored.sharded_like)
            if template is None:
                return None
            return dtensors.own_block(dtensors.placeholder(stored, template))

        needed = self.needed_tensors(own_block)
        if self.resized and self.is_reshardable:
            self._reject_partly_saved_tensors()
        self._verify_and_cache(needed)
        return sum(stored.size for stored in needed)

    def _verify_and_cache(self, needed: Sequence[StoredTensor]) -> None:
        """Read tensors in parallel to verify their checksums, and keep the smallest ones."""
        cached = _select_for_cache(needed)

        def check(stored: StoredTensor) -> None:
            if stored in cached:
                self._add_to_cache(stored)
            else:
                self._stream(stored, consume=lambda _piece, _block: None)

        pool = ThreadPoolExecutor(_READ_THREADS, "reknit-read")
        try:
            in_stored_order = sorted(needed, key=lambda stored: (stored.segment, stored.offset))
            list(pool.map(check, in_stored_order))  # Reading the results raises the first error.
        finally:
            pool.shutdown(cancel_futures=True)

    def read(self, stored: StoredTensor) -> torch.Tensor:
        """Return a stored tensor or shard as a new CPU tensor.

        Raises ``CheckpointError`` if no copy is intact.
        """
        tensor = torch.empty(stored.shape, dtype=parse_dtype(stored.dtype), device="cpu")
        self._stream(stored, functools.partial(dtensors.copy_overlap, tensor, Block.of(stored)))
        return tensor

    def read_into(self, stored: StoredTensor, target: torch.Tensor) -> None:
        """Copy a saved tensor into a tensor of the same global shape.

        Either of them may be sharded.

        Raises:
            CheckpointError: If no intact copy of the data can be read. The contents of the target
                are then undefined.
            StateError: If the saved ranks did not have all of the data.
        """
        wanted = dtensors.own_block(target)
        shards = self._find_shards(stored, wanted)
        covered = sum(Block.of(shard).intersect(wanted).numel for shard in shards)
        if covered != wanted.numel:
            raise StateError(f"the saved shards of {stored.path} do not cover this rank's shard")
        copy_piece = functools.partial(dtensors.copy_overlap, dtensors.local(target), wanted)
        for shard in shards:
            self._stream(shard, copy_piece)

    def close(self) -> None:
        """Close the snapshot or checkpoint that was being read, and free the tensors."""
        self._cache.clear()
        self._shard_tables.clear()
        self._source.close()

    def _reject_partly_saved_tensors(self) -> None:
        """Raise ``StateError`` if another rank has saved a DTensor that the description lacks.

        If an object that was passed to ``State`` contains a module, a rank omits that module's
        shards unless any has changed on that rank. Resharding would then lose the changes of the
        other ranks. To keep the cost independent of the world size, this reads one table for each
        differing set of paths.
        """
        paths = {stored.path for stored in self.description.tensors}.union(self.description.aliases)
        compared = {shard_table.paths_digest(self.description)}
        for part in self._source.parts:
            digest = part.shard_paths_digest  # Older checkpoints have None, and are always read.
            is_compared = digest is not None and digest in compared
            if is_compared or not part.shard_table_size:
                continue
            compared.add(digest)
            if missing := read_shard_table(self._source, part.rank).keys() - paths:
                raise StateError(
                    f"{min(missing)} cannot be resharded, because only some ranks have saved it",
                    hint=f"run with {self.world_size} ranks",
                )

    def _add_to_cache(self, stored: StoredTensor) -> None:
        pieces: dict[Block, torch.Tensor] = {}

        def keep(piece: torch.Tensor, block: Block) -> None:
            pieces[block] = piece

        self._stream(stored, keep)
        self._cache[stored] = pieces

    def _needs_resharding(self, stored: StoredTensor) -> bool:
        # `sharded_like` is the path of a DTensor with the same layout, or empty for a plain tensor.
        return self.resized and bool(stored.sharded_like)

    def _find_shards(self, stored: StoredTensor, wanted: Block) -> list[StoredTensor]:
        """Return the saved shards of a tensor that overlap a block.

        The search starts with the ranks that should hold the block according to the saved mesh. It
        continues with all other ranks, so the result is also correct for unknown placements.
        """
        if not wanted.numel:
            return []
        if not self._needs_resharding(stored):
            return [stored]

        grid = self.description.grids[stored.sharded_like]
        likely_ranks = expected_holders(grid, stored.global_shape, wanted)
        shards: dict[Block, StoredTensor] = {}
        missing = wanted.numel
        for rank in itertools.chain(likely_ranks, range(self.world_size)):
            shard = self._shard_table(rank).get(stored.path)
            if shard is None:
                continue
            block = Block.of(shard)
            if block in shards:
                continue
            if overlap := block.intersect(wanted).numel:
                shards[block] = shard
                missing -= overlap
            if missing <= 0:
                break
        return list(shards.values())

    def _shard_table(self, rank: int) -> dict[str, StoredTensor]:
        if rank not in self._shard_tables:
            self._shard_tables[rank] = read_shard_table(self._source, rank)
        return self._shard_tables[rank]

    def _stream(self, stored: StoredTensor, consume: Callable[[torch.Tensor, Block], None]) -> None:
        """Pass each piece of a tensor to ``consume``.

        The checksum is known only after the last piece. If it is wrong, ``consume`` receives all
        pieces again from the next copy, and must overwrite the earlier ones.
        """
        if (pieces := self._cache.get(stored)) is not None:
            for block, piece in pieces.items():
                consume(piece, block)
            return
        dtype = parse_dtype(stored.dtype)

        def read_copy(copy: int) -> int:
            checksum = RunningChecksum(device_checksum=stored.device_checksum)
            offset = stored.offset
            for block in Block.of(stored).split(_PIECE_BYTES // dtype.itemsize):
                size = block.numel * dtype.itemsize
                data = self._read_segment(stored.segment, offset, size, copy)
                if len(data) != size:
                    raise CheckpointError(f"the saved copy of {stored.path} is truncated")
                checksum.update(data)
                consume(torch.from_numpy(data).view(dtype).view(block.shape), block)
                offset += size
            return checksum.value()

        if stored.size:
            first_intact(
                self._source, stored.path, read_copy, lambda checksum: checksum == stored.checksum
            )

    def _read_segment(self, segment: int, offset: int, size: int, copy: int) -> Buffer:
        """Read a byte range of a segment, which may span the parts of several ranks."""
        slices = self._segments[segment]
        first = bisect.bisect_right(slices, offset, key=lambda entry: entry.slice.start) - 1
        buffers = []
        for rank, stored_slice in slices[first:]:
            start = max(offset, stored_slice.start)
            end = min(offset + size, stored_slice.start + stored_slice.size)
            if start >= end:
                break
            offset_in_part = stored_slice.offset + start - stored_slice.start
            buffers.append(self._source.read(rank, offset_in_part, end - start, copy))
        if len(buffers) == 1:
            return buffers[0]
        return np.concatenate(buffers)


def _select_for_cache(tensors: Sequence[StoredTensor]) -> set[StoredTensor]:
    """Return the smallest tensors that fit into the cache, which saves the most requests."""
    by_size = sorted(tensors, key=lambda stored: stored.size)
    totals = list(itertools.accumulate(stored.size for stored in by_size))
    count = bisect.bisect_right(totals, _CACHE_BYTES)
    return set(by_size[:count])


def _close_if_alive(reference: weakref.ref[SavedState]) -> None:
    saved = reference()
    if saved is not None:
        saved.close()


def matches_checksum(stored: StoredTensor, data: Buffer) -> bool:
    """Return whether the bytes of a saved tensor are intact. This function uses no accelerator."""
    checksum = RunningChecksum(device_checksum=stored.device_checksum)
    checksum.update(data)
    return checksum.value() == stored.checksum


def read_description(source: PartSource, rank: int) -> Description:
    """Read and verify the metadata that a rank has saved.

    Raises ``CheckpointError`` if it is damaged.
    """
    part = source.parts[rank]
    data = _read_metadata(
        source, rank, part.description_offset, part.description_size, part.description_digest
    )
    description: Description = msgpack_codec.decode(data, Description)
    return description


def read_shard_table(source: PartSource, rank: int) -> dict[str, StoredTensor]:
    """Read and verify the shards that a rank has saved, by path.

    Raises ``CheckpointError`` if the table is damaged.
    """
    part = source.parts[rank]
    offset = part.description_offset + part.description_size
    data = _read_metadata(source, rank, offset, part.shard_table_size, part.shard_table_digest)
    return shard_table.decode(data)


def _read_metadata(
    source: PartSource, rank: int, offset: int, size: int, digest: int
) -> memoryview:
    return first_intact(
        source,
        f"the metadata of rank {rank}",
        lambda copy: source.read(rank, offset, size, copy).data,
        lambda data: xxhash.xxh3_64_intdigest(data) == digest,
    )


def first_intact(
    source: PartSource, name: str, read: Callable[[int], T], is_intact: Callable[[T], bool]
) -> T:
    """Return the first intact copy of some data.

    Args:
        source: Determines the number of copies.
        name: Describes the data in an error.
        read: Reads the copy with the given index, or raises ``CheckpointError``.
        is_intact: Checks a result of ``read``.

    Raises:
        CheckpointError: If no copy is intact. It describes the problem of the first copy.
    """
    problems = []
    for copy in range(source.max_copies):
        try:
            data = read(copy)
            if is_intact(data):
                return data
            problems.append(f"the saved copy of {name} is damaged")
        except CheckpointError as error:
            problems.append(str(error))
    raise CheckpointError(problems[0])

"""Reads and verifies the snapshot or checkpoint that a rank resumes from."""

from __future__ import annotations

import bisect
import functools
import itertools
import mmap
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Protocol, TypeVar

import numpy as np
import torch
import xxhash

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import CheckpointError, StateError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.codec import has_plain_data, parse_dtype
from reknit.checkpoint.description import (
    Description,
    StoredTensor,
    aligned,
    piece_within,
    pieces_of,
)
from reknit.config.child_process_env import RunContext
from reknit.worker.device.checksums import RunningChecksum
from reknit.worker.device.copies import raw
from reknit.worker.state.group import report
from reknit.worker.state.tensors.dtensors import (
    Block,
    copy_overlap,
    expected_holders,
    local,
    own_block,
    placeholder,
)

from . import protocol
from .contents import WrittenPart, decode_shard_table, shard_paths_digest
from .memory import MIB
from .parts import Part, PartCopy, is_reshardable, loss_history_of, slices_by_segment
from .protocol import DATA_OFFSET

T = TypeVar("T")
_READ_THREADS = 4
_PIECE_BYTES = 4 * MIB  # Each thread reads this much at a time, which bounds the memory.
_RUN_BYTES = 64 * MIB  # One thread reads about this much in order, so the kernel can read ahead.
_CACHE_BYTES = 128 * MIB
# Seconds before each retry. An agent may have closed an idle connection, or be too busy for more.
_RETRY_PAUSES = (0.0, 0.5, 2.0, 5.0)
_log = log.get("state")


class PartSource(Protocol):
    """The parts of a snapshot or a checkpoint."""

    parts: Sequence[Part]  # In rank order.
    max_copies: int  # The number of copies of each part that are worth trying. At least 1.

    def read_into(self, rank: int, offset: int, target: Buffer, copy: int) -> None:
        """Read unverified bytes of a part on any thread, or raise ``CheckpointError``."""

    def close(self) -> None:
        """Release the connections and files."""


class SavedState:
    """Reads one rank's state from a snapshot or checkpoint of any world size.

    :meth:`verify` finds damage before any object is changed, but keeps only a bounded amount of
    data. The remaining tensors are read and verified again whenever they are loaded. The
    constructor and each read raise ``CheckpointError`` if no copy of their data is intact.

    :meth:`close` also closes ``source``. If the constructor raises, the caller must do that.

    Attributes:
        header: The header of rank 0's part, which also describes the state as a whole.
        world_size: The number of ranks that saved the state.
        description: What this rank loads. A new rank loads the values of ``rank % world_size``.
        damage: The error of each tensor of the frozen base for which the script's own stands in.
    """

    def __init__(self, source: PartSource, rank: int, current_world_size: int) -> None:
        self._source = source
        self._rank = rank
        self._new_world_size = current_world_size
        self._segments = slices_by_segment(source.parts)
        self._cache: dict[StoredTensor, torch.Tensor] = {}
        self._stand_ins: dict[StoredTensor, list[torch.Tensor]] = {}
        self.damage: dict[StoredTensor, str] = {}
        self._shard_tables: dict[int, dict[str, StoredTensor]] = {}
        self.header = source.parts[0]
        self.step = self.header.step
        self.losses = loss_history_of(source.parts)
        self.world_size = len(source.parts)
        self.resized = current_world_size != self.world_size
        self.rank_is_new = rank >= self.world_size
        self.is_reshardable = is_reshardable(source.parts)
        self.description = _read_description(source, rank % self.world_size)
        # A loader's workers would otherwise keep the memory allocated after this rank has freed it.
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

    def verify(
        self,
        templates: Callable[[], Mapping[str, Any]],
        weights: Callable[[], Iterable[torch.Tensor]] = tuple,
    ) -> None:
        """Verify the tensors that this rank needs.

        ``templates`` returns the live DTensors by path, which determine the shards after a resize.
        ``weights`` returns the live tensors that can replace damaged ones of the frozen base.
        """
        templates = functools.cache(templates)

        def new_block(stored: StoredTensor) -> Block | None:
            template = templates().get(stored.sharded_like)
            return None if template is None else own_block(placeholder(stored, template))

        needed = self.needed_tensors(new_block)
        if self.resized and self.is_reshardable:
            self._reject_partly_saved_tensors()

        kept = _allocate_cache(needed)

        def check(stored: StoredTensor, target: torch.Tensor | None) -> None:
            try:
                self._load(stored, target, Block.of(stored))
                if target is not None:
                    self._cache[stored] = target
            except CheckpointError as error:
                if not stored.in_base:
                    raise
                self.damage[stored] = str(error)

        _read_concurrently(check, [(stored, kept.get(stored)) for stored in needed])
        if self.damage:
            self._find_stand_ins([live for live in weights() if has_plain_data(local(live))])
            reader = "the run" if self.header.ring else f"rank {self._rank}"
            report(
                f"warning: {min(self.damage.values())}; {reader} uses the script's frozen weights, "
                "whose checksums match"
            )
        size = sum(stored.size for stored in needed)
        _log.debug("state verified", step=self.step, rank=self._rank, bytes=size)

    def needed_tensors(
        self, new_block: Callable[[StoredTensor], Block | None]
    ) -> list[StoredTensor]:
        """Return the nonempty tensors and shards that this rank loads.

        ``new_block`` returns this rank's shard of a saved DTensor, or None if it is not known yet.
        """
        needed = []
        blocks = {}  # Tensors with one layout, such as a parameter and its momentum, share a block.
        for stored in self.description.tensors:
            if not (self.resized and stored.sharded_like):
                needed.append(stored)
                continue
            layout = stored.sharded_like, stored.global_shape
            if layout not in blocks:
                blocks[layout] = new_block(stored)
            if self.is_reshardable and (block := blocks[layout]):
                needed += self._find_shards(stored, block)
        return [stored for stored in needed if stored.size]

    def read(self, stored: StoredTensor) -> torch.Tensor:
        """Return a stored tensor or shard as a new CPU tensor."""
        tensor = torch.empty(stored.shape, dtype=parse_dtype(stored.dtype), device="cpu")
        if stored.size:
            self._load(stored, tensor, Block.of(stored))
        return tensor

    def read_into(self, stored: StoredTensor, target: torch.Tensor) -> None:
        """Copy a saved tensor into one of the same global shape. Either of them may be sharded."""
        wanted = own_block(target)
        shards = self._find_shards(stored, wanted)
        if sum(Block.of(shard).intersect(wanted).numel for shard in shards) != wanted.numel:
            raise StateError(f"the saved shards of {stored.path} do not cover this rank's shard")
        for shard in shards:
            self._load(shard, local(target).detach(), wanted)

    def read_all(self, targets: Iterable[tuple[StoredTensor, torch.Tensor]]) -> None:
        """Like :meth:`read_into`, but concurrently. The targets must not share memory."""
        direct = []
        for stored, target in targets:
            # A copy by torch depends on the state of this thread, such as its stream and its modes.
            is_copied = stored.sharded_like or stored in self.damage
            if is_copied or _memory_of(target.detach(), parse_dtype(stored.dtype)) is None:
                self.read_into(stored, target)
            else:
                direct.append((stored, target))
        _read_concurrently(self.read_into, direct)

    def close(self) -> None:
        """Close the source, and free the tensors."""
        self._cache.clear()
        self._stand_ins.clear()
        self._shard_tables.clear()
        self._source.close()

    def _reject_partly_saved_tensors(self) -> None:
        """Raise ``StateError`` if another rank has saved a DTensor that the description lacks.

        If an item contains a module, a rank omits that module's shards unless any has changed on
        that rank. Resharding would then lose the changes of the other ranks.
        """
        paths = {stored.path for stored in self.description.tensors}.union(self.description.aliases)
        # One table for each set of paths suffices, so the cost does not grow with the world size.
        ranks = {part.shard_paths_digest: part.rank for part in self._source.parts}
        for digest in ranks.keys() - {None, shard_paths_digest(self.description)}:
            if missing := self._shard_table(ranks[digest]).keys() - paths:
                raise StateError(
                    f"{min(missing)} cannot be resharded, because only some ranks have saved it",
                    hint=f"run with {self.world_size} ranks",
                )

    def _find_shards(self, stored: StoredTensor, wanted: Block) -> list[StoredTensor]:
        """Return the saved shards of a tensor that overlap a block."""
        missing = wanted.numel
        if not missing:
            return []
        if not (self.resized and stored.sharded_like):
            return [stored]

        grid = self.description.grids[stored.sharded_like]
        likely_ranks = expected_holders(grid, stored.global_shape, wanted)
        shards: dict[Block, StoredTensor] = {}
        # All other ranks follow, so the result is also correct for unknown placements.
        for rank in itertools.chain(likely_ranks, range(self.world_size)):
            if shard := self._shard_table(rank).get(stored.path):
                block = Block.of(shard)
                if block not in shards and (overlap := block.intersect(wanted).numel):
                    shards[block] = shard
                    missing -= overlap
            if missing <= 0:
                break
        return list(shards.values())

    def _shard_table(self, rank: int) -> dict[str, StoredTensor]:
        if rank not in self._shard_tables:
            part = self._source.parts[rank]
            offset = part.description_offset + part.description_size
            data = _read_metadata(
                self._source, rank, offset, part.shard_table_size, part.shard_table_digest
            )
            self._shard_tables[rank] = decode_shard_table(data)
        return self._shard_tables[rank]

    def _load(self, stored: StoredTensor, target: torch.Tensor | None, wanted: Block) -> None:
        """Verify a tensor, and copy its overlap with ``wanted`` into a target for that block.

        The checksum is known only at the end. If it is wrong, the next copy overwrites the target.
        """
        whole = Block.of(stored)
        if target is not None and stored in self.damage:
            copy_overlap(target, wanted, self._read_stand_in(stored), whole)
            return
        dtype = parse_dtype(stored.dtype)
        memory = _memory_of(target, dtype) if whole == wanted else None
        if target is not None and stored in self._cache:
            if memory is None:
                copy_overlap(target, wanted, self._cache[stored], whole)
            else:
                memory[:] = raw(self._cache[stored])
            return

        def read_copy(copy: int) -> bool:
            checksum = RunningChecksum(device_checksum=stored.device_checksum)
            start = 0
            for block in whole.split(_PIECE_BYTES // dtype.itemsize):
                size = block.numel * dtype.itemsize
                data = np.empty(size, np.uint8) if memory is None else memory[start : start + size]
                self._read_segment(stored.segment, stored.offset + start, data, copy)
                checksum.update(data)
                if target is not None and memory is None:
                    values = torch.from_numpy(data).view(dtype).view(block.shape)
                    copy_overlap(target, wanted, values, block)
                start += size
            return checksum.value() == stored.checksum

        _try_copies(self._source, stored.path, read_copy)

    def _find_stand_ins(self, weights: Sequence[torch.Tensor]) -> None:
        """Match each damaged tensor with the script's tensors of the same shape and checksum."""
        by_layout = {}  # Many layers have one shape, so their checksums are computed only once.
        for stored in self.damage:
            shape = stored.global_shape or stored.shape
            layout = shape, Block.of(stored), stored.dtype, stored.device_checksum
            if layout not in by_layout:
                by_layout[layout] = [
                    (live, _copy_as(stored, live)[1]) for live in weights if live.shape == shape
                ]
            self._stand_ins[stored] = [
                live for live, checksum in by_layout[layout] if checksum == stored.checksum
            ]
            self._read_stand_in(stored)

    def _read_stand_in(self, stored: StoredTensor) -> torch.Tensor:
        """Return a copy of a stand-in that the restore has not overwritten with other values."""
        for live in self._stand_ins.get(stored, ()):
            copy, checksum = _copy_as(stored, live)
            if checksum == stored.checksum:
                return copy
        advice = "load the original frozen weights before the loop"
        if self.resized and stored.sharded_like:
            advice += f", and run with {self.world_size} ranks"
        raise CheckpointError(
            f"{self.damage[stored]}, and the script's {stored.path} cannot replace it ({advice})"
        )

    def _read_segment(self, segment: int, offset: int, target: Buffer, copy: int) -> None:
        """Read a byte range of a segment, which may span the parts of several ranks."""
        slices = self._segments[segment]
        first = bisect.bisect_right(slices, offset, key=lambda entry: entry[1].start) - 1
        for rank, stored in slices[first:]:
            piece = piece_within(stored, offset, len(target))
            if not piece:
                break
            self._source.read_into(rank, piece.offset, target[piece.start :][: piece.size], copy)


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
        description = _read_description(self, part.rank)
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


def _read_concurrently(
    read: Callable[[StoredTensor, T], None], targets: Sequence[tuple[StoredTensor, T]]
) -> None:
    """Divide the tensors among threads in consecutive runs. An error cancels the remaining runs."""
    run_bytes = min(_RUN_BYTES, sum(stored.size for stored, _ in targets) // _READ_THREADS + 1)
    runs: dict[int, list[tuple[StoredTensor, T]]] = {}
    position = 0
    for stored, target in sorted(targets, key=lambda pair: (pair[0].segment, pair[0].offset)):
        runs.setdefault(position // run_bytes, []).append((stored, target))
        position += stored.size
    with ThreadPoolExecutor(_READ_THREADS, "reknit-read") as pool:
        list(pool.map(lambda run: list(itertools.starmap(read, run)), runs.values()))


def _copy_as(stored: StoredTensor, live: torch.Tensor) -> tuple[torch.Tensor, int]:
    """Copy a live tensor with the block and dtype of a saved one, and return its checksum too."""
    copy = torch.zeros(stored.shape, dtype=parse_dtype(stored.dtype), device="cpu")
    copy_overlap(copy, Block.of(stored), local(live).detach(), own_block(live))
    checksum = RunningChecksum(device_checksum=stored.device_checksum)
    checksum.update(raw(copy))
    return copy, checksum.value()


def _read_description(source: PartSource, rank: int) -> Description:
    """Return the metadata that a rank has saved, or raise ``CheckpointError`` if it is damaged."""
    part = source.parts[rank]
    data = _read_metadata(
        source, rank, part.description_offset, part.description_size, part.description_digest
    )
    return msgpack_codec.decode(data, Description)


def _read_metadata(
    source: PartSource, rank: int, offset: int, size: int, digest: int
) -> memoryview:
    data = np.empty(size, np.uint8)

    def read_copy(copy: int) -> bool:
        source.read_into(rank, offset, data, copy)
        return xxhash.xxh3_64_intdigest(data.data) == digest

    _try_copies(source, f"the metadata of rank {rank}", read_copy)
    return data.data


def _try_copies(source: PartSource, name: str, read_copy: Callable[[int], bool]) -> None:
    """Read copies until one is intact, or raise ``CheckpointError`` with the first problem."""
    problems = []
    for copy in range(source.max_copies):
        try:
            if read_copy(copy):
                return
            problems.append(f"the saved copy of {name} is damaged")
        except CheckpointError as error:
            problems.append(str(error))
    raise CheckpointError(problems[0])


def _allocate_cache(needed: Sequence[StoredTensor]) -> dict[StoredTensor, torch.Tensor]:
    """Return memory for the smallest tensors, because keeping those saves the most requests."""
    # NumPy requests huge pages for a large array, whereas each page of a new tensor would fault.
    size = min(_CACHE_BYTES, sum(aligned(stored.size) for stored in needed))
    free = torch.from_numpy(np.empty(size, np.uint8))
    cache = {}
    for stored in sorted(needed, key=lambda stored: stored.size):
        if stored.size <= len(free):
            cache[stored] = free[: stored.size].view(parse_dtype(stored.dtype)).view(stored.shape)
            free = free[aligned(stored.size) :]
    return cache


def _memory_of(tensor: torch.Tensor | None, dtype: torch.dtype) -> Buffer | None:
    """Return a tensor's memory for writing, if saved bytes can go there without a conversion."""
    if type(tensor) is not torch.Tensor or not tensor.is_cpu or tensor.dtype != dtype:
        return None
    if not tensor.is_contiguous() or tensor.is_conj() or tensor.is_neg():
        return None
    torch.autograd.graph.increment_version(tensor)  # As `copy_()` would.
    return raw(tensor)


def _close_if_alive(reference: weakref.ref[SavedState]) -> None:
    if saved := reference():
        saved.close()

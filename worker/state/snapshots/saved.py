"""Reads and verifies the snapshot or checkpoint that a rank resumes from."""

from __future__ import annotations

import functools
import itertools
import os
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from reknit._utils import log
from reknit._utils.errors import CheckpointError, StateError
from reknit.checkpoint.codec import has_plain_data, parse_dtype
from reknit.checkpoint.description import StoredTensor, aligned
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

from .contents import decode_shard_table, shard_paths_digest
from .parts import is_reshardable, loss_history_of
from .sources import PartSource, read_description, read_metadata
from .tensor_reads import Read, TensorReader

CACHE_BYTES = 128 * 2**20
# Of a larger state, the cache keeps tensors up to this size, whose requests cost more than a copy.
_SMALL_TENSOR_BYTES = 64 * 2**10
_log = log.get("state")


class SavedState:
    """Reads one rank's state from a snapshot or checkpoint of any world size.

    :meth:`verify` checks some or all tensors before any object is changed, and keeps a bounded
    amount of them in a cache. The others are read and verified whenever they are loaded. The
    constructor and each read raise ``CheckpointError`` if no copy of their data is intact.

    :meth:`close` also closes ``source``. If the constructor raises, the caller must do that.

    Attributes:
        header: The header of rank 0's part, which also describes the state as a whole.
        world_size: The number of ranks that saved the state.
        description: What this rank loads. A new rank loads the values of ``rank % world_size``.
        damage: The error of each tensor of the frozen base for which the script's own stands in.
        on_failed_load: Receives the error of a read before it is raised. The script's tensors may
            then be partly overwritten, so this function should end the process.
    """

    def __init__(self, source: PartSource, rank: int, current_world_size: int) -> None:
        self._source = source
        self._rank = rank
        self._new_world_size = current_world_size
        self._reader = TensorReader(source)
        self._cache: dict[StoredTensor, torch.Tensor] = {}
        self._stand_ins: dict[StoredTensor, list[torch.Tensor]] = {}
        self.damage: dict[StoredTensor, str] = {}
        self.on_failed_load: Callable[[CheckpointError], object] = lambda _: None
        self._shard_tables: dict[int, dict[str, StoredTensor]] = {}
        self.header = source.parts[0]
        self.step = self.header.step
        self.losses = loss_history_of(source.parts)
        self.world_size = len(source.parts)
        self.resized = current_world_size != self.world_size
        self.rank_is_new = rank >= self.world_size
        self.is_reshardable = is_reshardable(source.parts)
        self.description = read_description(source, rank % self.world_size)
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
        *,
        only_cached: bool = False,
    ) -> None:
        """Verify the tensors that this rank needs, or only those that need no second read.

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
        verified = list(kept) if only_cached else needed
        reads = [Read(stored, kept.get(stored), Block.of(stored)) for stored in verified]
        self.damage = self._reader.read(reads)
        self._cache = {stored: kept[stored] for stored in kept.keys() - self.damage.keys()}
        if self.damage:
            self._find_stand_ins([live for live in weights() if has_plain_data(local(live))])
            reader = "the run" if self.header.ring else f"rank {self._rank}"
            report(
                f"warning: {min(self.damage.values())}; {reader} uses the script's frozen weights, "
                "whose checksums match"
            )
        size = sum(stored.size for stored in verified)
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
        with self._loading():
            self._load([Read(stored, tensor, Block.of(stored))] if stored.size else [])
        return tensor

    def read_all(self, targets: Iterable[tuple[StoredTensor, torch.Tensor]]) -> None:
        """Copy saved tensors into tensors of the same global shapes, which share no memory.

        Either of each pair may be sharded.
        """
        with self._loading():
            reads = []
            for stored, target in targets:
                wanted = own_block(target)
                shards = self._find_shards(stored, wanted)
                if sum(Block.of(shard).intersect(wanted).numel for shard in shards) != wanted.numel:
                    raise StateError(
                        f"the saved shards of {stored.path} do not cover this rank's shard"
                    )
                reads += [Read(shard, local(target).detach(), wanted) for shard in shards]
            self._load(reads)

    def close(self) -> None:
        """Close the source, and free the tensors."""
        self._cache.clear()
        self._stand_ins.clear()
        self._shard_tables.clear()
        self._reader.close()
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
            data = read_metadata(
                self._source, rank, offset, part.shard_table_size, part.shard_table_digest
            )
            self._shard_tables[rank] = decode_shard_table(data)
        return self._shard_tables[rank]

    @contextmanager
    def _loading(self) -> Iterator[None]:
        try:
            yield
        except CheckpointError as error:
            self.on_failed_load(error)
            raise

    def _load(self, reads: Sequence[Read]) -> None:
        """Fill the targets from the stand-ins, the cache or the source."""
        unread = []
        for read in reads:
            stored, target, wanted = read
            assert target is not None
            if stored in self.damage:  # This precedes the reads, which may overwrite a stand-in.
                copy_overlap(target, wanted, self._read_stand_in(stored), Block.of(stored))
            elif stored not in self._cache:
                unread.append(read)
        if problems := self._reader.read(unread):
            raise CheckpointError(min(problems.values()))
        for stored, target, wanted in reads:
            if target is not None and stored in self._cache:
                copy_overlap(target, wanted, self._cache[stored], Block.of(stored))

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


def _copy_as(stored: StoredTensor, live: torch.Tensor) -> tuple[torch.Tensor, int]:
    """Copy a live tensor with the block and dtype of a saved one, and return its checksum too."""
    copy = torch.zeros(stored.shape, dtype=parse_dtype(stored.dtype), device="cpu")
    copy_overlap(copy, Block.of(stored), local(live).detach(), own_block(live))
    checksum = RunningChecksum(device_checksum=stored.device_checksum)
    checksum.update(raw(copy))
    return copy, checksum.value()


def _allocate_cache(needed: Sequence[StoredTensor]) -> dict[StoredTensor, torch.Tensor]:
    """Return memory for the smallest tensors, because keeping those saves the most requests."""
    if sum(aligned(stored.size) for stored in needed) > CACHE_BYTES:
        needed = [stored for stored in needed if stored.size <= _SMALL_TENSOR_BYTES]
    # NumPy requests huge pages for a large array, whereas each page of a new tensor would fault.
    size = min(CACHE_BYTES, sum(aligned(stored.size) for stored in needed))
    free = torch.from_numpy(np.empty(size, np.uint8))
    cache = {}
    for stored in sorted(needed, key=lambda stored: stored.size):
        if stored.size <= len(free):
            cache[stored] = free[: stored.size].view(parse_dtype(stored.dtype)).view(stored.shape)
            free = free[aligned(stored.size) :]
    return cache


def _close_if_alive(reference: weakref.ref[SavedState]) -> None:
    if saved := reference():
        saved.close()

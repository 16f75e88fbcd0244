"""Reads the snapshot or checkpoint that a rank resumes from."""

from __future__ import annotations

import collections
from collections.abc import Sequence
from typing import Protocol

import numpy as np
import numpy.typing as npt
import torch
import xxhash

from reknit.checkpoint.formats.non_tensor_codec import parse_dtype
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import CheckpointError, StateError

from .snapshot_format import Description, Part, StoredTensor


class Source(Protocol):
    """The interface for reading each rank's saved data from an in-memory snapshot or a checkpoint."""

    parts: Sequence[Part]  # In rank order.

    def read(self, rank: int, offset: int, size: int) -> npt.NDArray[np.uint8]:
        """Return ``size`` bytes of the data that ``rank`` saved, starting at ``offset``."""

    def close(self) -> None:
        """Release the connections and memory that were used to read the snapshot."""


class SavedState:
    """Reads one rank's state from a snapshot or checkpoint, which may have been saved at a different world size.

    If the world size has increased, each additional rank loads the values of rank ``rank % saved_world_size``.

    Raises:
        StateError: If the world size differs and the state cannot be redistributed.
    """

    def __init__(self, source: Source, rank: int, world_size: int) -> None:
        self._source = source
        self.step = source.parts[0].step
        self.world_size = len(source.parts)
        self.resized = world_size != self.world_size
        self.rank_is_new = rank >= self.world_size
        self.description = self._description(rank % self.world_size)
        descriptions = [self._description(old) for old in range(self.world_size)] if self.resized else []
        if len({description.replicated_digest for description in descriptions}) > 1:
            raise StateError(
                f"a state saved with {self.world_size} ranks cannot be loaded with world size {world_size}, "
                "because parameters or optimizer states differ between ranks and are not DTensors",
                hint=f"run with {self.world_size} ranks, or shard with DTensor (for example, fully_shard)",
            )
        self._shards: dict[str, dict[object, StoredTensor]] = collections.defaultdict(dict)
        for description in descriptions:
            for stored in description.tensors:
                self._shards[stored.path][stored.global_offset, stored.shape] = stored

    def read(self, stored: StoredTensor) -> torch.Tensor:
        """Read a tensor from the snapshot or checkpoint into a new CPU tensor.

        Raises:
            CheckpointError: If the bytes do not have the recorded digest.
        """
        dtype = parse_dtype(stored.dtype)
        if not stored.size:
            return torch.empty(stored.shape, dtype=dtype, device="cpu")
        data = self._source.read(stored.owner, stored.offset, stored.size)
        if xxhash.xxh3_64_intdigest(data.data) != stored.digest:
            raise CheckpointError(f"the saved copy of {stored.path} is damaged")
        # Kernels may round differently at another alignment, so the tensor gets memory from torch's allocator.
        return torch.from_numpy(data).view(dtype).view(stored.shape).clone()

    def shards(self, stored: StoredTensor) -> list[StoredTensor]:
        """Return the stored shards of a DTensor that this rank may need."""
        return list(self._shards[stored.path].values()) if self.resized else [stored]

    def close(self) -> None:
        """Close the snapshot or checkpoint that was being read."""
        self._source.close()

    def _description(self, rank: int) -> Description:
        part = self._source.parts[rank]
        data = self._source.read(rank, part.description_offset, part.size - part.description_offset)
        description: Description = msgpack_codec.decode(data.data, Description)
        return description

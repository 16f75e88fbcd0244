"""The metadata of a serialized state: where its tensors are stored, and all of its other values."""

from __future__ import annotations

from typing import Any

import msgspec

from .skeleton import SavedOptimizer

LOOPS = "state.loop"
"""The reserved name under which the values that belong to the loop position are saved in a
snapshot.
"""


class StoredTensor(msgspec.Struct, frozen=True, array_like=True):
    """The metadata of a tensor, or of one rank's DTensor shard.

    The order of the fields is stored in checkpoints.
    """

    # For example, `optimizer.state.0.exp_avg`.
    path: str
    dtype: str
    shape: tuple[int, ...]
    # The device type.
    device: str
    # Bytes.
    size: int
    # Covers the bytes only.
    checksum: int = 0
    # The segment that holds the bytes; see `worker/state/snapshots/parts.py`.
    segment: int = 0
    # Within that segment.
    offset: int = 0
    global_shape: tuple[int, ...] = ()
    global_offset: tuple[int, ...] = ()
    # The index among the tensors that were in a declared container from the start, or -1.
    declared_index: int = -1
    # For a DTensor: a module tensor with the same mesh and placements.
    sharded_like: str = ""
    # Whether the checksum has the algorithm for accelerators; see `checksums.py`.
    device_checksum: bool = False
    # The index of the device, relative to that of `Items.device()`.
    device_offset: int = 0


class ShardGrid(msgspec.Struct, frozen=True, array_like=True):
    """The ranks that together hold one replica of DTensors with the same mesh and placements."""

    # The tensor dimension and the number of chunks, with the coarsest split first.
    splits: tuple[tuple[int, int], ...]
    # In the row-major order of the splits.
    ranks: tuple[int, ...]


class Description(msgspec.Struct, frozen=True, kw_only=True):
    """The tensor metadata, non-tensor state and loop position of one rank."""

    tensors: tuple[StoredTensor, ...]
    # In the form of `checkpoint/formats/non_tensor_codec.py`, with indices into `tensors`.
    items: dict[str, Any]
    # An encoded `frames.Position`.
    position: bytes = b""
    # The indices of the tensors that are parameters.
    parameters: tuple[int, ...] = ()
    # By `StoredTensor.sharded_like`.
    grids: dict[str, ShardGrid] = {}
    # The further paths of tied DTensors. A rank with an empty shard stores each path.
    aliases: dict[str, int] = {}
    # The modules that are wrapped in DDP.
    parallel: tuple[str, ...] = ()
    # The Hugging Face configuration files of each module.
    configurations: dict[str, dict[str, str]] = {}
    optimizers: dict[str, SavedOptimizer] = {}
    # See `verification/conditions.py`.
    conditions: dict[str, str] = {}
    # The tensors that are intentionally not finite; see `numerics/finite_check.py`.
    tolerated: dict[str, int] = {}
    # Whether all other tensors of modules and optimizers are finite, on all ranks.
    is_finite: bool = True

    @property
    def has_shards(self) -> bool:
        """Whether the state contains a DTensor."""
        return any(stored.sharded_like for stored in self.tensors)

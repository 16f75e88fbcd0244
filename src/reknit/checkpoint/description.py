"""The metadata of a serialized state: where its tensors are stored, and all of its other values."""

from __future__ import annotations

from typing import Any

import msgspec

from .skeleton import SavedOptimizer

LOOP_STATE_KEY = "state.loop"
"""The reserved name under which the values that belong to the loop position are saved in a
snapshot.
"""
NOT_DECLARED = -1
"""The `StoredTensor.declared_index` of a tensor that was not in a declared container."""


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
    # The size of the data in bytes.
    size: int
    # The checksum of the data. It does not cover this metadata.
    checksum: int = 0
    # The number of the segment (a sequence of tensors) that holds the data. See `part_layout`.
    segment: int = 0
    # The position of the data within its segment, in bytes.
    offset: int = 0
    # For a DTensor: the shape of the whole tensor, and the position of this shard in it.
    global_shape: tuple[int, ...] = ()
    global_offset: tuple[int, ...] = ()
    # If the tensor was already in a container when the script declared that as state, this is its
    # index among such tensors. A restore uses it to find the script's tensor.
    declared_index: int = NOT_DECLARED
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
    # The ranks that hold the shards of each DTensor, keyed by `StoredTensor.sharded_like`.
    grids: dict[str, ShardGrid] = {}
    # Maps each further path of a tied DTensor to its index in `tensors`, as in
    # `{"model.head.weight": 0}`. A rank with an empty shard stores each path.
    aliases: dict[str, int] = {}
    # The names of the modules that are wrapped in DDP.
    ddp_modules: tuple[str, ...] = msgspec.field(default=(), name="parallel")
    # The Hugging Face configuration files of each module.
    configurations: dict[str, dict[str, str]] = {}
    optimizers: dict[str, SavedOptimizer] = {}
    # Maps each factor outside the state that affects results to its value or digest, as in
    # `{"command line": "<digest>"}`. The keys are values of `verification.verdict.Condition`.
    conditions: dict[str, str] = {}
    # Maps the name of each intentionally non-finite tensor to the worst value that it may contain:
    # 1 for Inf, as in an attention mask, or 2 for NaN. See `numerics.rules.Level`.
    tolerated: dict[str, int] = {}
    # Whether all other tensors of modules and optimizers are finite, on all ranks.
    is_finite: bool = True

    @property
    def has_shards(self) -> bool:
        """Whether the state contains a DTensor."""
        return any(stored.sharded_like for stored in self.tensors)

"""Selects the *frozen base*: the weights that all checkpoints of a training share.

The selection affects only the cost of a checkpoint. A file is reused if it has the hash of the
bytes to save, so a wrong selection, or one that differs between ranks, cannot save a stale value.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator

import torch
from msgspec.structs import replace

from reknit.checkpoint.codec import tensor_indices
from reknit.checkpoint.description import ITEM_BYTES, StoredTensor
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items, nested_tensors
from reknit.worker.state.items.optimizers import parameters_of
from reknit.worker.state.snapshots.contents import CapturedState
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors.dtensors import shard_identity

from .rank_checkpoints import Checkpoints

# A smaller base saves too little to justify checkpoints that depend on shared files.
_MIN_BYTES = 16 * 1024 * 1024
_MIN_SHARE = 1 / 3
# Counters and statistics may first change late, which would cause the base to be written again.
_MIN_TENSOR_BYTES = 16 * 1024


class FrozenBase:
    """The large weights of a training that no optimizer updates, and that have never changed.

    The set only shrinks, so a tensor that changes now and then causes at most one further write.
    """

    def __init__(self, group: Group, saved: SavedState | None = None) -> None:
        self._group = group
        self._checksums: dict[str, int] | None = None  # By path. None before the first selection.
        self._first_parameters: list[int] | None = None  # Their checksums in the first snapshot.
        self._has_seen_update = False
        self._has_decided = False  # Whether the early checkpoint is settled. Equal on all ranks.
        self._is_damaged = bool(saved and saved.damage)
        if saved and not saved.resized:
            tensors = saved.description.tensors
            self._checksums = {one.path: one.checksum for one in tensors if one.in_base} or None

    def update(self, captured: CapturedState, checksums: list[int], items: Items) -> None:
        """Remove the tensors that have changed, or all if the rest is not worth sharing."""
        parameters = [checksums[index] for index in captured.description.parameters]
        self._first_parameters = self._first_parameters or parameters
        self._has_seen_update = parameters != self._first_parameters

        tensors = captured.description.tensors
        if self._checksums is None:
            candidates = _untrained_weights(captured, items)
            self._checksums = {tensors[index].path: checksums[index] for index in candidates}
        unchanged = [
            stored
            for stored, checksum in zip(tensors, checksums, strict=True)
            if self._checksums.get(stored.path) == checksum
        ]
        if not is_worth_sharing(sum(map(_whole_size, unchanged)), sum(map(_whole_size, tensors))):
            unchanged = []
        self._checksums = {stored.path: self._checksums[stored.path] for stored in unchanged}

    def mark(self, captured: CapturedState) -> CapturedState:
        """Return a state whose description shows the tensors of the base."""
        if not self._checksums:
            return captured
        description = captured.description
        tensors = [replace(one, in_base=one.path in self._checksums) for one in description.tensors]
        description = replace(description, tensors=tuple(tensors))
        return dataclasses.replace(captured, description=description)

    def is_due(self, checkpoints: Checkpoints, *, can_wait: bool) -> bool:
        """Return True once if the base should be stored now, ahead of a preemption. Collective.

        If it ``can_wait`` for a later snapshot, the first update has to show what else changes.
        """
        if self._has_decided or checkpoints.has_pending:
            return False
        is_missing = self._is_damaged or (self._group.rank == 0 and checkpoints.lacks_base)
        exists, is_needed, is_ready = self._group.maximum(
            [bool(self._checksums), is_missing, self._has_seen_update or not can_wait]
        )
        is_due = bool(exists and is_needed and is_ready)
        self._has_decided = is_due or not (exists and is_needed)
        return is_due


def is_worth_sharing(base_bytes: int, total_bytes: int) -> bool:
    """Return whether frozen weights of this size form a base."""
    return base_bytes >= _MIN_BYTES and base_bytes > _MIN_SHARE * total_bytes


def live_weights(items: Items) -> Iterator[torch.Tensor]:
    """Yield the script's tensors that can stand in for a damaged base."""
    engines = items.engines()
    for item in items:
        if isinstance(item, torch.nn.Module) or any(item is engine for engine in engines):
            yield from (tensor for _, tensor in nested_tensors(item.state_dict(), ""))


def _untrained_weights(captured: CapturedState, items: Items) -> list[int]:
    """Return the indices of the large parameters and buffers that no optimizer updates."""
    description = captured.description
    indices = set(description.parameters)
    for kind, state, *_ in description.items.values():
        if kind == "module":
            indices.update(tensor_indices([state]))
    # A trained parameter can be constant at first, as during a warmup or in an unused expert.
    optimizers = [item for item in items if isinstance(item, torch.optim.Optimizer)]
    optimized = [parameter for optimizer in optimizers for parameter in parameters_of(optimizer)]
    trained = [one for one in optimized or items.parameters() if one.requires_grad]
    indices -= {captured.indices.get(shard_identity(parameter)) for parameter in trained}
    return [i for i in indices if _whole_size(description.tensors[i]) >= _MIN_TENSOR_BYTES]


def _whole_size(stored: StoredTensor) -> int:
    """Return the bytes of all shards together, which do not depend on the rank."""
    return math.prod(stored.global_shape or stored.shape) * ITEM_BYTES[stored.dtype]

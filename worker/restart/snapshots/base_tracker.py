"""Follows a rank's frozen base from one snapshot to the next, and has it stored early.

The selection affects only the cost of a checkpoint, so it may differ between the ranks.
"""

from __future__ import annotations

import math

import torch
from msgspec.structs import replace

from reknit.checkpoint.codec import tensor_indices
from reknit.checkpoint.description import ITEM_BYTES, Description, StoredTensor
from reknit.worker.state.checkpoints.frozen_base import FrozenBase, remove_changed, select_base
from reknit.worker.state.checkpoints.rank_checkpoints import Checkpoints
from reknit.worker.state.group import Group
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.optimizers import parameters_of
from reknit.worker.state.snapshots.contents import CapturedState
from reknit.worker.state.snapshots.saved import SavedState
from reknit.worker.state.tensors.dtensors import shard_identity

# Counters and statistics may first change late, which would cause the base to be written again.
_MIN_TENSOR_BYTES = 16 * 1024


class BaseTracker:
    """The large weights of a training that no optimizer updates, and that have never changed.

    The set only shrinks, so a tensor that changes now and then causes at most one further write.
    """

    def __init__(self, group: Group, saved: SavedState | None = None) -> None:
        self._group = group
        self._checksums: FrozenBase | None = None  # By path. None before the first selection.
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

        if self._checksums is None:
            self._checksums = dict.fromkeys(_untrained_weights(captured, items))
        if base := self._checksums:
            tensors = captured.description.tensors
            remove_changed(base, zip((one.path for one in tensors), checksums, strict=True))
            sizes = {one.path: _whole_size(one) for one in tensors}
            self._checksums = {path: base[path] for path in select_base(sizes, base)}

    def mark(self, description: Description) -> Description:
        """Return a description that shows the tensors of the base."""
        if not self._checksums:
            return description
        tensors = [replace(one, in_base=one.path in self._checksums) for one in description.tensors]
        return replace(description, tensors=tuple(tensors))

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


def _untrained_weights(captured: CapturedState, items: Items) -> list[str]:
    """Return the paths of the large parameters and buffers that no optimizer updates."""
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
    untrained = (description.tensors[index] for index in indices)
    return [stored.path for stored in untrained if _whole_size(stored) >= _MIN_TENSOR_BYTES]


def _whole_size(stored: StoredTensor) -> int:
    """Return the bytes of all shards together, which do not depend on the rank."""
    return math.prod(stored.global_shape or stored.shape) * ITEM_BYTES[stored.dtype]

"""Recognizes tensors that still have their saved values, so that a resume reads them only once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch

from reknit.checkpoint.description import StoredTensor

from . import dtensors
from .blocks import Block
from .checksums import checksums, device_checksums

# A saved tensor, and the block of it that this rank holds. After a change of the world size, that
# block can differ from the saved shard.
_BlockKey = tuple[StoredTensor, Block]


class LoadHistory:
    """The checksums of the tensors that a rank has loaded from one saved state.

    A resume can restore an item, such as a model, more than once, because the script's setup code
    may modify it after the first restore. The caller passes each loaded tensor to :meth:`record`.
    A later restore then reads only those tensors again that are not :meth:`intact`.

    Both methods take a mapping from the saved metadata to the live tensor or DTensor. This class
    keeps no reference to the tensors.

    Attributes:
        names: The items that an earlier restore has tried to load, even if it failed. Only their
            current tensors are candidates for :meth:`intact`.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._checksums: dict[_BlockKey, int] = {}

    def record_names(self, names: Iterable[str]) -> None:
        """Record that a restore has tried to load these items."""
        self.names.update(names)

    def record(self, tensors: Mapping[StoredTensor, torch.Tensor]) -> None:
        """Record the checksums of tensors, which must currently have their saved values.

        The saved values never change, so each block is hashed at most once, and not at all if its
        saved checksum applies.
        """
        unknown = {}
        for stored, tensor in tensors.items():
            block = dtensors.own_block(tensor)
            if _saved_checksum_applies(stored, tensor, block):
                self._checksums[stored, block] = stored.checksum
            elif (stored, block) not in self._checksums:
                unknown[stored] = tensor
        self._checksums |= _compute_checksums(unknown)

    def intact(self, tensors: Mapping[StoredTensor, torch.Tensor]) -> set[StoredTensor]:
        """Hash the tensors, and return the keys of those that still have their recorded values.

        A tensor that was never recorded is not intact. The tensors must have the saved dtypes,
        because a checksum covers only bytes.
        """
        recorded = {
            stored: tensor
            for stored, tensor in tensors.items()
            if (stored, dtensors.own_block(tensor)) in self._checksums
        }
        return {
            stored
            for (stored, block), value in _compute_checksums(recorded).items()
            if value == self._checksums[stored, block]
        }


def _saved_checksum_applies(stored: StoredTensor, tensor: torch.Tensor, block: Block) -> bool:
    """Return whether :func:`_compute_checksums` gives ``stored.checksum`` for an intact tensor."""
    has_checksum = stored.checksum != 0  # 0 means that the tensor was saved without a checksum.
    has_same_algorithm = stored.device_checksum or tensor.is_cpu
    return has_checksum and has_same_algorithm and block == Block.of(stored)


def _compute_checksums(tensors: Mapping[StoredTensor, torch.Tensor]) -> dict[_BlockKey, int]:
    """Hash this rank's block of each tensor, on the device that holds it.

    Accelerators and the CPU use different algorithms. A tensor that was saved from an accelerator
    keeps its algorithm, which runs on any device. Any other tensor gets that of its current device.
    If such a tensor moves after it was recorded, it appears changed, and is merely read again.
    """
    results: dict[_BlockKey, int] = {}
    for saved_from_accelerator, algorithm in ((True, device_checksums), (False, checksums)):
        group = [stored for stored in tensors if stored.device_checksum == saved_from_accelerator]
        if not group:
            continue
        shards = [dtensors.local(tensors[stored]) for stored in group]
        for stored, checksum in zip(group, algorithm(shards), strict=True):
            results[stored, dtensors.own_block(tensors[stored])] = checksum
    return results

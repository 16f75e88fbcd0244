"""Recognizes tensors that still have their saved values, so that a resume reads them only once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch

from reknit.checkpoint.description import StoredTensor

from . import dtensors
from .blocks import Block
from .checksums import checksums, device_checksums


class LoadHistory:
    """What a rank has loaded from one saved state. It holds no tensors.

    Attributes:
        names: The items that an earlier restore has tried to load.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()
        self._checksums: dict[tuple[StoredTensor, Block], int] = {}

    def record_names(self, names: Iterable[str]) -> None:
        """Record that a restore has tried to load these items."""
        self.names.update(names)

    def record(self, tensors: Mapping[StoredTensor, torch.Tensor]) -> None:
        """Record the checksums of tensors that were just read.

        Only those without a saved checksum are hashed.
        """
        unknown = {}
        for stored, tensor in tensors.items():
            block = dtensors.own_block(tensor)
            # The states of ring mode have no checksums of single tensors.
            has_checksum = stored.checksum != 0
            has_same_algorithm = stored.device_checksum or tensor.is_cpu
            if has_checksum and has_same_algorithm and block == Block.of(stored):
                self._checksums[stored, block] = stored.checksum
            elif (stored, block) not in self._checksums:
                unknown[stored] = tensor
        self._checksums |= _compute_checksums(unknown)

    def intact(self, tensors: Mapping[StoredTensor, torch.Tensor]) -> set[StoredTensor]:
        """Return the keys of the tensors that still have their recorded values.

        The tensors must have the saved dtypes.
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


def _compute_checksums(
    tensors: Mapping[StoredTensor, torch.Tensor],
) -> dict[tuple[StoredTensor, Block], int]:
    """Hash each tensor.

    A tensor that was saved from an accelerator has the same checksum there and on the host.
    """
    results: dict[tuple[StoredTensor, Block], int] = {}
    for on_device, algorithm in ((True, device_checksums), (False, checksums)):
        group = [stored for stored in tensors if stored.device_checksum == on_device]
        if not group:
            continue
        shards = [dtensors.local(tensors[stored]) for stored in group]
        for stored, checksum in zip(group, algorithm(shards), strict=True):
            results[stored, dtensors.own_block(tensors[stored])] = checksum
    return results

"""Recognizes tensors that still have their saved values, so that nested loops do not read them again."""

from __future__ import annotations

from collections.abc import Mapping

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
        self._checksums |= _compute(unknown)

    def intact(self, tensors: Mapping[StoredTensor, torch.Tensor]) -> set[StoredTensor]:
        """Return the saved tensors whose recorded values are in the given tensors, which must have the saved dtypes."""
        known = {
            stored: one
            for stored, one in tensors.items()
            if (stored, dtensors.own_block(one)) in self._checksums
        }
        return {
            stored
            for (stored, block), value in _compute(known).items()
            if value == self._checksums[stored, block]
        }


def _compute(tensors: Mapping[StoredTensor, torch.Tensor]) -> dict[tuple[StoredTensor, Block], int]:
    """Hash each tensor.

    One that was saved from an accelerator has the same checksum there and on the host.
    """
    found: dict[tuple[StoredTensor, Block], int] = {}
    for on_device, algorithm in ((True, device_checksums), (False, checksums)):
        if group := {
            stored: one for stored, one in tensors.items() if stored.device_checksum == on_device
        }:
            keys = [(stored, dtensors.own_block(one)) for stored, one in group.items()]
            found.update(
                zip(keys, algorithm([dtensors.local(one) for one in group.values()]), strict=True)
            )
    return found

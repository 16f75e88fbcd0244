"""Distinguishes a flipped bit in a frozen tensor from a change by the script, without a replica.

A flip changes one byte, and torch does not count it as an operation. A script that edits a single
byte through ``.data`` or NumPy looks the same, but repeats its edit after a rollback.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from reknit._compat.torch_internals import tensor_version
from reknit.worker.state.checkpoints.frozen_base import is_worth_sharing
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.quantized import named_scales
from reknit.worker.state.tensors.dtensors import identity
from reknit.worker.state.tensors.tensor_bytes import checksums, on_device

from .levels import readable_shard

_COLUMNS = 1024
_PIECE_BYTES = 2**26  # Limits the copy of a tensor that is not contiguous.


class Fingerprint:
    """A small summary of a frozen tensor, which shows how many of its bytes have changed since."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self._sums = _column_sums(tensor)
        self.renew(tensor)

    def renew(self, tensor: torch.Tensor) -> None:
        """Forget the operations on a tensor whose checksum shows that its values are unchanged."""
        self._version = tensor_version(tensor)

    def shows_flip(self, tensor: torch.Tensor) -> bool:
        """Return whether a single byte has changed without an operation of torch."""
        if tensor_version(tensor) != self._version:
            return False
        return int((_column_sums(tensor) != self._sums).sum()) == 1


class FlipCheck:
    """Watches a rank's part of the frozen base in restart mode. A changed tensor leaves it."""

    def __init__(self, items: Items) -> None:
        self._items = items
        weights = _weights(items)
        frozen = {name: shard for name, (shard, is_trained) in weights.items() if not is_trained}
        total = sum(shard.nbytes for shard, _ in weights.values())
        if not is_worth_sharing(sum(shard.nbytes for shard in frozen.values()), total):
            frozen = {}
        self._checksums = dict(zip(frozen, checksums(list(frozen.values())), strict=True))
        self._fingerprints = {name: Fingerprint(shard) for name, shard in frozen.items()}

    def find_flip(self, cached_checksums: Mapping[Any, int]) -> str | None:
        """Return a parameter in which a bit has flipped since the previous call, if any."""
        flipped = None
        for name, (shard, is_trained) in (_weights(self._items) if self._checksums else {}).items():
            if name not in self._checksums:
                continue
            checksum = cached_checksums.get(identity(shard))
            if checksum is None:
                (checksum,) = checksums([shard])
            if checksum == self._checksums[name]:
                self._fingerprints[name].renew(shard)
                continue
            del self._checksums[name]
            if not is_trained and self._fingerprints[name].shows_flip(shard):
                flipped = flipped or name
        return flipped


def _weights(items: Items) -> dict[str, tuple[torch.Tensor, bool]]:
    """Return this rank's part of each parameter, and whether it is trained."""
    return {
        f"{path}.{name}": (shard, parameter.requires_grad)
        for path, module in items.modules().items()
        for name, parameter in (*module.named_parameters(), *named_scales(module))
        if (shard := readable_shard(parameter)) is not None and shard.numel()
    }


def _column_sums(tensor: torch.Tensor) -> torch.Tensor:
    """Arrange the bytes in rows, and return the sum of each column modulo 256 on the host."""
    sums = torch.zeros(_COLUMNS, dtype=torch.uint8, device="cpu")
    for start in range(0, tensor.nbytes, _PIECE_BYTES):
        piece = on_device(tensor, start, min(start + _PIECE_BYTES, tensor.nbytes))
        rows, rest = divmod(len(piece), _COLUMNS)
        if rows:
            sums += piece[: rows * _COLUMNS].view(rows, _COLUMNS).sum(0, dtype=torch.uint8).cpu()
        if rest:
            sums[:rest] += piece[-rest:].cpu()
    return sums

"""Distinguishes a flipped bit in a frozen tensor from a change by the script, without a replica.

A flip changes one byte, and torch does not count it as an operation. A script that edits a single
byte through ``.data`` or NumPy looks the same, but repeats its edit after a rollback.
"""

from __future__ import annotations

import torch

from reknit._compat.torch_internals import tensor_version
from reknit.worker.device.copies import on_device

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

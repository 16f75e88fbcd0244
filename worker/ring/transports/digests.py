"""The rolling hash of a total, which the members compare in their vote.

A ring on CPUs hashes the bytes of the total. A ring on accelerators hashes the row sums of its
gradients instead, which needs no pass on the host, and gives the same chain with every transport.
"""

from __future__ import annotations

import functools
from typing import Protocol

import torch
import xxhash

from reknit.worker.device.checksums import row_sums
from reknit.worker.device.copies import raw
from reknit.worker.device.inventory import HOST
from reknit.worker.device.staging import Upload
from reknit.worker.ring.gradients.layout import Sum


class Digest(Protocol):
    """Receives the bytes of the total in their order, once they are final."""

    def update(self, data: memoryview, /) -> None:
        """Add the next bytes."""

    def digest(self) -> bytes:
        """Return the next chain, in big-endian order."""


def start_digest(chain: int, checksum: bytes = b"") -> xxhash.xxh3_64:
    """Return the hash that gives the next chain once it is updated with the rest of the total."""
    return xxhash.xxh3_64(chain.to_bytes(8, "little") + checksum)


def gradient_checksum(total: torch.Tensor) -> bytes:
    """Wait for the row sums of the gradients' bytes."""
    return raw(row_sums(total, has_free_memory=True)).tobytes()


class UploadingDigest:
    """Uploads the total while it arrives, and hashes the copy on the device."""

    def __init__(self, work: Sum) -> None:
        self._work = work
        self._size = 0
        self._upload: Upload | None = None  # A member on a CPU may be in a ring of accelerators.
        if work.device != HOST:
            self._upload = Upload(work.total.buffer, work.shape.gradient_bytes, work.device)

    def update(self, data: memoryview, /) -> None:
        """Record that the next bytes of the total's buffer are final."""
        self._size += len(data)
        if self._upload:
            self._upload.advance(self._size)

    def digest(self) -> bytes:
        """Wait for the device, and return the next chain. This sets ``total.on_device``."""
        return self._result

    @functools.cached_property
    def _result(self) -> bytes:
        total, shape = self._work.total, self._work.shape
        gradients = torch.from_numpy(total.buffer[: shape.gradient_bytes])
        if self._upload:
            gradients = total.on_device = self._upload.result
        hashed = start_digest(self._work.chain, gradient_checksum(gradients))
        hashed.update(total.buffer.data[shape.gradient_bytes : shape.nbytes])
        return hashed.digest()

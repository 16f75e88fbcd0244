"""Hashes a worker's training state on the training thread.

A *digest* is the hash that workers compare. A *checksum* summarizes one tensor on an accelerator,
and is hashed in its place, so that the tensor need not be downloaded. A *sketch* hashes a few small
regions separately. If digests differ, it distinguishes a flipped bit from a different update.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from reknit._utils.errors import StateError
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.replica import serialization
from reknit.worker.ring.replica.digest import NO_DIGEST, Checksums, OptimizerDigest, WeightsDigest
from reknit.worker.ring.replica.tracked import Tracked


class WeightHashes(NamedTuple):
    """The digest and the sketch of the same weights."""

    digest: int
    sketch: int


class _StructureVersion(NamedTuple):
    modules: int
    buffers: int


class StateDigests:
    """The digests of the weights and the optimizers, which workers compare to detect divergence."""

    def __init__(self, tracked: Tracked, flat: FlatPacker) -> None:
        self._tracked = tracked
        self._flat = flat
        self._version: _StructureVersion | None = None  # None until the first scan.
        self._checksums: Checksums | None = None  # Set between `start` and `finish`.
        # The digest starts without tensors. Each `rescan` calls `find_changes` to update the list,
        # and each computation calls `buffers` for the buffers' values.
        self.weights = WeightsDigest(
            parameters=(), buffer_names=(), buffers=self._buffers, find_changes=self._rescan_tensors
        )
        self.weights.rescan()
        self.optimizers = OptimizerDigest(tracked)

    def start(self, downloads: Downloads) -> None:
        """Start to hash the weights on their device."""
        self.weights.rescan()
        self._checksums = self.weights.start_checksum_download(downloads)

    def finish(self) -> WeightHashes:
        """Return the digest and the sketch of the weights. The downloads must be complete."""
        checksums = self._checksums
        self._checksums = None
        digest, sketch = self.weights.compute_with_sketch(checksums)
        return WeightHashes(digest, sketch)

    def optimizer_digest(self) -> int:
        """Return the digest of the optimizers, or `NO_DIGEST` if they cannot be serialized."""
        try:
            return self.optimizers.compute()
        except StateError:
            # The state is not serializable on any worker, which `SerializabilityCheck` has
            # reported.
            return NO_DIGEST

    def final_digest(self) -> int:
        """Return the digest of all tracked objects, without optimizers that cannot be saved."""
        try:
            return serialization.digest(self._tracked)
        except StateError:
            return serialization.digest(self._tracked, optimizers=False)

    def _buffers(self) -> list[torch.Tensor]:
        return [tensor for _, tensor in self._flat.buffers.committed]

    def _rescan_tensors(self) -> tuple[list[tuple[str, torch.nn.Parameter]], list[str]] | None:
        """Rescan the model and record the version of its structure.

        Returns:
            The parameters and buffer names to hash, or None if the previous call found the same.
        """
        version = _StructureVersion(self._tracked.rescan_modules(), self._flat.buffers.version)
        if version == self._version:
            return None
        self._version = version
        return self._tracked.parameters(), [name for name, _ in self._flat.buffers.committed]

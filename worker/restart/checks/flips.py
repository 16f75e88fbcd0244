"""Finds flipped bits in the frozen weights of a rank that has no replica to compare with."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from reknit.worker.device.checksums import checksums
from reknit.worker.state.checkpoints.frozen_base import select_base
from reknit.worker.state.checks.flips import Fingerprint
from reknit.worker.state.checks.levels import readable_shard
from reknit.worker.state.items.items import Items
from reknit.worker.state.items.quantized import named_scales
from reknit.worker.state.tensors.dtensors import identity


class FlipCheck:
    """Watches a rank's part of the frozen base. A changed tensor leaves it."""

    def __init__(self, items: Items) -> None:
        self._items = items
        weights = _weights(items)
        sizes = {name: shard.nbytes for name, (shard, _) in weights.items()}
        untrained = {name for name, (_, is_trained) in weights.items() if not is_trained}
        frozen = {name: weights[name][0] for name in select_base(sizes, untrained)}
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

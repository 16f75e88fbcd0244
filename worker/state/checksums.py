"""Computes a 64-bit checksum of each tensor, on the device that holds it.

Snapshots omit a tensor if its checksum shows that it is a duplicate or unchanged, so the checksums must also detect
regular changes, such as a negation or a permutation. CPU tensors are hashed with XXH3. On an accelerator, each row of
32-bit words is multiplied by fixed random 64-bit keys and summed, which is the multilinear hash of Lemire and Kaser,
"Strongly universal string hashing is fast" (2014). The row sums are then mixed with their positions and added up. Only
integer arithmetic is used, so every device computes the same value, and only eight bytes per tensor reach the host.
"""

from __future__ import annotations

import collections
import functools
from collections.abc import Iterator, Sequence

import numpy as np
import torch
import xxhash

from . import tensor_bytes

_ROW_WORDS = 4096
_ROW_BYTES = 4 * _ROW_WORDS
_BLOCK_BYTES = 16 * 1024 * 1024  # Bytes per kernel launch. The temporary tensors take three times as much memory.
_MULTIPLIERS = (0x9E3779B97F4A7C15 - 2**64, 0xBF58476D1CE4E5B9 - 2**64, 0x94D049BB133111EB - 2**64)  # Of SplitMix64.


def checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return the checksum of each tensor's bytes. Each accelerator is synchronized once."""
    results = [0] * len(tensors)
    by_device = collections.defaultdict(list)
    for index, tensor in enumerate(tensors):
        if uses_device_checksum(tensor):
            by_device[tensor.device].append(index)
        else:
            results[index] = xxhash.xxh3_64_intdigest(tensor_bytes.raw(tensor).data)
    for indices in by_device.values():
        for index, value in zip(indices, device_checksums([tensors[index] for index in indices]), strict=True):
            results[index] = value
    return results


def uses_device_checksum(tensor: torch.Tensor) -> bool:
    """Return whether :func:`checksums` uses the algorithm for accelerators for a tensor."""
    return not tensor.is_cpu and tensor.numel() > 0


def device_checksums(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Apply the algorithm for accelerators to nonempty tensors that are on one device, which may be the CPU."""
    device = tensors[0].device
    keys = _keys(device)
    rows = torch.cat([(block.view(torch.int32).view(-1, _ROW_WORDS) * keys).sum(1) for block in _blocks(tensors)])
    counts = np.array([-(-tensor.nbytes // _ROW_BYTES) for tensor in tensors])
    ends = np.cumsum(counts)
    positions = np.arange(1, ends[-1] + 1) - np.repeat(ends - counts, counts)
    mixed = rows + torch.from_numpy(positions).to(device) * _MULTIPLIERS[0]
    for multiplier in _MULTIPLIERS[1:]:
        mixed = (mixed ^ ((mixed >> 32) & 0xFFFFFFFF)) * multiplier
    totals = mixed.cumsum(0).index_select(0, torch.from_numpy(ends - 1).to(device)).cpu().numpy().view(np.uint64)
    sums: list[int] = np.diff(totals, prepend=np.uint64(0)).tolist()
    return sums


def _blocks(tensors: Sequence[torch.Tensor]) -> Iterator[torch.Tensor]:
    """Yield the concatenated bytes of the tensors in blocks of whole rows. Each tensor starts a new row."""
    padding = torch.zeros(_ROW_BYTES, dtype=torch.uint8, device=tensors[0].device)
    pieces, size = [], 0
    for tensor in tensors:
        for piece in tensor_bytes.on_device(tensor).split(_BLOCK_BYTES):
            pieces += [piece, padding[: -len(piece) % _ROW_BYTES]]
            size += len(piece) + len(pieces[-1])
            if size >= _BLOCK_BYTES:
                yield torch.cat(pieces)
                pieces, size = [], 0
    if pieces:
        yield torch.cat(pieces)


@functools.cache
def _keys(device: torch.device) -> torch.Tensor:
    keys = [xxhash.xxh3_64_intdigest(index.to_bytes(4)) | 1 for index in range(_ROW_WORDS)]
    return torch.from_numpy(np.array(keys, np.uint64).view(np.int64)).to(device)

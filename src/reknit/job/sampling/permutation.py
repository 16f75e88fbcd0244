"""The shuffled sample order of an epoch, as a permutation of `[0, N)` that needs O(1) memory.

The permutation is a four-round Feistel network over the smallest even-bit domain that contains N.
It is reapplied until the value is below N (cycle walking; Black and Rogaway, 2002).
"""

from __future__ import annotations

import functools

import numpy as np
import numpy.typing as npt
import xxhash

_ROUNDS = 4
_BLOCK = 4096


def in_order(first: int, end: int) -> npt.NDArray[np.int64]:
    """Return the sample indices at positions `[first, end)` of an unshuffled epoch."""
    return np.arange(first, end, dtype=np.int64)


def shuffled(first: int, end: int, samples: int, seed: int, epoch: int) -> npt.NDArray[np.int64]:
    """Return the sample indices at positions `[first, end)` of a shuffled epoch."""
    blocks = range(first // _BLOCK, max(first, end - 1) // _BLOCK + 1)
    order = [_shuffled_block(samples, seed, epoch, block) for block in blocks]
    indices = order[0] if len(order) == 1 else np.concatenate(order)
    offset = blocks.start * _BLOCK
    return indices[first - offset : end - offset]


@functools.lru_cache(maxsize=8)
def _shuffled_block(samples: int, seed: int, epoch: int, block: int) -> npt.NDArray[np.int64]:
    """Return one fixed-size block of an epoch's shuffled sample indices.

    Recently used blocks are cached.
    """
    end = min((block + 1) * _BLOCK, samples)
    ids = permute(np.arange(block * _BLOCK, end, dtype=np.uint64), samples, seed, epoch)
    ids.flags.writeable = False
    return ids


def permute(
    positions: npt.NDArray[np.uint64], samples: int, seed: int, epoch: int
) -> npt.NDArray[np.int64]:
    """Map positions in a shuffled epoch to dataset indices."""
    if samples == 1:
        return np.zeros(len(positions), dtype=np.int64)

    bits = (samples - 1).bit_length()
    half_bits = max(1, (bits + 1) // 2)
    mask = np.uint64((1 << half_bits) - 1)
    shift = np.uint64(half_bits)
    keys = [
        np.uint64(xxhash.xxh3_64_intdigest(f"order/{seed}/{epoch}/{number}".encode()))
        for number in range(_ROUNDS)
    ]

    indices = positions.astype(np.uint64, copy=True)
    pending = np.ones(len(indices), dtype=bool)
    while pending.any():
        values = indices[pending]
        left = values >> shift
        right = values & mask
        for key in keys:
            left, right = right, left ^ (_mix(right + key) & mask)

        values = (left << shift) | right
        indices[pending] = values
        pending[pending] = values >= np.uint64(samples)
    return indices.astype(np.int64)


def _mix(x: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    # The finalizer of SplitMix64 (Steele, Lea and Flood, 2014), in which every input bit affects
    # every output bit.
    x = (x ^ (x >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    x = (x ^ (x >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return x ^ (x >> np.uint64(31))

"""Divides the tensors that are identical on several ranks among those ranks. All functions are pure.

To keep the exchange small with thousands of tensors and hundreds of ranks, the ranks compare *buckets* of tensors. A
bucket's key covers the checksums of all its tensors, so a tensor that differs between ranks is stored by each of them,
together with the rest of its bucket.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import mmap
from collections.abc import Sequence

import msgspec
import xxhash

from reknit.checkpoint.tensor_layout import aligned
from reknit.worker.state.description import StoredTensor

from .parts import Slice

_BUCKETS_PER_KIND = 32
_SMALL_BYTES = 16 * 1024  # Small tensors, such as batch norm statistics, often differ. They get their own buckets.


@dataclasses.dataclass(frozen=True, slots=True)
class Bucket:
    """Some tensors of one item."""

    key: int  # Equal on all ranks on which these tensors are identical.
    indices: list[int]


def make_buckets(tensors: Sequence[StoredTensor]) -> list[Bucket]:
    """Group tensors with checksums into buckets. Buckets that several ranks have are in the same order on each."""
    kinds = collections.defaultdict(list)
    for index, tensor in enumerate(tensors):
        kinds[tensor.path.partition(".")[0], bool(tensor.sharded_like), tensor.size < _SMALL_BYTES].append(index)
    buckets = []
    for kind, indices in sorted(kinds.items()):
        length = -(-len(indices) // _BUCKETS_PER_KIND)
        for first in range(0, len(indices), length):
            members = [tensors[index] for index in indices[first : first + length]]
            content = kind, first, [(one.path, one.global_offset, one.size, one.checksum) for one in members]
            key = xxhash.xxh3_64_intdigest(ascii(content).encode())
            buckets.append(Bucket(key, indices[first : first + length]))
    return buckets


def place(
    tensors: Sequence[StoredTensor], buckets: Sequence[Bucket], keys: Sequence[Sequence[int]], rank: int
) -> tuple[list[StoredTensor], list[Slice]]:
    """Give each tensor of a rank a location in a segment, and return the tensors and the slices that the rank stores.

    The last slice is the whole segment of the tensors that only this rank has, which may be empty.

    Args:
        tensors: The rank's tensors.
        buckets: The result of :func:`make_buckets` for them.
        keys: The keys of the buckets of every rank.
        rank: The rank.
    """
    holders: dict[int, list[int]] = {bucket.key: [] for bucket in buckets}
    for other, theirs in enumerate(keys):
        for key in holders.keys() & theirs:
            holders[key].append(other)
    segments: dict[tuple[int, ...], list[Bucket]] = collections.defaultdict(list)
    for bucket in buckets:
        segments[tuple(holders[bucket.key])].append(bucket)
    segments[rank,] = segments.pop((rank,), [])
    placed, slices, part_size = list(tensors), [], 0
    for ranks, members in segments.items():
        segment, size = xxhash.xxh3_64_intdigest(repr(ranks).encode()), 0
        for index in itertools.chain.from_iterable(bucket.indices for bucket in members):
            placed[index] = msgspec.structs.replace(tensors[index], segment=segment, offset=size)
            size += aligned(tensors[index].size)
        share = -(-size // (len(ranks) * mmap.PAGESIZE)) * mmap.PAGESIZE
        start = share * ranks.index(rank)
        if start < size or len(ranks) == 1:
            slices.append(Slice(segment, start, min(share, size - start), part_size))
            part_size += slices[-1].size
    return placed, slices

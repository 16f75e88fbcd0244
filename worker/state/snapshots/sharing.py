"""Divides the tensors that are identical on several ranks among those ranks.

All functions are pure. ``contents.py`` runs the collectives between them.

To keep the exchange small with thousands of tensors and hundreds of ranks, the ranks compare
*buckets* of tensors. A bucket's key covers the checksums of all its tensors, so a tensor that
differs between ranks is stored by each of them, together with the rest of its bucket.

The *holders* of a bucket are the ranks on which it is identical. A *segment* is the concatenation
of all buckets that have the same holders, so a digest of those ranks serves as its ID. Each holder
stores one *slice* of the segment in its *part* of the snapshot.

For example, with DDP on four ranks, all ranks hold the weights, and each stores a quarter of them.
A bucket with batch norm statistics that differ on each rank has one holder, which stores all of it.

The holders rarely change, so each snapshot starts from those of the previous one. Every rank:

1. Groups its tensors with :func:`make_buckets`.
2. Passes :func:`check_terms` to an XOR all-reduce of a fixed size. A nonzero result at the index
   ``bucket.check`` means that the holders of that bucket may have changed.
3. All-gathers the keys of only those buckets, and passes them to :func:`find_holders`.
4. Computes the layout of its part with :func:`place`.
"""

from __future__ import annotations

import collections
import dataclasses
import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec
import xxhash

from reknit.checkpoint.description import StoredTensor
from reknit.checkpoint.part_layout import Slice
from reknit.checkpoint.tensor_layout import aligned

# The maximum for each kind of tensors (see `make_buckets`). With more buckets, the ranks exchange
# more keys, but store fewer duplicates when a single tensor differs.
_BUCKETS_PER_KIND = 32
# The number of values in the all-reduce that checks the holders. If several buckets share a value
# and one of them fails, the keys of all of them are exchanged.
_CHECKS = 256
# Small tensors, such as batch norm statistics, often differ. They get their own buckets.
_SMALL_BYTES = 16 * 1024
# All holders must divide a segment identically, even if their kernels have different page sizes.
_PAGE_BYTES = 4096


@dataclasses.dataclass(frozen=True, slots=True)
class Bucket:
    """Tensors of one state item, such as a model, that the ranks compare as a unit."""

    id: int  # Identifies the bucket across snapshots, regardless of the values of its tensors.
    key: int  # A digest of its identity and its values, which the ranks compare.
    indices: list[int]  # The positions of its tensors in the argument of `make_buckets`.

    @property
    def check(self) -> int:
        """The position of this bucket in the result of :func:`check_terms`."""
        return self.id % _CHECKS


class Holders(NamedTuple):
    """The set of ranks on which a bucket is identical, as one of those ranks sees it."""

    segment: int  # The ID of the segment that these ranks share.
    rank_count: int
    position: int  # The index of this rank in the set.
    next_rank: int  # The first rank follows the last one.

    @classmethod
    def of(cls, ranks: Sequence[int], rank: int) -> Holders:
        """Describe ascending ``ranks`` that include ``rank``."""
        position = ranks.index(rank)
        return cls(
            segment=_digest(*ranks),
            rank_count=len(ranks),
            position=position,
            next_rank=ranks[(position + 1) % len(ranks)],
        )


def make_buckets(tensors: Sequence[StoredTensor]) -> list[Bucket]:
    """Group tensors with checksums into buckets.

    A bucket has only tensors of one *kind*: they belong to the same item, and are all sharded or
    unsharded, and all small or large. This separates tensors that probably differ between ranks
    from those that are probably identical.

    Buckets that several ranks have are in the same order on each, which :func:`place` relies on.
    """
    kinds = collections.defaultdict(list)
    for index, tensor in enumerate(tensors):
        item, _, _ = tensor.path.partition(".")
        is_sharded = bool(tensor.sharded_like)
        is_small = tensor.size < _SMALL_BYTES
        kinds[item, is_sharded, is_small].append(index)

    buckets = []
    for kind, indices in sorted(kinds.items()):
        length = math.ceil(len(indices) / _BUCKETS_PER_KIND)
        for first in range(0, len(indices), length):
            members = indices[first : first + length]
            key = _digest(kind, first, [_identity(tensors[index]) for index in members])
            buckets.append(Bucket(id=_digest(kind, first), key=key, indices=members))
    return buckets


def find_holders(
    buckets: Sequence[Bucket], keys: Sequence[Sequence[int]], rank: int
) -> dict[int, Holders]:
    """Return the holders of a rank's buckets, by bucket ID.

    ``keys[r]`` has the bucket keys of rank ``r``. ``keys[rank]`` must include those of ``buckets``.
    """
    ranks: dict[int, list[int]] = {bucket.key: [] for bucket in buckets}
    for holder, holder_keys in enumerate(keys):
        for key in ranks.keys() & holder_keys:
            ranks[key].append(holder)
    return {bucket.id: Holders.of(ranks[bucket.key], rank) for bucket in buckets}


def check_terms(
    buckets: Sequence[Bucket],
    assumed: Mapping[int, Holders],
    reference: Mapping[int, int],
    rank: int,
) -> list[int]:
    """Return a rank's input to the XOR all-reduce that checks the assumed holders.

    Each holder contributes one digest for itself and one for the next holder. With three holders,
    where ``d(r)`` is the digest of a rank's own key, its assumed segment and ``r``::

        rank 0: d(0) ^ d(1)
        rank 1: d(1) ^ d(2)
        rank 2: d(2) ^ d(0)

    If they agree, each digest occurs twice, and the result is zero. If rank 1 has another key, its
    ``d(1)`` and ``d(2)`` differ from those of its neighbors, and the result is not zero.

    Args:
        buckets: The rank's buckets.
        assumed: Their assumed holders, by bucket ID.
        reference: The assumed segment of each bucket key on one rank, which the ranks take turns to
            broadcast. The cancellation above detects only that holders have diverged. The same
            key in a different segment reveals that two sets of holders can be merged.
        rank: The calling rank.
    """
    terms = [0] * _CHECKS
    for bucket in buckets:
        holders = assumed[bucket.id]
        reference_segment = reference.get(bucket.key, holders.segment)
        if reference_segment == holders.segment:
            term = _digest(bucket.key, holders.segment, rank)
            term ^= _digest(bucket.key, holders.segment, holders.next_rank)
        else:
            term = _digest(bucket.key, rank)  # No other term cancels this one, so the check fails.
        terms[bucket.check] ^= term >> 1  # 63 bits fit into the all-reduce's signed integers.
    return terms


def place(
    tensors: Sequence[StoredTensor],
    buckets: Sequence[Bucket],
    holders: Mapping[int, Holders],
    rank: int,
) -> tuple[list[StoredTensor], list[Slice]]:
    """Return a rank's tensors with their locations in segments, and the slices that it stores.

    The last slice is the whole segment of the tensors that only this rank has, which may be empty.
    The caller extends that slice to append the rank's metadata.

    Args:
        tensors: The rank's tensors.
        buckets: The result of :func:`make_buckets` for them.
        holders: The holders of each bucket, by its ID.
        rank: The calling rank.
    """
    segments: dict[Holders, list[Bucket]] = collections.defaultdict(list)
    for bucket in buckets:
        segments[holders[bucket.id]].append(bucket)
    private = Holders.of([rank], rank)
    segments[private] = segments.pop(private, [])  # This moves the private segment to the end.

    placed = list(tensors)
    slices = []
    part_size = 0
    for segment_holders, members in segments.items():
        segment_bytes = 0
        for index in itertools.chain.from_iterable(bucket.indices for bucket in members):
            placed[index] = msgspec.structs.replace(
                tensors[index], segment=segment_holders.segment, offset=segment_bytes
            )
            segment_bytes += aligned(tensors[index].size)
        start, size = _own_range(segment_bytes, segment_holders)
        if size > 0 or segment_holders == private:
            slices.append(
                Slice(segment=segment_holders.segment, start=start, size=size, offset=part_size)
            )
            part_size += size
    return placed, slices


def _own_range(segment_bytes: int, holders: Holders) -> tuple[int, int]:
    """Return the start and the size in bytes of this rank's slice of a segment.

    Slices start at page boundaries. Four ranks divide 4.5 pages into 2, 2, 0.5 and 0 pages.
    """
    pages_per_rank = math.ceil(segment_bytes / (holders.rank_count * _PAGE_BYTES))
    bytes_per_rank = pages_per_rank * _PAGE_BYTES
    start = min(bytes_per_rank * holders.position, segment_bytes)
    return start, min(bytes_per_rank, segment_bytes - start)


def _identity(tensor: StoredTensor) -> tuple[object, ...]:
    return tensor.path, tensor.global_offset, tensor.size, tensor.checksum


def _digest(*values: object) -> int:
    """Return a 64-bit hash of values, whose ``repr`` must be the same in every process."""
    return xxhash.xxh3_64_intdigest(ascii(values).encode())

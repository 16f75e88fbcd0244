"""Decides which rank stores which bytes, and which node keeps their replica. This module is pure.

Each rank computes the placement independently, so all results must be deterministic.
"""

from __future__ import annotations

import bisect
import collections
import itertools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import xxhash
from msgspec.structs import replace

from reknit.checkpoint.description import Slice, StoredTensor, aligned

# Two snapshots alternate. A third copy exists while a replica arrives, or while a slow checkpoint
# is being written.
MAX_COPIES_PER_PART = 3
# With more buckets, the ranks exchange more keys, but store fewer duplicates if one tensor differs.
_BUCKETS_PER_KIND = 32
# The number of values in the all-reduce that checks the holders. If several buckets share a value
# and one of them fails, the keys of all of them are exchanged.
_CHECKS = 256
# Small tensors, such as batch norm statistics, often differ. They get their own buckets.
_SMALL_BYTES = 16 * 1024
# All holders must divide a segment identically, even if their kernels have different page sizes.
_PAGE_BYTES = 4096


class Bucket(NamedTuple):
    """Tensors that the ranks compare as a unit, which keeps the exchange small."""

    id: int  # Identifies the bucket across snapshots.
    key: int  # Also covers the values of its tensors.
    indices: list[int]

    @property
    def check(self) -> int:
        """The position of this bucket in the result of :func:`check_terms`."""
        return self.id % _CHECKS


class Holders(NamedTuple):
    """The set of ranks on which a bucket is identical, as one of those ranks sees it."""

    segment: int  # A digest of the ranks.
    rank_count: int
    position: int  # The index of this rank in the set.
    previous_rank: int  # The last rank precedes the first one.

    @classmethod
    def of(cls, ranks: Sequence[int], rank: int) -> Holders:
        """Describe ascending ``ranks`` that include ``rank``."""
        position = ranks.index(rank)
        return cls(digest(*ranks), len(ranks), position, ranks[position - 1])


class Piece(NamedTuple):
    """A range of a tensor's bytes in row-major order, and its place in a buffer."""

    tensor: int  # An index.
    start: int  # Within the tensor.
    size: int
    offset: int  # Within the buffer.


def digest(*values: object) -> int:
    """Return a 64-bit hash of values, whose ``repr`` must be the same in every process."""
    return xxhash.xxh3_64_intdigest(ascii(values).encode())


def make_buckets(tensors: Sequence[StoredTensor]) -> list[Bucket]:
    """Group tensors with checksums. Buckets that several ranks have are in one order on all."""
    # The kinds separate tensors that probably differ between ranks from the other ones.
    # The frozen base sorts first, so that its bytes are at the start of each part.
    kinds = collections.defaultdict(list)
    for index, tensor in enumerate(tensors):
        item = tensor.path.partition(".")[0]
        kinds[
            not tensor.in_base, item, bool(tensor.sharded_like), tensor.size < _SMALL_BYTES
        ].append(index)

    identities = [(one.path, one.global_offset, one.size, one.checksum) for one in tensors]
    buckets = []
    for kind, indices in sorted(kinds.items()):
        length = math.ceil(len(indices) / _BUCKETS_PER_KIND)
        for first in range(0, len(indices), length):
            members = indices[first : first + length]
            key = digest(kind, first, [identities[index] for index in members])
            buckets.append(Bucket(digest(kind, first), key, members))
    return buckets


def check_terms(
    buckets: Sequence[Bucket],
    assumed: Mapping[int, Holders],
    reference: Mapping[int, int],
    rank: int,
) -> list[int]:
    """Return a rank's input to the XOR all-reduce that checks the assumed holders.

    Each holder hashes its key once with its own rank, and once with that of the previous holder.
    If all have the same key, each hash occurs twice, and the result is zero.

    That detects only that holders have diverged. ``reference`` has the segment of each key on one
    rank. The same key in a different segment reveals that two sets of holders can be merged.
    """
    terms = [0] * _CHECKS
    for bucket in buckets:
        segment, _, _, previous_rank = assumed[bucket.id]
        if reference.get(bucket.key, segment) == segment:
            term = digest(bucket.key, segment, rank) ^ digest(bucket.key, segment, previous_rank)
        else:
            term = digest(bucket.key, rank)  # No other term cancels this one, so the check fails.
        terms[bucket.check] ^= term >> 1  # 63 bits fit into the all-reduce's signed integers.
    return terms


def find_holders(
    buckets: Sequence[Bucket], keys: Sequence[Sequence[int]], rank: int
) -> dict[int, Holders]:
    """Return the holders of a rank's buckets by bucket ID, given the bucket keys of each rank."""
    ranks: dict[int, list[int]] = {bucket.key: [] for bucket in buckets}
    for holder, holder_keys in enumerate(keys):
        for key in ranks.keys() & holder_keys:
            ranks[key].append(holder)
    return {bucket.id: Holders.of(ranks[bucket.key], rank) for bucket in buckets}


def place(
    tensors: Sequence[StoredTensor],
    buckets: Sequence[Bucket],
    holders: Mapping[int, Holders],
    rank: int,
) -> tuple[list[StoredTensor], list[Slice]]:
    """Return a rank's tensors with their locations in segments, and the slices that it stores.

    The last slice is the whole segment of the tensors that only this rank has, which may be empty.
    """
    segments: dict[Holders, list[int]] = collections.defaultdict(list)
    for bucket in buckets:
        sharing = holders[bucket.id]
        if tensors[bucket.indices[0]].in_base:  # Its layout must not depend on other tensors.
            sharing = sharing._replace(segment=digest(sharing.segment, "base"))
        segments[sharing] += bucket.indices
    private = Holders.of([rank], rank)
    segments[private] = segments.pop(private, [])  # This moves the private segment to the end.

    placed = list(tensors)
    slices = []
    part_size = 0
    for (segment, rank_count, position, _), indices in segments.items():
        total = 0
        for index in indices:
            placed[index] = replace(tensors[index], segment=segment, offset=total)
            total += aligned(tensors[index].size)
        # Slices start at page boundaries. Four ranks divide 4.5 pages into 2, 2, 0.5 and 0 pages.
        share = math.ceil(total / (rank_count * _PAGE_BYTES)) * _PAGE_BYTES
        start = share * position
        size = min(share, total - start)
        if size > 0 or rank_count == 1:
            slices.append(Slice(segment, start, size, part_size))
            part_size += size
    return placed, slices


def pieces_of(tensors: Sequence[StoredTensor], slices: Iterable[Slice]) -> Iterator[Piece]:
    """Yield the pieces that fill the slices of a part."""
    by_segment = {stored.segment: stored for stored in slices}
    for index, tensor in enumerate(tensors):
        stored = by_segment.get(tensor.segment)
        if stored and (piece := piece_within(stored, tensor.offset, tensor.size, index)):
            yield piece


def piece_within(stored: Slice, offset: int, size: int, tensor: int = 0) -> Piece | None:
    """Return the overlap of a slice with the tensor at ``offset`` in its segment, if any."""
    start = max(offset, stored.start)
    end = min(offset + size, stored.start + stored.size)
    if start >= end:
        return None
    return Piece(tensor, start - offset, end - start, stored.offset + start - stored.start)


class NodeDemand(NamedTuple):
    """What the placement of replicas needs to know about a node. Sizes are in bytes."""

    name: str
    size: int  # Its ranks' parts of one snapshot.
    budget: int  # The memory that its own snapshots and the replicas that it holds may take.
    location: tuple[str, ...] = ()  # Its region, zone and rack.
    leaving: bool = False  # Whether it is about to leave the job.


class Placement(NamedTuple):
    """The node that holds each node's replicas, if any, and the memory that each needs, by name."""

    holders: dict[str, str]
    needed_bytes: dict[str, int]


def place_replicas(nodes: Sequence[NodeDemand]) -> Placement:
    """Return the safest placement that fits into the budgets, or else one that exceeds them."""
    for holders in _safest_first(nodes):
        needed = {node.name: MAX_COPIES_PER_PART * node.size for node in nodes}
        for node, holder in holders.items():
            needed[holder.name] += MAX_COPIES_PER_PART * node.size
        if all(needed[node.name] <= node.budget for node in nodes):
            break
    return _avoid_leaving(holders, needed)


def _safest_first(nodes: Sequence[NodeDemand]) -> Iterator[dict[NodeDemand, NodeDemand]]:
    """Yield holders that are in another region, then zone, then rack, and finally balanced ones."""
    # The node that is half of the nodes away is outside every location that has at most half of
    # them. Without labels, that is still likely.
    ordered = sorted(nodes, key=lambda node: node.location)
    half = len(nodes) // 2
    balanced = dict(zip(ordered, ordered[half:] + ordered[:half], strict=True)) if half else {}
    for level in range(len(nodes[0].location)):
        area = {node: node.location[: level + 1] for node in nodes}
        exposed = [node for node, holder in balanced.items() if area[node] == area[holder]]
        crowded = {area[node] for node in exposed}  # At most one has more than half of the nodes.
        if outside := [node for node in ordered if area[node] not in crowded]:
            yield balanced | dict(zip(exposed, itertools.cycle(outside)))
    yield balanced


def _avoid_leaving(holders: Mapping[NodeDemand, NodeDemand], needed: dict[str, int]) -> Placement:
    """Move the replicas whose holders are leaving to nodes that stay and have enough memory.

    The ranks stop after this snapshot, so a moved replica needs only one copy. Its previous holder
    is still charged for it, because that node keeps the older copies until it leaves.
    """

    def load(node: NodeDemand) -> tuple[int, str]:
        return needed[node.name], node.name

    staying = collections.defaultdict(list)  # By location, least loaded first.
    for node in sorted(holders, key=load):
        if not node.leaving:
            staying[node.location].append(node)

    names = {}
    # A node that leaves has priority, because its replica is the only copy that remains.
    for node in sorted(holders, key=lambda node: not node.leaving):
        holder = holders[node]
        if holder.leaving:
            choices = []
            for candidates in staying.values():
                for other in candidates:
                    if other is not node and needed[other.name] + node.size <= other.budget:
                        choices.append((other.location == node.location, load(other), other))
                        break
            if not choices:
                continue
            *_, holder = min(choices)
            staying[holder.location].remove(holder)
            needed[holder.name] += node.size
            bisect.insort(staying[holder.location], holder, key=load)
        names[node.name] = holder.name
    return Placement(names, needed)

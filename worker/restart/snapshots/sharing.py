"""Agrees with the other ranks on which tensors are identical, so that each is stored only once.

Each rank computes the division independently, so all results must be deterministic.
"""

from __future__ import annotations

import collections
import math
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from reknit.checkpoint.description import StoredTensor
from reknit.worker.state.group import Group
from reknit.worker.state.snapshots.contents import (
    Bucket,
    CapturedState,
    Holders,
    PartContents,
    append_metadata,
    digest,
    place,
)
from reknit.worker.state.snapshots.parts import Part

# With more buckets, the ranks exchange more keys, but store fewer duplicates if one tensor differs.
_BUCKETS_PER_KIND = 32
# The number of values in the all-reduce that checks the holders. If several buckets share a value
# and one of them fails, the keys of all of them are exchanged.
_CHECKS = 256
# Small tensors, such as batch norm statistics, often differ. They get their own buckets.
_SMALL_BYTES = 16 * 1024


def agree_on_part(
    captured: CapturedState,
    position: bytes,
    header: Part,
    group: Group,
    previous_holders: Mapping[int, Holders] = {},
) -> PartContents:
    """Divide a snapshot among the ranks, and complete its header. This is collective."""
    description = captured.description
    stored = captured.with_checksums()
    buckets = make_buckets(stored)
    holders = agree_on_holders(buckets, previous_holders, group, number=header.snapshot[1])
    stored, slices = place(stored, buckets, holders, group.rank)
    description = replace(description, tensors=tuple(stored), position=position)

    # A resume at a different world size compares this, to check that the ranks held one model.
    trained = [stored[index] for index in (*description.parameters, *captured.optimizer_tensors)]
    replicated = digest([entry.checksum for entry in trained if not entry.sharded_like])
    base_segments = {entry.segment for entry in stored if entry.in_base}
    base_size = sum(entry.size for entry in slices if entry.segment in base_segments)
    header = replace(header, replicated_digest=replicated, base_size=base_size)
    part, metadata = append_metadata(header, slices, description)
    return PartContents(part, holders, captured.tensors, description, metadata)


def agree_on_holders(
    buckets: Sequence[Bucket], previous: Mapping[int, Holders], group: Group, *, number: int
) -> dict[int, Holders]:
    """Return the holders of this rank's buckets, by bucket ID. This is collective.

    The holders rarely change, so this assumes the previous ones, or all ranks for a new bucket. One
    all-reduce checks the assumption, and the ranks gather only the keys of the buckets that fail.
    The ranks take turns as the reference of that check, by the ``number`` of the snapshot.
    """
    all_ranks = Holders.of(range(group.size), group.rank)
    holders = {bucket.id: previous.get(bucket.id, all_ranks) for bucket in buckets}
    segments = {bucket.key: holders[bucket.id].segment for bucket in buckets}
    reference = group.broadcast(segments, dict[int, int], source=number % group.size)
    failures = group.xor(check_terms(buckets, holders, reference, group.rank))
    if any(failures):  # All ranks have the same result, so all of them join the all-gather.
        changed = [bucket for bucket in buckets if failures[bucket.id % _CHECKS]]
        keys = group.all_gather([bucket.key for bucket in changed], list[int])
        holders |= find_holders(changed, keys, group.rank)
    return holders


def make_buckets(tensors: Sequence[StoredTensor]) -> list[Bucket]:
    """Group tensors with checksums. Buckets that several ranks have are in one order on all."""
    # The kinds separate tensors that probably differ between ranks from the other ones.
    # The frozen base sorts first, so that its bytes are at the start of each part.
    kinds = collections.defaultdict(list)
    for index, tensor in enumerate(tensors):
        item = tensor.path.partition(".")[0]
        is_small = tensor.size < _SMALL_BYTES
        kinds[not tensor.in_base, item, bool(tensor.sharded_like), is_small].append(index)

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
        terms[bucket.id % _CHECKS] ^= (
            term >> 1
        )  # 63 bits fit into the all-reduce's signed integers.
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

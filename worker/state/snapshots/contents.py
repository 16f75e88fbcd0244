"""Determines what a rank stores for a snapshot, and copies it into a buffer.

The ranks compare their tensors in groups, called *buckets*. The *holders* of a bucket are the ranks
on which it is identical. All buckets with the same holders form a *segment*, of which each holder
stores one *slice*. With DDP on four ranks, for example, each rank's *part* has a quarter of the
weights, followed by the tensors that only this rank has and by its metadata. See ``sharing.py``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec
import torch
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import Description, StoredTensor
from reknit.checkpoint.part_layout import Slice
from reknit.checkpoint.tensor_layout import aligned
from reknit.worker.state.group import Group
from reknit.worker.state.items.capture import CapturedState
from reknit.worker.state.tensors import shard_table
from reknit.worker.state.tensors.checksums import checksums, uses_device_checksum

from . import sharing, staging
from .file import pinning_device
from .parts import Part


class _PieceKey(NamedTuple):
    """Identifies a *piece*, the bytes of a tensor within one slice, and its place in a buffer."""

    tensor_checksum: int
    tensor_size: int
    start: int
    size: int
    offset: int


BufferContents = frozenset[_PieceKey]
"""The pieces that a buffer holds, so that the next snapshot can skip the unchanged ones."""


@dataclasses.dataclass(frozen=True, slots=True)
class WrittenPart:
    """One rank's part of a snapshot in host memory, which is valid until its buffer is reused."""

    part: Part
    description: Description
    data: Buffer

    def is_finite(self) -> bool:
        """Return whether the snapshot has passed the check for non-finite values."""
        return self.description.is_finite


def agree_on_holders(
    buckets: Sequence[sharing.Bucket],
    previous: Mapping[int, sharing.Holders],
    group: Group,
    *,
    number: int,
) -> dict[int, sharing.Holders]:
    """Return the ranks that share each of this rank's buckets, by bucket ID. This is collective.

    The holders rarely change, so this assumes the previous ones, or all ranks for a new bucket. One
    all-reduce checks the assumption, and the ranks gather only the keys of the buckets that fail.
    A bucket's ``id`` is the same in each snapshot, whereas its ``key`` also hashes its values.

    Args:
        buckets: This rank's buckets.
        previous: The result for the previous snapshot. It is checked before it is used.
        group: The ranks.
        number: The number of the snapshot. It selects the rank that broadcasts its keys, so that
            the other ranks notice if a bucket has become identical to one of that rank.
    """
    all_ranks = sharing.Holders.of(range(group.size), group.rank)
    holders = {bucket.id: previous.get(bucket.id, all_ranks) for bucket in buckets}
    segments = {bucket.key: holders[bucket.id].segment for bucket in buckets}
    reference_segments = group.broadcast(segments, dict[int, int], source=number % group.size)
    # Each holder contributes hashes of its bucket's key. If the assumption holds, each hash occurs
    # twice and cancels in the XOR. A nonzero value at the index `bucket.check` therefore means that
    # the bucket's holders must be determined again.
    failures = group.xor(sharing.check_terms(buckets, holders, reference_segments, group.rank))
    if any(failures):  # All ranks have the same result, so all of them join the all-gather.
        changed = [bucket for bucket in buckets if failures[bucket.check]]
        keys = group.all_gather([bucket.key for bucket in changed], list[int])
        holders |= sharing.find_holders(changed, keys, group.rank)
    return holders


@dataclasses.dataclass(eq=False)
class PartContents:
    """The share of a snapshot that this rank stores. :meth:`agree` creates it.

    It refers to the live tensors, whose checksums it has already recorded. They must not change
    until :meth:`write` has returned.

    Attributes:
        part: The complete header.
        holders: The ranks that share each bucket, by its ID.
    """

    part: Part
    holders: dict[int, sharing.Holders]
    _tensors: list[torch.Tensor]  # In the order of `_description.tensors`.
    _description: Description
    _encoded: bytes  # The metadata that follows the tensors.

    @classmethod
    def agree(
        cls,
        captured: CapturedState,
        position: bytes,
        header: Part,
        group: Group,
        previous_holders: Mapping[int, sharing.Holders] | None = None,
    ) -> PartContents:
        """Compute the checksums, and divide a snapshot among the ranks. This is collective.

        Args:
            captured: The rank's serialized state.
            position: The serialized position of the rank's loops.
            header: The header of the part, without the fields that locate its contents.
            group: The ranks.
            previous_holders: The attribute ``holders`` of the previous snapshot, which saves most
                of the communication.
        """
        description = captured.description
        stored = _with_checksums(captured)

        buckets = sharing.make_buckets(stored)
        _, number = header.snapshot
        holders = agree_on_holders(buckets, previous_holders or {}, group, number=number)
        stored, slices = sharing.place(stored, buckets, holders, group.rank)
        description = msgspec.structs.replace(description, tensors=tuple(stored), position=position)

        digest = _replicated_digest(description, captured.optimizer_tensors)
        header = msgspec.structs.replace(header, replicated_digest=digest)
        part, encoded = append_metadata(header, slices, description)
        return cls(part, holders, captured.tensors, description, encoded)

    @property
    def pinning_device(self) -> torch.device | None:
        """The CUDA device for which the buffer should be pinned, if any."""
        return pinning_device(self._tensors)

    def write(
        self, buffer: Buffer, present: Collection[_PieceKey] = ()
    ) -> tuple[WrittenPart, BufferContents]:
        """Copy the part into a buffer of ``part.size`` bytes, and return it with its contents.

        Args:
            buffer: The target.
            present: The second result of the previous call for this buffer. Unchanged tensors are
                not copied again. Omit it if anything else, including a failed call, has modified
                the buffer since then.
        """
        stored = self._description.tensors
        pieces = {}
        for piece in staging.pieces_of(stored, self.part.slices):
            tensor = stored[piece.tensor]
            key = _PieceKey(tensor.checksum, tensor.size, piece.start, piece.size, piece.offset)
            pieces[key] = piece

        changed = [piece for key, piece in pieces.items() if key not in present]
        staging.copy(self._tensors, changed, buffer)
        buffer.data[self.part.description_offset :][: len(self._encoded)] = self._encoded
        return WrittenPart(self.part, self._description, buffer), frozenset(pieces)


def append_metadata(
    header: Part, slices: Sequence[Slice], description: Description
) -> tuple[Part, bytes]:
    """Return the complete header of a part, and the metadata that follows its ``slices``.

    The last slice must be the one that no other rank shares, as ``sharing.place`` guarantees. It
    can therefore grow to hold the metadata.
    """
    encoded = msgpack_codec.encode(description)
    table = shard_table.encode(description)
    *shared, private = slices
    extended = msgspec.structs.replace(
        private, size=private.size + aligned(len(encoded) + len(table))
    )
    part = msgspec.structs.replace(
        header,
        slices=(*shared, extended),
        first_shard_digest=_first_shard_digest(description),
        description_offset=private.offset + private.size,
        description_size=len(encoded),
        description_digest=xxhash.xxh3_64_intdigest(encoded),
        shard_table_size=len(table),
        shard_table_digest=xxhash.xxh3_64_intdigest(table),
        shard_paths_digest=shard_table.paths_digest(description),
        size=private.offset + extended.size,
    )
    return part, encoded + table


def _with_checksums(captured: CapturedState) -> list[StoredTensor]:
    """Return the tensors' entries with checksums, reusing those of the capture if possible."""
    values = captured.checksums
    if not values:
        values = checksums(captured.tensors)
    entries = captured.description.tensors
    return [
        msgspec.structs.replace(entry, checksum=value, device_checksum=uses_device_checksum(tensor))
        for entry, tensor, value in zip(entries, captured.tensors, values, strict=True)
    ]


def _replicated_digest(description: Description, optimizer_tensors: Iterable[int]) -> int:
    """Return a digest of the parameters and optimizer states that are not sharded.

    A resume at a different world size compares it across ranks, to check that they held one model.
    """
    trained = [
        description.tensors[index] for index in (*description.parameters, *optimizer_tensors)
    ]
    return _digest([entry for entry in trained if not entry.sharded_like])


def _first_shard_digest(description: Description) -> int | None:
    """Return a digest of the sharded parameters, if this rank has the first shard of each.

    Two ranks with different digests hold different models, which cannot be resharded as one.
    """
    parameters = (description.tensors[index] for index in description.parameters)
    shards = [entry for entry in parameters if entry.sharded_like]
    has_later_shards = any(any(entry.global_offset) for entry in shards)
    if not shards or has_later_shards:
        return None
    return _digest(shards)


def _digest(tensors: Sequence[StoredTensor]) -> int:
    values = [tensor.checksum for tensor in tensors]
    return xxhash.xxh3_64_intdigest(repr(values).encode())

"""Derives the layout of the whole state from the parts that the ranks of restart mode have saved.

In restart mode, each rank writes one *part* of a checkpoint. The tensors that are identical on a
set of ranks form a *segment*, of which each of those ranks stores one *slice*. For example, with
DDP on two ranks, each part contains half of the weights. A part also has a `Description`, which
lists the rank's tensors and non-tensor values.

Readers such as `reknit.load` need the state as one flat buffer. `Segments` maps the offsets of that
buffer to the parts, and `build_layout` locates each tensor in it. This takes time proportional to
ranks times tensors, so neither a commit nor a resume derives the layout. All functions are pure.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from reknit._utils import msgpack_codec

from .description import LOOP_STATE_KEY, Description, StoredTensor
from .skeleton import FORMAT, SavedTensor, Skeleton
from .tensor_layout import Entry, Layout

# The global offset and the shape of a shard.
_Region = tuple[tuple[int, ...], tuple[int, ...]]


class Slice(msgspec.Struct, frozen=True, array_like=True):
    """A byte range of a segment that one rank stores in its part."""

    segment: int
    start: int  # Within the segment.
    size: int
    offset: int  # Within the part.


class StoredPart(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of a part's header that describe its bytes.

    See `worker/state/snapshots/parts.py`.
    """

    slices: tuple[Slice, ...] = ()  # The last slice includes the rank's `Description`.
    description_offset: int = 0
    description_size: int = 0
    description_digest: int = 0
    size: int = 0
    replicated_digest: int = 0  # Covers the parameters and optimizer states that are not DTensors.


class _PlacedSlice(NamedTuple):
    """A slice with its offset in the concatenated parts. It sorts by segment, then by start."""

    segment: int
    start: int
    size: int
    stored_at: int


class Segments:
    """Maps the concatenated segments, in which each tensor is contiguous, to the stored parts.

    Suppose that two ranks each store 50 bytes of the shared segment 0, followed by a private
    segment of 10 bytes::

        parts:     | 0, first half | 1 | 0, second half | 2 |
        segments:  | 0, first half | 0, second half | 1 | 2 |

    Then `starts` is {0: 0, 1: 100, 2: 110}, `bounds` is [0, 50, 100, 110, 120], and `stored_at` is
    [0, 60, 50, 110].

    Attributes:
        starts: The offset of each segment.
        bounds: The offset of each slice in ascending order, followed by the total size.
        stored_at: The offset of each of those slices in the concatenated parts.
    """

    def __init__(self, parts: Sequence[StoredPart]) -> None:
        slices = []
        part_start = 0
        for part in parts:
            slices += [
                _PlacedSlice(piece.segment, piece.start, piece.size, part_start + piece.offset)
                for piece in part.slices
            ]
            part_start += part.size

        self.starts: dict[int, int] = {}
        self.bounds = [0]
        self.stored_at: list[int] = []
        for placed in sorted(slices):
            self.starts.setdefault(placed.segment, self.bounds[-1])
            self.bounds.append(self.bounds[-1] + placed.size)
            self.stored_at.append(placed.stored_at)


def build_layout(first: Description, others: Iterable[Description], segments: Segments) -> Layout:
    """Return the layout of rank 0's state, including the DTensor shards of the other ranks.

    `first` is the description of rank 0, and `others` yields those of the remaining ranks.
    """
    shards, has_all_parameters = _collect_shards(first, others, segments)
    entries = sorted(
        (entry for tensor_shards in shards for entry in tensor_shards.values()),
        key=lambda entry: (entry.offset, entry.size),
    )
    tensors = _saved_tensors(first, shards, entries)
    skeleton = encode_skeleton(first, tensors, has_all_parameters=has_all_parameters)
    return Layout(entries=tuple(entries), skeleton=skeleton, total=segments.bounds[-1])


def _collect_shards(
    first: Description, others: Iterable[Description], segments: Segments
) -> tuple[list[dict[_Region, Entry]], bool]:
    """Return the shards of each of rank 0's tensors, and whether they form the whole model.

    Both results are computed in one pass, so that `others` can be decoded one at a time.
    """
    # The shards of each tensor are keyed by their region, so that replicas are listed only once.
    shards = [
        {(stored.global_offset, stored.shape): _entry(stored, stored.path, segments.starts)}
        for stored in first.tensors
    ]
    sharded = {
        stored.path: index for index, stored in enumerate(first.tensors) if stored.sharded_like
    }
    # If a sharded model's plain parameters differ between ranks, as with pipeline parallelism, rank
    # 0 lacks some of the model. A rank without DTensors is assumed to hold a whole model.
    checksums = {_unsharded_checksums(first)}
    for description in others:
        if description.has_shards:
            checksums.add(_unsharded_checksums(description))
        for stored in description.tensors:
            if stored.sharded_like and stored.path in sharded:
                index = sharded[stored.path]
                # All shards of a tensor share one path string, which saves memory.
                entry = _entry(stored, first.tensors[index].path, segments.starts)
                shards[index].setdefault((stored.global_offset, stored.shape), entry)
    return shards, len(checksums) == 1


def _saved_tensors(
    first: Description, shards: Sequence[Mapping[_Region, Entry]], entries: Sequence[Entry]
) -> list[SavedTensor]:
    """Describe each tensor by the positions of its shards in `entries`."""
    # The entries of empty shards can be equal, so they are looked up by identity.
    numbers = {id(entry): number for number, entry in enumerate(entries)}

    tensors = []
    for stored, tensor_shards in zip(first.tensors, shards, strict=True):
        locations = [(numbers[id(entry)], offset) for (offset, _), entry in tensor_shards.items()]
        tensors.append(
            SavedTensor(
                shape=stored.global_shape,
                shards=tuple(locations),
                device=stored.device,
                declared_index=stored.declared_index,
                device_offset=stored.device_offset,
            )
        )
    return tensors


def _entry(shard: StoredTensor, path: str, segment_starts: Mapping[int, int]) -> Entry:
    """Return the location of a shard in the concatenated segments."""
    # No rank stores a slice of a shared segment that has only empty shards.
    start = segment_starts[shard.segment] if shard.size else segment_starts.get(shard.segment, 0)
    return Entry(path, shard.dtype, shard.shape, start + shard.offset, shard.size)


def encode_skeleton(
    description: Description, tensors: Sequence[SavedTensor], *, has_all_parameters: bool = True
) -> bytes:
    """Return the value for `Layout.skeleton`."""
    skeleton = Skeleton(
        format=FORMAT,
        tensors=tuple(tensors),
        items={
            name: encoded for name, encoded in description.items.items() if name != LOOP_STATE_KEY
        },
        optimizers=description.optimizers,
        parallel=description.ddp_modules,
        configurations=description.configurations,
        has_all_parameters=has_all_parameters,
    )
    return msgpack_codec.encode(skeleton)


def _unsharded_checksums(description: Description) -> tuple[int, ...]:
    parameters = (description.tensors[index] for index in description.parameters)
    return tuple(stored.checksum for stored in parameters if not stored.sharded_like)

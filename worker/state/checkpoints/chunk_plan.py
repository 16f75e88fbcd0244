"""Divides the parts of a snapshot into the chunk files of a checkpoint. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from reknit.worker.state.snapshots.parts import Part, locate


class Chunk(NamedTuple):
    """The byte range of a part that one file of a checkpoint holds."""

    offset: int  # Within the part.
    size: int
    number: int


class ChunkPlan:
    """The arrangement of a snapshot in a checkpoint, whose data is the concatenation of the snapshot's segments.

    Every tensor is therefore contiguous in the checkpoint, even if several ranks each write a piece of it.

    Attributes:
        total: The size of the data in bytes.
        starts: The offset of each chunk in the data.
        segment_starts: The offset of each segment in the data.
        chunks: The chunks of each rank, ordered by their offset in its part.
    """

    def __init__(self, parts: Sequence[Part], chunk_bytes: int) -> None:
        self.total = 0
        starts: list[int] = []
        self.segment_starts: dict[int, int] = {}
        self.chunks: list[list[Chunk]] = [[] for _ in parts]
        for segment, slices in sorted(locate(parts).items()):
            self.segment_starts[segment] = self.total
            for rank, one in slices:
                for at in range(0, one.size, chunk_bytes):
                    self.chunks[rank].append(Chunk(one.offset + at, min(chunk_bytes, one.size - at), len(starts)))
                    starts.append(self.total + at)
                self.total += one.size
        self.starts = tuple(starts)
        for chunks in self.chunks:
            chunks.sort()

    def places(self, rank: int) -> dict[int, int]:
        """Return the offset of each of a rank's chunks within its part, by the number of the chunk."""
        return {chunk.number: chunk.offset for chunk in self.chunks[rank]}

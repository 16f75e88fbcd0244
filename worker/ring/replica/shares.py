"""Lays out a ring's state as one part, and divides it among the writers of a checkpoint.

A part has the frozen base, then the tensors that are equal on all members, and then the values that
may differ between them. The layout does not depend on the number of writers.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError
from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.chunks import MIN_CHUNK_BYTES
from reknit.checkpoint.description import Piece, Slice, aligned, pieces_of
from reknit.checkpoint.manifest import INDEX_NUMBER
from reknit.worker.device.copies import copy_pieces
from reknit.worker.state.checkpoints.pending import Share
from reknit.worker.state.checkpoints.writer import Writer
from reknit.worker.state.snapshots import memory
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
from reknit.worker.state.snapshots.private_memory import SnapshotMemory

_SHARE_ALIGNMENT = 4096  # Direct I/O needs it.


class Division(NamedTuple):
    """A part, and how many of its bytes after the base are equal on all members."""

    part: Part
    common_size: int

    def select_writers(self, candidates: Sequence[str]) -> Sequence[str]:
        """Return the first candidates. A small state needs only few writers."""
        return candidates[: math.ceil(self.common_size / MIN_CHUNK_BYTES) or 1]

    def share_size(self, writers: Sequence[str]) -> int:
        """Return the bytes of each writer except the first."""
        return self.common_size // len(writers) // _SHARE_ALIGNMENT * _SHARE_ALIGNMENT

    def share_of(self, writers: Sequence[str], worker: str) -> Slice:
        """The first writer has the last share, which extends over the values that may differ."""
        rest = self.part.slices[-1]
        size = self.share_size(writers)
        start = writers[::-1].index(worker) * size
        return replace(rest, start=start, size=rest.size - start if worker == writers[0] else size)


class ShareMemory:
    """The private memory for what a writer cannot read from a snapshot."""

    def __init__(self) -> None:
        self.share = SnapshotMemory()
        self.base = SnapshotMemory()

    def prepare(self, division: Division, writers: Sequence[str], worker: str) -> bool:
        """Return whether `copy_share` would allocate nothing, and otherwise work toward that."""
        base_size = division.part.base_size if worker == writers[0] else 0
        has_share = self.share.prepare(division.share_of(writers, worker).size)
        return has_share and (not base_size or self.base.prepare(base_size))

    def drop(self) -> None:
        """Release all of it, once no checkpoint reads it."""
        self.share.drop()
        self.base.drop()


def lay_out(captured: CapturedState, header: Part) -> tuple[PartContents, Division]:
    """Arrange a state as one part."""
    stored = list(captured.description.tensors)
    common = {*captured.description.parameters, *captured.optimizer_tensors}
    order = sorted(range(len(stored)), key=lambda i: (i not in common, stored[i].path))
    groups = [[i for i in order if stored[i].in_base == in_base] for in_base in (True, False)]
    buckets = [Bucket(id=0, key=0, indices=group) for group in groups if group]
    holders = {0: Holders.of([0], rank=0)}
    stored, slices = place(stored, buckets, holders, rank=0)
    leading = [stored[index] for index in order[: len(common)]]

    description = replace(captured.description, tensors=tuple(stored))
    header = replace(
        header,
        replicated_digest=digest([(entry.size, entry.checksum) for entry in leading]),
        base_size=slices[-1].offset,
    )
    part, metadata = append_metadata(header, slices, description)
    contents = PartContents(part, holders, captured.tensors, description, metadata)
    return contents, Division(part, sum(aligned(entry.size) for entry in leading) - part.base_size)


def copy_share(
    contents: PartContents,
    division: Division,
    writers: Sequence[str],
    worker: str,
    writer: Writer,
    *,
    file: memory.SnapshotFile | None,
    private: ShareMemory,
) -> list[Share]:
    """Return the files that a worker writes.

    They are views of the ``file`` that has the whole part, or else of a copy in ``private``.
    """
    part = contents.part

    def read(wanted: Slice, own: SnapshotMemory) -> tuple[memoryview, Callable[[], bool]]:
        pieces = list(pieces_of(contents.description.tensors, [replace(wanted, offset=0)]))
        if file:
            buffer = file.allocate(part.size)[wanted.offset + wanted.start :][: wanted.size]
        else:
            buffer = own.reserve(wanted.size)
            copy_pieces(contents.tensors, pieces, buffer)
        return buffer.data, _make_check(contents, pieces, buffer)

    share = division.share_of(writers, worker)
    data, check = read(share, private.share)
    earlier_chunks = writers[::-1].index(worker) * writer.count_chunks(division.share_size(writers))
    files = writer.split(data, writer.count_chunks(part.base_size) + earlier_chunks)
    shares = [Share(files, check)]
    if worker == writers[0]:
        metadata = contents.metadata
        data[part.description_offset - share.offset - share.start :][: len(metadata)] = metadata
        files[INDEX_NUMBER] = memoryview(msgpack_codec.encode([part]))
        # It also has the whole base, whose files must not depend on the number of writers.
        if part.base_size:
            data, check = read(part.slices[0], private.base)
            private.base.drop()  # It is too large to keep until the next checkpoint.
            shares.append(Share({}, check, writer.split(data, 0)))
    return shares


def _make_check(
    contents: PartContents, pieces: Sequence[Piece], buffer: Buffer
) -> Callable[[], bool]:
    """Return the `Share.is_finite` of a buffer that holds these pieces of the tensors."""
    description = contents.description
    is_intact = contents.verifier(pieces, buffer)

    def check() -> bool:
        if not all(map(is_intact, pieces)):
            raise CheckpointError(
                "a snapshot does not match the digest that the workers agreed on, which may "
                "indicate faulty memory"
            )
        return description.is_finite

    return check

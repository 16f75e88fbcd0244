"""Lays out a ring's state as one part, and divides it among the writers of a checkpoint.

A part has the frozen base, then the tensors that are equal on all members, and then the values that
may differ between them. The layout does not depend on the number of writers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError
from reknit._utils.large_buffers import Buffer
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


def lay_out(captured: CapturedState, header: Part) -> tuple[PartContents, int]:
    """Return the part, and how many of its bytes after the base are equal on all members."""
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
    return contents, sum(aligned(entry.size) for entry in leading) - part.base_size


def copy_share(
    contents: PartContents,
    common_size: int,
    writers: Sequence[str],
    worker: str,
    writer: Writer,
    *,
    file: memory.SnapshotFile | None,
    private: SnapshotMemory,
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

    # The first writer has the last share, which extends over the values that may differ.
    is_first = worker == writers[0]
    number = writers[::-1].index(worker)
    share_size = common_size // len(writers) // _SHARE_ALIGNMENT * _SHARE_ALIGNMENT
    rest = part.slices[-1]
    start = number * share_size
    size = rest.size - start if is_first else share_size
    data, check = read(replace(rest, start=start, size=size), private)
    first_number = writer.count_chunks(part.base_size) + number * writer.count_chunks(share_size)
    files = writer.split(data, first_number)
    shares = [Share(files, check)]
    if is_first:
        metadata = contents.metadata
        data[part.description_offset - rest.offset - start :][: len(metadata)] = metadata
        files[INDEX_NUMBER] = memoryview(msgpack_codec.encode([part]))
        # It also has the whole base, whose files must not depend on the number of writers.
        if part.base_size:
            data, check = read(part.slices[0], SnapshotMemory())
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

"""Derives the files and the metadata of a checkpoint from a snapshot of restart mode.

A snapshot has one *part* for each rank, which is that rank's serialized state. A ``Part`` is the
header of a part, and a ``WrittenPart`` also has its data. These functions neither communicate nor
access the storage.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

from reknit._utils import msgpack_codec
from reknit.checkpoint.manifest import INDEX_NUMBER
from reknit.checkpoint.tensor_layout import chunk_count
from reknit.worker.state.snapshots.contents import WrittenPart
from reknit.worker.state.snapshots.parts import Part, loss_history_of

from .pending import ManifestFields, Share


def chunk_shares(
    parts: Sequence[Part], written: Sequence[WrittenPart], chunk_bytes: Callable[[int], int]
) -> list[Share]:
    """Divide this process's parts into chunk files, without copying their data.

    Chunks are numbered across all parts in rank order. For example, if each part has two chunks,
    the part of rank 1 is stored in files 2 and 3.

    Args:
        parts: The headers of all parts, in rank order.
        written: The parts that this process stores.
        chunk_bytes: Returns the chunk size for a part's size. It must give the same results in all
            processes, because each process computes the numbering independently.
    """
    sizes = {part.size for part in parts}
    chunks_by_part_size = {size: chunk_count(size, chunk_bytes(size)) for size in sizes}
    first_numbers = [0, *itertools.accumulate(chunks_by_part_size[part.size] for part in parts)]

    shares = []
    for written_part in written:
        part = written_part.part
        data = written_part.data.data[: part.size]
        size = chunk_bytes(len(data))
        chunks = [data[start : start + size] for start in range(0, len(data), size)]
        files = dict(enumerate(chunks, start=first_numbers[part.rank]))
        shares.append(Share(files, written_part.is_finite))
    return shares


def index_share(parts: Sequence[Part]) -> Share:
    """Return the index file, which holds the headers of all parts and no weights."""
    index = memoryview(msgpack_codec.encode(parts))
    return Share({INDEX_NUMBER: index}, is_finite=lambda: True)


def manifest_fields(parts: Sequence[Part], *, after_failure: bool) -> ManifestFields:
    """Return the metadata for the manifest, given the headers of all parts in rank order."""
    header = parts[0]
    fields = ManifestFields(
        has_parts=True,
        workers=len(parts),
        after_failure=after_failure,
        ends_training=header.is_result,
        # An earlier training that saved no checkpoint has no directory.
        requires=[directory for directory in header.final_checkpoints if directory],
    )

    # Retention keeps a checkpoint for each of these steps, so that a loss spike can be rolled back.
    if (losses := loss_history_of(parts)) is not None:
        fields.steps_before_spikes = [spike.good_step for spike in losses.spikes]
        if losses.last_normal is not None and not header.is_result:
            fields.normal_loss_step = losses.last_normal.step
    return fields

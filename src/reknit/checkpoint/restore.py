"""Reads the whole state in a checkpoint of either mode as one flat buffer, and verifies it."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import CheckpointError, StateError, WireError, parsing

from .chunks import BLOCK_BYTES
from .description import Description
from .latest import LATEST_RUN, RunSelection, read_latest
from .manifest import Manifest
from .part_layout import Segments, StoredPart, build_layout
from .storage import StoragePath
from .stored_data import StoredData
from .tensor_layout import Entry, Index, Layout, aligned, split_range

_CONCURRENT_READS = 4  # Hashing then overlaps with I/O.
_READ_BYTES = 8 * BLOCK_BYTES  # The amount that one thread reads consecutively.


@dataclasses.dataclass(frozen=True, slots=True)
class Restored:
    """A checkpoint that has been read into memory and verified.

    If only some tensors were requested, the rest of `memory` is uninitialized.
    """

    manifest: Manifest
    layout: Layout  # The location of each tensor in `memory`.
    memory: memoryview  # The flat state buffer of `layout.total` bytes.
    script: bytes = b""  # The serialized read position in an iterable dataset, if any.


class CheckpointReader:
    """Reads any tensor of a checkpoint.

    The constructor reads or derives the index, but reads no tensor data.

    Raises:
        CheckpointError: If a file is missing or damaged.
    """

    def __init__(self, path: StoragePath) -> None:
        self._data = StoredData(path)
        self._segments: Segments | None = None
        self.manifest = self._data.manifest
        encoded = self._data.read_index_file()
        try:
            if self.manifest.has_parts:
                self.index, self._segments = self._derive_index_and_segments(encoded)
            else:
                self.index = Index.decode(encoded)
        except (StateError, WireError) as error:
            name = f"{path.name}/{self.manifest.index.file}"
            raise CheckpointError(f"invalid checkpoint index {name}: {error}") from error
        if not 0 <= self.index.layout.total <= self._data.size:
            raise CheckpointError(
                f"{path.name}: the index declares {self.index.layout.total} bytes, which does not "
                "match the size of the chunks"
            )

    def read(self, offset: int, target: memoryview) -> None:
        """Fill `target` with verified bytes of the flat buffer that the index describes."""
        if self._segments is None:
            self._data.read(offset, target)
            return
        for number, start, piece in split_range(self._segments.bounds, offset, target):
            self._data.read(self._segments.stored_at[number] + start, piece)

    @parsing("the index of the checkpoint")
    def _derive_index_and_segments(self, encoded: bytes) -> tuple[Index, Segments]:
        """Return the index of a checkpoint of restart mode, and where its bytes are stored.

        `encoded` holds the header of each rank's part. If the state is fully replicated, only the
        description of rank 0 is read.
        """
        parts: list[StoredPart] = msgpack_codec.decode(encoded, list[StoredPart])
        starts = [0, *itertools.accumulate(part.size for part in parts)]

        def read_description(rank: int) -> memoryview:
            part = parts[rank]
            data = memoryview(bytearray(min(part.description_size, self._data.size)))
            self._data.read_unverified(starts[rank] + part.description_offset, data, download=False)
            if xxhash.xxh3_64_intdigest(data) != part.description_digest:
                # A verified read raises an error that names the damaged file.
                self._data.read(starts[rank] + part.description_offset, data)
                raise CheckpointError(
                    f"{self._data.path.name}: the metadata of rank {rank} is damaged"
                )
            return data

        def decode(data: memoryview) -> Description:
            return msgpack_codec.decode(data, Description)

        first = decode(read_description(0))
        digests = {part.replicated_digest for part in parts}
        is_replicated = not first.has_shards and len(digests) == 1
        other_ranks = () if is_replicated else range(1, len(parts))
        segments = Segments(parts)
        with ThreadPoolExecutor(_CONCURRENT_READS, "checkpoint-read") as pool:
            descriptions = map(decode, pool.map(read_description, other_ranks))
            layout = build_layout(first, descriptions, segments)
        layout.check()
        return Index(layout=layout), segments


def read_checkpoint(
    path: Path, wanted: Callable[[Layout], Sequence[Entry]] | None = None
) -> Restored:
    """Read a checkpoint into memory and verify its hashes.

    If `wanted` is given, it selects the tensors to read, and blocks that contain none of them are
    skipped.

    Raises:
        CheckpointError: For the first file that is missing or damaged.
    """
    reader = CheckpointReader(path)
    layout = reader.index.layout
    memory = np.empty(layout.total, np.uint8).data
    spans = [(0, layout.total)] if wanted is None else _merge_adjacent(wanted(layout))
    targets = {}
    for first, end in spans:
        for offset in range(first, end, _READ_BYTES):
            targets[offset] = memory[offset : min(offset + _READ_BYTES, end)]

    with ThreadPoolExecutor(_CONCURRENT_READS, "checkpoint-read") as pool:
        list(pool.map(reader.read, targets, targets.values()))
    return Restored(reader.manifest, layout, memory, reader.index.script)


def open_verified(path: Path) -> CheckpointReader:
    """Verify all data of a checkpoint without keeping it.

    Raise `CheckpointError` if a file is missing or damaged.
    """
    reader = CheckpointReader(path)
    total = reader.index.layout.total

    def check(first: int) -> None:
        block = np.empty(BLOCK_BYTES, np.uint8).data
        for offset in range(first, min(first + _READ_BYTES, total), BLOCK_BYTES):
            reader.read(offset, block[: total - offset])

    with ThreadPoolExecutor(_CONCURRENT_READS, "checkpoint-read") as pool:
        list(pool.map(check, range(0, total, _READ_BYTES)))
    return reader


def _merge_adjacent(entries: Iterable[Entry]) -> Iterator[tuple[int, int]]:
    """Yield the byte range `[first, end)` of each run of adjacent entries."""
    first = 0
    end = 0
    for entry in entries:
        if entry.offset != aligned(end):
            yield first, end
            first = entry.offset
        end = entry.offset + entry.size
    yield first, end


def open_latest(
    checkpoint_dir: Path | str, job: str, selection: RunSelection = LATEST_RUN
) -> tuple[CheckpointReader | None, tuple[str, ...]]:
    """Find and verify the latest valid checkpoint of the selected runs.

    Returns:
        The checkpoint (None if there is none), and the reasons why newer checkpoints were skipped.

    Raises:
        CheckpointError: If checkpoints exist but none is usable.
    """
    return read_latest(checkpoint_dir, job, open_verified, selection)

"""Reads a checkpoint into memory and verifies each of its files."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import xxhash

from reknit.runtime.errors import MALFORMED, CheckpointError, ReknitError

from .latest import read_latest
from .manifest import Manifest, StoredFile, check_file, read_manifest
from .storage import StoragePath
from .tensor_layout import Entry, Index, Layout

_CONCURRENT_READS = 4  # Files read concurrently, so that hashing overlaps with I/O.


@dataclasses.dataclass(frozen=True, slots=True)
class Restored:
    """A checkpoint that has been read into memory and verified."""

    manifest: Manifest
    layout: Layout  # The location of each tensor in `memory`.
    memory: memoryview  # The flat state buffer of `layout.total` bytes.
    script: bytes = b""  # The position in a stream.


def read_checkpoint(path: Path, wanted: Callable[[Layout], Sequence[Entry]] | None = None) -> Restored:
    """Read a checkpoint into memory and verify its hashes.

    If `wanted` is given, it selects the tensors to read, and files that contain none of them are skipped.

    Raises:
        CheckpointError: For the first file that is missing or damaged.
    """
    manifest, index = read_index(path)
    memory = np.empty(index.layout.total, np.uint8)
    entries = None if wanted is None else wanted(index.layout)

    def fill(stored: StoredFile) -> None:
        first, end = index.span(stored.number)
        if entries is None or any(one.offset < end and first < one.offset + one.size for one in entries):
            memory[first:end] = read_chunk(path, stored, end - first)

    with ThreadPoolExecutor(_CONCURRENT_READS, "checkpoint-read") as pool:
        list(pool.map(fill, manifest.chunks))
    return Restored(manifest, index.layout, memory.data, index.script)


def read_chunk(path: Path, stored: StoredFile, size: int) -> memoryview:
    """Return the `size` bytes of tensor data in a chunk file. Raise `CheckpointError` if the file is damaged."""
    return _tensor(_read(path, stored), size, f"{path.name}/{stored.file}")


def read_index(path: StoragePath) -> tuple[Manifest, Index]:
    """Read a checkpoint's manifest and index, but no tensor data. Raise `CheckpointError` if either is damaged."""
    manifest = read_manifest(path)
    try:
        index = Index.decode(_read(path, manifest.index))
    except CheckpointError:
        raise
    except ReknitError as error:
        raise CheckpointError(f"invalid checkpoint index {path.name}/{manifest.index.file}: {error}") from error
    if index.chunks != len(manifest.chunks):
        raise CheckpointError(
            f"{path.name}: the index lists {index.chunks} chunks, but the manifest lists {len(manifest.chunks)}"
        )
    if not 0 <= index.layout.total <= sum(chunk.bytes for chunk in manifest.chunks):
        raise CheckpointError(
            f"{path.name}: the index declares {index.layout.total} bytes, which does not match the size of the chunks"
        )
    return manifest, index


def latest_state(
    checkpoint_dir: Path | str, job: str, *, run: str = "", resume: bool = False, after: str = ""
) -> tuple[Restored | None, tuple[str, ...]]:
    """Read a job's latest valid checkpoint into memory.

    Only checkpoints of `run` are considered. With `resume`, so are those of the run `after` and of the runs that it was
    resumed from. `after` defaults to the run that saved the latest checkpoint.

    Returns:
        The checkpoint (None if there is none), and the reasons why newer checkpoints were skipped.

    Raises:
        CheckpointError: If checkpoints exist but none is usable.
    """
    return read_latest(checkpoint_dir, job, read_checkpoint, run=run, resume=resume, after=after)


def _read(directory: StoragePath, stored: StoredFile) -> bytes:
    """Read one checkpoint file and verify its size and hash against the manifest."""
    try:
        length = (directory / stored.file).stat().st_size
        data = (directory / stored.file).read_bytes() if length == stored.bytes else b""
    except OSError as error:
        raise CheckpointError(
            f"failed to read the checkpoint file {directory.name}/{stored.file}: {error.strerror}"
        ) from error
    check_file(directory.name, stored, length, xxhash.xxh3_128_hexdigest(data))
    return data


def _tensor(data: bytes, size: int, name: str) -> memoryview:
    """Return the raw tensor bytes of a checkpoint data file, which is a safetensors file with a single tensor."""
    start = 8 + int.from_bytes(data[:8], "little")
    try:
        offsets = json.loads(data[8:start])["flat"]["data_offsets"]
    except MALFORMED as error:
        raise CheckpointError(f"{name} has a damaged header") from error
    if offsets != [0, size] or len(data) != start + size:
        raise CheckpointError(f"{name} has the data offsets {offsets}, expected [0, {size}]")
    return memoryview(data)[start:]

"""A checkpoint from disk into memory, every file checked on the way, for `state.load`."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import xxhash

from reknit.runtime.errors import MALFORMED, CheckpointError, ReknitError

from .latest import newest
from .manifest import Manifest, StoredFile, check_file, read_manifest
from .storage import Folder
from .tensor_layout import Entry, Index, Layout, chunk_span

_AT_ONCE = 4  # files: one is checked while others are waited for


@dataclasses.dataclass(frozen=True, slots=True)
class Restored:
    """A verified state."""

    manifest: Manifest  # what the checkpoint says of itself
    layout: Layout  # where the tensors lie in `memory`
    memory: memoryview  # `layout.total` bytes
    script: bytes = b""  # The position in a stream. Earlier versions also stored untracked variables here.


def read_checkpoint(path: Path, wanted: Callable[[Layout], Sequence[Entry]] | None = None) -> Restored:
    """Read a checkpoint's directory; a `CheckpointError` names the first file that is missing or damaged.

    Chunks that hold nothing of the `wanted` tensors are not read, and take no memory.
    """
    manifest, index = read_index(path)
    memory = np.empty(index.layout.total, np.uint8)
    entries = None if wanted is None else wanted(index.layout)

    def fill(stored: StoredFile) -> None:
        first, end = chunk_span(index.layout.total, index.chunk_bytes, stored.number)
        if entries is None or any(one.offset < end and first < one.offset + one.size for one in entries):
            memory[first:end] = _tensor(_read(path, stored), end - first, f"{path.name}/{stored.file}")

    with ThreadPoolExecutor(_AT_ONCE, "checkpoint-read") as pool:
        list(pool.map(fill, manifest.chunks))
    return Restored(manifest, index.layout, memory.data, index.script)


def read_index(path: Folder) -> tuple[Manifest, Index]:
    """Read what a checkpoint's directory says of its tensors, not the tensors; a `CheckpointError`: it is damaged."""
    manifest = read_manifest(path)
    try:
        index = Index.decode(_read(path, manifest.index))
    except CheckpointError:
        raise
    except ReknitError as error:
        raise CheckpointError(f"{path.name}/{manifest.index.file}: {error}") from error
    if index.chunks != len(manifest.chunks):
        raise CheckpointError(f"{path.name}: its index has {index.chunks} chunks, its manifest {len(manifest.chunks)}")
    if not 0 <= index.layout.total <= sum(chunk.bytes for chunk in manifest.chunks):
        raise CheckpointError(f"{path.name}: its index has {index.layout.total} bytes, its chunks do not")
    return manifest, index


def newest_state(
    checkpoint_dir: Path | str, job: str, *, run: str = "", resume: bool = False, after: str = ""
) -> tuple[Restored | None, tuple[str, ...]]:
    """Return the newest checkpoint that can be read, None if there is none at all, and why newer ones were skipped.

    Only those of `run` count, unless it resumes: then also those of the line that ends with run `after`, or (empty)
    with the newest checkpoint's. If there are some and all are bad, that is a `CheckpointError`.
    """
    return newest(checkpoint_dir, job, read_checkpoint, run=run, resume=resume, after=after)


def _read(directory: Folder, stored: StoredFile) -> bytes:
    """Return one stored file, its length and hash compared with the manifest's; the largest have 16 MiB."""
    try:
        length = (directory / stored.file).stat().st_size
        data = (directory / stored.file).read_bytes() if length == stored.bytes else b""
    except OSError as error:
        raise CheckpointError(f"{directory.name}/{stored.file}: {error.strerror}") from error
    check_file(directory.name, stored, length, xxhash.xxh3_128_hexdigest(data))
    return data


def _tensor(data: bytes, size: int, name: str) -> memoryview:
    """Return the bytes of the one tensor in a chunk, which is a safetensors file."""
    begin = 8 + int.from_bytes(data[:8], "little")
    try:
        offsets = json.loads(data[8:begin])["flat"]["data_offsets"]
    except MALFORMED as error:
        raise CheckpointError(f"{name} has a damaged header") from error
    if offsets != [0, size] or len(data) != begin + size:
        raise CheckpointError(f"{name} holds the bytes {offsets}, not [0, {size}]")
    return memoryview(data)[begin:]

"""The data files of a checkpoint, in which each byte range can be verified separately.

A *chunk* is a safetensors file with a header of one page and two byte tensors. `flat` is the data,
and `hashes` has the hash of each *block* of the data. The hash in the manifest covers the header
and `hashes`, so each byte is hashed once.
"""

from __future__ import annotations

import contextlib
import functools
import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import xxhash

from reknit._utils.atomic_file import PAGE, DurableFile
from reknit._utils.errors import CheckpointError

from .manifest import INDEX_NUMBER, Manifest, StoredFile, check_file, hash_file, read_manifest

# Direct I/O needs aligned data.
HEADER_BYTES = PAGE
BLOCK_BYTES = 4 * 1024 * 1024
# The data between two fsync calls. One fsync of a large file would look like unresponsive storage.
SYNC_BYTES = 4 * BLOCK_BYTES
_HASH_BYTES = 16


def file_size(data_bytes: int) -> int:
    """Return the size of a chunk file with the given amount of data."""
    blocks = _ceil_div(data_bytes, BLOCK_BYTES)
    return HEADER_BYTES + data_bytes + blocks * _HASH_BYTES


def data_size(stored: StoredFile) -> int:
    """Return the amount of data in a chunk file. This is the inverse of `file_size`."""
    body = stored.bytes - HEADER_BYTES
    blocks = _ceil_div(body, BLOCK_BYTES + _HASH_BYTES)
    return max(0, body - blocks * _HASH_BYTES)


def _ceil_div(dividend: int, divisor: int) -> int:
    return (dividend + divisor - 1) // divisor


def _durable_bytes(synced: list[bytes]) -> int:
    return len(synced) * BLOCK_BYTES


def write_chunk(
    path: Path,
    data: memoryview,
    synced: list[bytes],
    on_progress: Callable[[int], None],
    *,
    direct: bool,
) -> str:
    """Write a chunk file atomically and durably, and return its hash.

    Args:
        path: The file.
        data: Its contents.
        synced: Receives the hash of each durable block. After an `OSError`, a call with the same
            list skips them.
        on_progress: Receives the size of the file after each write. An exception discards the file.
        direct: See `DurableFile`.
    """
    header = _header(len(data))
    resume_at = HEADER_BYTES + _durable_bytes(synced) if synced else None
    with DurableFile(path, direct=direct, resume_at=resume_at) as file:
        if file.written == 0:
            synced.clear()
            file.write(header)
            on_progress(file.written)

        hashes = list(synced)
        for start in range(_durable_bytes(synced), len(data), BLOCK_BYTES):
            if start - _durable_bytes(synced) >= SYNC_BYTES:
                file.sync()
                synced[:] = hashes  # The caller keeps this list for a retry.
            block = data[start : start + BLOCK_BYTES]
            hashes.append(xxhash.xxh3_128_digest(block))
            file.write(block)
            on_progress(file.written)

        table = b"".join(hashes)
        file.write(table)
        on_progress(file.written)
    return xxhash.xxh3_128_hexdigest(header + table)


def _header(size: int) -> bytes:
    """Return the header of a chunk file, which is a 64-bit length followed by padded JSON.

    See https://github.com/huggingface/safetensors for the specification.
    """
    end = file_size(size) - HEADER_BYTES
    tensors = {
        "flat": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]},
        "hashes": {"dtype": "U8", "shape": [end - size], "data_offsets": [size, end]},
    }
    text = json.dumps(tensors).encode().ljust(HEADER_BYTES - 8)
    return len(text).to_bytes(8, "little") + text


class Chunk:
    """Reads a chunk file from a disk.

    Its methods are thread-safe, and raise `CheckpointError` if they fail.
    """

    def __init__(self, path: Path, stored: StoredFile) -> None:
        self.size = data_size(stored)
        self._path = path
        self._stored = stored
        self._name = f"{path.parent.name}/{stored.file}"
        self._hashes: memoryview | None = None

    def hashes(self) -> memoryview:
        """Verify the file's size and block hashes against the manifest, and return the hashes."""
        if self._hashes is None:
            with reading(self._name), self._path.open("rb") as file:
                header = file.read(HEADER_BYTES)
                length = os.fstat(file.fileno()).st_size
                table = b""
                if length == self._stored.bytes:
                    file.seek(HEADER_BYTES + self.size)
                    table = file.read()
            check_file(
                self._path.parent.name,
                self._stored,
                length,
                xxhash.xxh3_128_hexdigest(header + table),
            )
            self._hashes = memoryview(table)
        return self._hashes

    def read_block(self, start: int, target: memoryview | None = None) -> memoryview:
        """Verify and return the block that starts at an offset in the data.

        `target` must have the block's size.
        """
        hash_offset = start // BLOCK_BYTES * _HASH_BYTES
        expected = self.hashes()[hash_offset : hash_offset + _HASH_BYTES]
        if target is None:
            target = memoryview(bytearray(min(BLOCK_BYTES, self.size - start)))
        self.read_unverified(start, target)
        if xxhash.xxh3_128_digest(target) != expected:
            first = HEADER_BYTES + start
            last = first + target.nbytes - 1
            raise CheckpointError(
                f"{self._name} is damaged: the block at bytes {first} to {last} does not match "
                "its hash"
            )
        return target

    def read_unverified(self, start: int, target: memoryview) -> None:
        """Fill `target` from an offset in the data."""
        with reading(self._name), self._path.open("rb", buffering=0) as file:
            file.seek(HEADER_BYTES + start)
            while target:
                count = file.readinto(target)
                if not count:
                    raise CheckpointError(f"{self._name} is truncated")
                target = target[count:]


@contextlib.contextmanager
def reading(name: str) -> Iterator[None]:
    """Convert an `OSError` to a `CheckpointError` that names a file."""
    try:
        yield
    except OSError as error:
        raise CheckpointError(
            f"failed to read the checkpoint file {name}: {error.strerror}"
        ) from error


def verify_file(
    path: Path,
    stored: StoredFile,
    run: Callable[[Callable[[], object]], object] = lambda read: read(),
) -> None:
    """Raise `CheckpointError` if a file differs from its manifest entry.

    `run` can give each read its own timeout.
    """
    if stored.number == INDEX_NUMBER:
        with reading(f"{path.parent.name}/{stored.file}"):
            run(lambda: check_file(path.parent.name, stored, *hash_file(path)))
        return
    chunk = Chunk(path, stored)
    run(chunk.hashes)
    for start in range(0, chunk.size, BLOCK_BYTES):
        run(functools.partial(chunk.read_block, start))


def verify(path: Path) -> Manifest:
    """Verify every file of a checkpoint against its manifest, and return the manifest.

    Raises:
        CheckpointError: For the first file that is missing or has the wrong size or hash.
    """
    manifest = read_manifest(path)
    for stored in manifest.files:
        verify_file(path / stored.file, stored)
    return manifest

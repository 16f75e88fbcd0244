"""Writes, downloads and reads the data files of a checkpoint.

A *chunk* is a safetensors file with a header of one page and two byte tensors. `flat` is the data,
and `hashes` has the hash of each *block* of the data. The hash in the manifest covers the header
and `hashes`, so each byte is hashed once, and each byte range can be verified separately.

All readers are thread-safe, and raise `CheckpointError` if a file is missing or damaged.
"""

from __future__ import annotations

import bisect
import collections
import contextlib
import functools
import itertools
import json
import math
import os
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import xxhash

from reknit._utils.atomic_file import PAGE, DurableFile, make_directory
from reknit._utils.errors import CheckpointError, StoreUnreachable

from .directory import locate_file, read_manifest, write_manifest
from .local_cache import CACHE_PERMISSIONS, cached_directory
from .manifest import BASE, INDEX_NUMBER, Manifest, StoredFile
from .storage import ObjectPath, StoragePath, trying_to

# Direct I/O needs aligned data.
HEADER_BYTES = PAGE
BLOCK_BYTES = 4 * 1024 * 1024
# The data between two fsync calls. One fsync of a large file would look like unresponsive storage.
SYNC_BYTES = 4 * BLOCK_BYTES
MIN_CHUNK_BYTES = 16 * 1024 * 1024  # The smallest size into which a writer divides its data.
CONCURRENT_READS = 4  # Hashing then overlaps with I/O.
READ_BYTES = 8 * BLOCK_BYTES  # The amount that one of those threads reads consecutively.
_HASH_BYTES = 16
# The size of a request. A chunk of the minimum size needs only one, with 1 MiB for its header.
_DOWNLOAD_BYTES = MIN_CHUNK_BYTES + 1024 * 1024
# The number of verified blocks to cache. Adjacent small reads share a block, which would otherwise
# be read and hashed for each of them, and several threads may be reading different blocks.
_CACHED_BLOCKS = 8


def file_size(data_bytes: int) -> int:
    """Return the size of a chunk file with the given amount of data."""
    return HEADER_BYTES + data_bytes + math.ceil(data_bytes / BLOCK_BYTES) * _HASH_BYTES


def data_size(stored: StoredFile) -> int:
    """Return the amount of data in a chunk file. This is the inverse of `file_size`."""
    body = stored.bytes - HEADER_BYTES
    return max(0, body - math.ceil(body / (BLOCK_BYTES + _HASH_BYTES)) * _HASH_BYTES)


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
        synced: Receives the hash of each durable block. After an `OSError`, a call with the same
            list skips them.
        on_progress: Receives the size of the file after each write. An exception discards the file.
        direct: See `DurableFile`.
    """
    header = _header(len(data))
    resume_at = HEADER_BYTES + len(synced) * BLOCK_BYTES if synced else None
    with DurableFile(path, direct=direct, resume_at=resume_at) as file:
        if file.written == 0:
            synced.clear()
            file.write(header)
            on_progress(file.written)
        hashes = list(synced)
        for start in range(len(synced) * BLOCK_BYTES, len(data), BLOCK_BYTES):
            if start - len(synced) * BLOCK_BYTES >= SYNC_BYTES:
                file.sync()
                synced[:] = hashes
            block = data[start : start + BLOCK_BYTES]
            hashes.append(xxhash.xxh3_128_digest(block))
            file.write(block)
            on_progress(file.written)
        table = b"".join(hashes)
        file.write(table)
        on_progress(file.written)
    return xxhash.xxh3_128_hexdigest(header + table)


def encode_chunk(
    data: memoryview, on_block: Callable[[int], None]
) -> tuple[list[bytes | memoryview], str]:
    """Return the pieces and the hash of the file that `write_chunk` would write, without a copy."""
    header = _header(len(data))
    blocks = [data[start : start + BLOCK_BYTES] for start in range(0, len(data), BLOCK_BYTES)]
    table = b""
    for number, block in enumerate(blocks):
        table += xxhash.xxh3_128_digest(block)
        on_block(number)
    return [header, *blocks, table], xxhash.xxh3_128_hexdigest(header + table)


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


class FileReader:
    """Keeps its latest file open, because the kernel reads ahead only within one open file.

    It serves one read at a time. Garbage collection closes the file, so a read that has timed out
    never loses its descriptor.
    """

    def __init__(self) -> None:
        self._path: Path | None = None
        self._fd = -1
        self._close: Callable[[], object] = lambda: None

    def read(self, path: Path, offset: int, target: memoryview) -> int:
        """Fill `target` unless the file ends earlier, and return the number of bytes."""
        if path != self._path:
            self._path = None
            self._close()
            self._fd = os.open(path, os.O_RDONLY)
            self._close = weakref.finalize(self, os.close, self._fd)
        self._path = None  # After an error, such as a stale NFS handle, the file is opened again.
        size = 0
        while size < len(target) and (count := os.preadv(self._fd, [target[size:]], offset + size)):
            size += count
        self._path = path
        return size


class _File:
    """A chunk or an index. Only chunks on a disk can be verified."""

    def __init__(self, path: StoragePath, stored: StoredFile) -> None:
        self.size = data_size(stored)
        self._path = path
        self._stored = stored
        directory = path.parent.name
        self._name = f"{directory}/{path.name if directory == BASE else stored.file}"
        self._hashes: bytes | None = None

    def read_index(self) -> bytes:
        with self._reading():
            self._check_size(self._path.stat().st_size)
            data = self._path.read_bytes()
        self._check_hash(data)
        return data

    def block_hashes(self) -> bytes:
        if self._hashes is None:
            assert isinstance(self._path, Path)
            with self._reading(), self._path.open("rb") as file:
                header = file.read(HEADER_BYTES)  # An I/O error takes precedence over the size.
                self._check_size(os.fstat(file.fileno()).st_size)
                file.seek(HEADER_BYTES + self.size)
                table = file.read()
            self._check_hash(header + table)
            self._hashes = table
        return self._hashes

    def read_block(self, start: int, target: memoryview | None = None) -> memoryview:
        """Verify and return the block at an offset in the data. `target` must have its size."""
        hashes = self.block_hashes()
        if target is None:
            target = memoryview(bytearray(min(BLOCK_BYTES, self.size - start)))
        self.read_unverified(start, target, FileReader())
        if not hashes.startswith(
            xxhash.xxh3_128_digest(target), start // BLOCK_BYTES * _HASH_BYTES
        ):
            first = HEADER_BYTES + start
            raise CheckpointError(
                f"{self._name} is damaged: the block at bytes {first} to "
                f"{first + len(target) - 1} does not match its hash"
            )
        return target

    def read_unverified(self, start: int, target: memoryview, reader: FileReader) -> None:
        with self._reading():
            if isinstance(self._path, ObjectPath):
                data = self._path.read_range(HEADER_BYTES + start, len(target))
                size = len(data)
                target[:size] = data
            else:
                size = reader.read(self._path, HEADER_BYTES + start, target)
        if size < len(target):
            raise CheckpointError(f"{self._name} is truncated")

    def _reading(self) -> contextlib.AbstractContextManager[None]:
        return trying_to(f"read the checkpoint file {self._name}")

    def _check_size(self, size: int) -> None:
        if size != self._stored.bytes:
            raise CheckpointError(f"{self._name} has {size} bytes, expected {self._stored.bytes}")

    def _check_hash(self, data: bytes) -> None:
        digest = xxhash.xxh3_128_hexdigest(data)
        if digest != self._stored.hash:
            raise CheckpointError(
                f"{self._name} is damaged: its hash is {digest}, expected {self._stored.hash}"
            )


def verify_file(
    path: Path,
    stored: StoredFile,
    run: Callable[[Callable[[], object]], object] = lambda read: read(),
) -> None:
    """Verify a file against its manifest entry. `run` can give each read its own timeout."""
    file = _File(path, stored)
    if stored.number == INDEX_NUMBER:
        run(file.read_index)
        return
    run(file.block_hashes)
    for start in range(0, file.size, BLOCK_BYTES):
        run(functools.partial(file.read_block, start))


def verify(path: Path) -> Manifest:
    """Verify every file of a checkpoint, and return its manifest."""
    manifest = read_manifest(path)
    for stored in manifest.files:
        verify_file(fetch_file(path, stored), stored)
    return manifest


def fetch(path: StoragePath) -> Path:
    """Return a local directory with all files of a checkpoint, downloading any that are missing."""
    if isinstance(path, Path):
        return path
    manifest = read_manifest(path)
    with _downloading(path) as local, ThreadPoolExecutor(CONCURRENT_READS) as pool:
        list(pool.map(functools.partial(fetch_file, path), manifest.files))
        write_manifest(local, manifest)
    return local


def fetch_file(path: StoragePath, stored: StoredFile) -> Path:
    """Return a local path of one file. Download it, unless the cache has an intact copy."""
    source = locate_file(path, stored)
    if isinstance(source, Path):
        return source
    with _downloading(path) as local:
        copy = local / stored.file
        with contextlib.suppress(CheckpointError):
            verify_file(copy, stored)
            return copy
        with DurableFile(copy) as file:
            try:
                while data := source.read_range(file.written, _DOWNLOAD_BYTES):
                    file.write(data)
            except FileNotFoundError as error:
                raise CheckpointError(
                    f"{source.parent.name}/{source.name} is missing from {path.parent.parent}"
                ) from error
            verify_file(file.temp, stored)
    return copy


@contextlib.contextmanager
def _downloading(path: StoragePath) -> Iterator[Path]:
    """Yield a checkpoint's directory in the cache, and convert `OSError` to `StoreUnreachable`."""
    local = cached_directory(path)
    try:
        make_directory(local, CACHE_PERMISSIONS)
        yield local
    except OSError as error:
        raise StoreUnreachable(
            f"failed to download {path} to {local}: {error.strerror or error}"
        ) from error


class StoredData:
    """Reads byte ranges of the concatenated chunks, and downloads each when it is first needed."""

    def __init__(self, path: StoragePath) -> None:
        self.path = path
        self.manifest = read_manifest(path)
        self._bounds = [0, *itertools.accumulate(map(data_size, self.manifest.chunks))]
        self.size = self._bounds[-1]
        self._files: dict[StoredFile, _File] = {}
        # One lock per file, so that different files can be downloaded concurrently.
        self._locks: dict[StoredFile, threading.Lock] = collections.defaultdict(threading.Lock)
        self._cached_block = functools.lru_cache(_CACHED_BLOCKS)(_File.read_block)

    def read_index_file(self) -> bytes:
        """Return the verified contents of the index file."""
        return self._open(self.manifest.index, download=False).read_index()

    def read(self, offset: int, target: memoryview) -> None:
        """Fill `target` with verified data."""
        for number, start, piece in split_range(self._bounds, offset, target):
            chunk = self._open(self.manifest.chunks[number], download=True)
            blocks = range(0, chunk.size + BLOCK_BYTES, BLOCK_BYTES)
            for block, block_offset, wanted in split_range(blocks, start, piece):
                if len(wanted) == BLOCK_BYTES:
                    chunk.read_block(blocks[block], wanted)
                else:
                    cached = self._cached_block(chunk, blocks[block])
                    wanted[:] = cached[block_offset : block_offset + len(wanted)]

    def read_unverified(
        self, offset: int, target: memoryview, *, download: bool, reader: FileReader | None = None
    ) -> None:
        """Fill `target` with data for which the caller has a checksum.

        With `download`, whole chunks are downloaded, because adjacent data is needed too.
        """
        for number, start, piece in split_range(self._bounds, offset, target):
            chunk = self._open(self.manifest.chunks[number], download=download)
            chunk.read_unverified(start, piece, reader or FileReader())

    def _open(self, stored: StoredFile, *, download: bool) -> _File:
        may_stay_remote = isinstance(self.path, ObjectPath) and not download
        if may_stay_remote and not (cached_directory(self.path) / stored.file).exists():
            return _File(locate_file(self.path, stored), stored)
        with self._locks[stored]:
            if stored not in self._files:
                self._files[stored] = _File(fetch_file(self.path, stored), stored)
            return self._files[stored]


def split_range(
    bounds: Sequence[int], offset: int, target: memoryview
) -> Iterator[tuple[int, int, memoryview]]:
    """Split a read of `len(target)` bytes at `offset` into one read for each interval of `bounds`.

    With the bounds [0, 100, 200], a read of 30 bytes at offset 90 yields `(0, 90, target[:10])` and
    `(1, 0, target[10:])`.

    Yields:
        The number of an interval, the offset within that interval, and the corresponding piece of
        `target`.
    """
    while target:
        if not bounds[0] <= offset < bounds[-1]:
            raise CheckpointError(
                f"the metadata refers to byte {offset}, but the checkpoint has {bounds[-1]} bytes"
            )
        number = bisect.bisect_right(bounds, offset) - 1
        piece = target[: bounds[number + 1] - offset]
        yield number, offset - bounds[number], piece
        offset += len(piece)
        target = target[len(piece) :]

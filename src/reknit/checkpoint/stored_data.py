"""Reads byte ranges of a checkpoint's data, which is the concatenation of its chunks."""

from __future__ import annotations

import collections
import functools
import itertools
import threading
from pathlib import Path

import xxhash

from reknit._utils.errors import CheckpointError

from .chunks import BLOCK_BYTES, HEADER_BYTES, Chunk, data_size, reading
from .local_cache import cached_directory, fetch_file
from .manifest import check_file, read_manifest
from .object_store import ObjectPath
from .storage import StoragePath
from .tensor_layout import split_range

# The number of verified blocks to cache. Adjacent small reads share a block, which would otherwise
# be read and hashed for each of them, and several threads may be reading different blocks.
_CACHED_BLOCKS = 8


class StoredData:
    """The files of one checkpoint.

    Chunks in an object store are downloaded when they are first needed.

    All methods are thread-safe, and raise `CheckpointError` if a file is missing or damaged.
    """

    def __init__(self, path: StoragePath) -> None:
        self.path = path
        self.manifest = read_manifest(path)
        # The offset of each chunk in the data, followed by the total size.
        self._bounds = [0, *itertools.accumulate(map(data_size, self.manifest.chunks))]
        self.size = self._bounds[-1]
        self._chunks: dict[int, Chunk] = {}
        # One lock per chunk, so that different chunks can be downloaded concurrently.
        self._locks: dict[int, threading.Lock] = collections.defaultdict(threading.Lock)
        self._cached_block = functools.lru_cache(_CACHED_BLOCKS)(Chunk.read_block)

    def read_index_file(self) -> bytes:
        """Return the verified contents of the index file."""
        stored = self.manifest.index
        path = self.path / stored.file
        if self._is_local(stored.file):
            path = fetch_file(self.path, stored)  # Prefer the cached copy to the object store.
        with reading(f"{self.path.name}/{stored.file}"):
            length = path.stat().st_size
            data = path.read_bytes() if length == stored.bytes else b""
        check_file(self.path.name, stored, length, xxhash.xxh3_128_hexdigest(data))
        return data

    def read(self, offset: int, target: memoryview) -> None:
        """Fill `target` with verified data."""
        for number, start, piece in split_range(self._bounds, offset, target):
            chunk = self._fetch_chunk(number)
            blocks = range(0, chunk.size + BLOCK_BYTES, BLOCK_BYTES)
            for block, block_offset, wanted in split_range(blocks, start, piece):
                is_whole_block = len(wanted) == min(BLOCK_BYTES, chunk.size - blocks[block])
                if is_whole_block:
                    chunk.read_block(blocks[block], wanted)
                else:
                    cached = self._cached_block(chunk, blocks[block])
                    wanted[:] = cached[block_offset : block_offset + len(wanted)]

    def read_unverified(self, offset: int, target: memoryview, *, download: bool) -> None:
        """Fill `target` with data for which the caller has a checksum.

        Args:
            download: Whether to download whole chunks from an object store, because adjacent data
                is needed too.
        """
        for number, start, piece in split_range(self._bounds, offset, target):
            stored = self.manifest.chunks[number]
            if download or self._is_local(stored.file):
                self._fetch_chunk(number).read_unverified(start, piece)
                continue
            assert isinstance(self.path, ObjectPath)
            name = f"{self.path.name}/{stored.file}"
            with reading(name):
                data = (self.path / stored.file).read_range(HEADER_BYTES + start, len(piece))
            if len(data) != len(piece):
                raise CheckpointError(f"{name} is truncated")
            piece[:] = data

    def _is_local(self, file: str) -> bool:
        return isinstance(self.path, Path) or (cached_directory(self.path) / file).exists()

    def _fetch_chunk(self, number: int) -> Chunk:
        """Return the reader of a chunk, and download the file on first use if it is remote."""
        with self._locks[number]:
            if number not in self._chunks:
                stored = self.manifest.chunks[number]
                self._chunks[number] = Chunk(fetch_file(self.path, stored), stored)
            return self._chunks[number]

"""Reads byte ranges of each rank's part from the chunk files of a checkpoint, without touching any other file."""

from __future__ import annotations

import bisect
import collections
import functools
import threading
from collections.abc import Sequence
from pathlib import Path

import msgspec
import numpy as np

from reknit.checkpoint.deadline import call_with_retries
from reknit.checkpoint.local_cache import fetch_file
from reknit.checkpoint.manifest import read_manifest
from reknit.checkpoint.storage import StoragePath
from reknit.runtime.errors import CheckpointError
from reknit.runtime.large_buffers import Buffer
from reknit.worker.state.snapshots.parts import Part

from .chunk_plan import ChunkPlan


class _Parts(msgspec.Struct, frozen=True):
    """The headers of the parts of a checkpoint, from which the position of all data follows."""

    parts: list[Part]
    chunk_bytes: int


def encode_parts(parts: Sequence[Part], chunk_bytes: int) -> str:
    """Return the value for ``Manifest.parts``."""
    return msgspec.json.encode(_Parts(list(parts), chunk_bytes)).decode()


class CheckpointSource:
    """Reads a checkpoint of restart mode. Files in an object store are downloaded when they are first needed.

    Raises:
        CheckpointError: If the manifest is damaged, or if the checkpoint was written in ring mode.
    """

    copies = 1

    def __init__(self, path: StoragePath) -> None:
        self._path = path
        self.manifest = call_with_retries(lambda: read_manifest(path), path)
        if not self.manifest.parts:
            raise CheckpointError(
                f"{path.name} was written in ring mode; pass it to --init-from to start a new run from it"
            )
        stored = msgspec.json.decode(self.manifest.parts, type=_Parts)
        self.parts: Sequence[Part] = stored.parts
        self._chunks = ChunkPlan(stored.parts, stored.chunk_bytes).chunks
        self._files: dict[int, Path] = {}
        self._locks: dict[int, threading.Lock] = collections.defaultdict(threading.Lock)

    def read(self, rank: int, offset: int, size: int, copy: int) -> Buffer:  # noqa: ARG002
        """Return a byte range of a rank's part. Raises ``CheckpointError`` if a file is missing or truncated."""
        data, done, chunks = np.empty(size, np.uint8), 0, self._chunks[rank]
        while done < size:
            chunk = chunks[bisect.bisect_right(chunks, offset + done, key=lambda chunk: chunk.offset) - 1]
            within = offset + done - chunk.offset
            target = data[done : done + chunk.size - within]
            name = self.manifest.chunks[chunk.number].file
            try:
                count = call_with_retries(functools.partial(self._read_into, target, chunk.number, within), self._path)
            except (OSError, OverflowError) as error:
                raise CheckpointError(f"failed to read {name}: {error}") from error
            if not count:
                raise CheckpointError(f"{name} is truncated")
            done += count
        return data

    def close(self) -> None:
        """Do nothing, because checkpoint files are closed after each read."""

    def _read_into(self, target: Buffer, number: int, offset: int) -> int:
        with self._file(number).open("rb", buffering=0) as file:
            file.seek(8 + int.from_bytes(file.read(8), "little") + offset)  # Skip the safetensors header.
            return file.readinto(target.data)

    def _file(self, number: int) -> Path:
        with self._locks[number]:
            if number not in self._files:
                self._files[number] = fetch_file(self._path, self.manifest.chunks[number])
            return self._files[number]

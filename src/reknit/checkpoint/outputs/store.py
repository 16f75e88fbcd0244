"""Reads, writes and deletes the objects of a copy. Each call may block, or raise an error."""

from __future__ import annotations

import collections
import functools
import re
import secrets
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future
from typing import BinaryIO, TypeVar

import xxhash

from reknit._utils.background_writer import BackgroundWriter
from reknit._utils.errors import CheckpointError
from reknit._utils.formats import check_format
from reknit._utils.non_utf8_text import from_json, to_json
from reknit.checkpoint.directory import remove_directory
from reknit.checkpoint.storage import (
    RETRY_TIMEOUT,
    StoragePath,
    children,
    is_real_directory,
    real_entries,
    storage_path,
    write_record,
)

from .index import (
    CHUNK_BYTES,
    CHUNK_NAME,
    CLAIM_NAME,
    INDEX_NAME,
    OutputIndex,
    StoredOutput,
    Version,
    merge_parts,
)

T = TypeVar("T")
OUTPUTS = "outputs"
_DRAFT = re.compile(r"\.+(.+?)\.[0-9a-f]{8}(\.[^.]*\.tmp)?")  # See `write_record`.
_READ_ATTEMPTS = 5
# One connection to an object store is slower than a node's network.
_connections = [BackgroundWriter(f"output-transfer-{number}") for number in range(4)]


class OutputStore:
    """The copies of the runs of one lineage."""

    def __init__(self, directory: StoragePath) -> None:
        self._directory = directory
        self._files = directory / "files"

    @classmethod
    def of(
        cls, checkpoint_dir: str, job: str, first_run: str, timeout: float = RETRY_TIMEOUT
    ) -> OutputStore:
        """Return the copies of a lineage, without contacting the storage."""
        return cls(storage_path(checkpoint_dir, timeout=timeout) / job / OUTPUTS / first_run)

    @classmethod
    def of_job(cls, checkpoint_dir: str, job: str) -> list[OutputStore]:
        """Return the copies of all lineages of a job."""
        directory = storage_path(checkpoint_dir) / job
        paths = real_entries(directory / OUTPUTS) if is_real_directory(directory) else []
        return [cls(path) for path in paths if is_real_directory(path)]

    def __str__(self) -> str:
        return str(self._directory.parent)

    def writers(self) -> list[str]:
        """Return the writers that have claimed the copy, latest first."""
        matches = (CLAIM_NAME.fullmatch(path.name) for path in children(self._directory))
        return sorted((match["writer"] for match in matches if match), reverse=True)

    def read(self) -> list[OutputIndex]:
        """Return the index of each run, latest first."""
        for _ in range(_READ_ATTEMPTS - 1):
            try:
                return self._read()
            except FileNotFoundError:  # A later writer has replaced a listed index.
                continue
        return self._read()

    def _read(self) -> list[OutputIndex]:
        paths: dict[str, dict[int, StoragePath]] = {}
        for path in children(self._directory):
            if match := INDEX_NAME.fullmatch(path.name):
                paths.setdefault(match["writer"], {})[int(match["part"])] = path
        runs: dict[str, OutputIndex] = {}
        for _, parts in sorted(paths.items(), reverse=True):
            if 0 in parts:
                index = merge_parts([_read_index(parts[number]) for number in sorted(parts)])
                runs.setdefault(index.run, index)
        return list(runs.values())

    def claim(self, writer: str) -> None:
        """Keep the earlier writers from deleting anything."""
        write_record(self._directory / f"{writer}.claim", b"", overwrite=True)

    def publish(self, index: OutputIndex, part: int) -> None:
        """Create or replace a part of a writer's index."""
        path = self._directory / f"{index.writer}.{part}.json"
        write_record(path, to_json(index), overwrite=True)

    def upload(self, file: BinaryIO, version: Version, writer: str, part: int) -> StoredOutput:
        """Store the first bytes of a file that may still grow, or raise `EOFError`."""
        key = f"{writer}.{part}.{secrets.token_hex(8)}"
        digest = xxhash.xxh3_128()

        def writes() -> Iterator[Callable[[], None]]:
            for number, start in enumerate(range(0, version.size, CHUNK_BYTES)):
                size = min(CHUNK_BYTES, version.size - start)
                if len(data := file.read(size)) < size:
                    raise EOFError
                digest.update(data)
                path = self._files / f"{key}-{number}"
                yield functools.partial(write_record, path, data, overwrite=True)

        collections.deque(_overlapped(writes()), maxlen=0)
        return StoredOutput(key, *version, digest.hexdigest())

    def download(self, stored: StoredOutput, file: BinaryIO) -> None:
        """Write the contents of a stored file, and verify them."""
        digest = xxhash.xxh3_128()
        for data in _overlapped(functools.partial(self._read_chunk, n) for n in stored.chunks):
            digest.update(data)
            file.write(data)
        if digest.hexdigest() != stored.digest:
            raise CheckpointError(f"{self._files}/{stored.key}-* is damaged: its hash differs")

    def _read_chunk(self, name: str) -> bytes:
        try:
            return (self._files / name).read_bytes()
        except FileNotFoundError:
            raise CheckpointError(f"{self._files / name} has been deleted") from None

    def sweep(self, own: OutputIndex, part: int, results: Collection[OutputIndex]) -> None:
        """Delete what neither a published part nor the `results` of earlier runs need.

        Part 0 is responsible for the objects of the earlier writers.
        """
        writers = {own.writer, *(result.writer for result in results)}
        keys = own.keys.union(*(result.keys for result in results))
        # Indexes go first, so that a reader never finds one without its files.
        for path in children(self._directory) if part == 0 else ():
            match = INDEX_NAME.fullmatch(path.name) or CLAIM_NAME.fullmatch(path.name)
            if match and match["writer"] < own.writer and match["writer"] not in writers:
                path.unlink(missing_ok=True)
        for path in children(self._files):
            match = CHUNK_NAME.fullmatch(_final_name(path.name))
            if not match or match["key"] in keys:
                continue
            is_own = (match["writer"], int(match["part"])) == (own.writer, part)
            if is_own or (part == 0 and match["writer"] < own.writer):
                path.unlink(missing_ok=True)

    def delete(self) -> None:
        """Delete all copies of the lineage, but no file that reknit did not write."""
        for path in [*real_entries(self._directory), *real_entries(self._files)]:
            name = _final_name(path.name)
            if any(kind.fullmatch(name) for kind in (INDEX_NAME, CLAIM_NAME, CHUNK_NAME)):
                path.unlink(missing_ok=True)
        for directory in (self._files, self._directory, self._directory.parent):
            remove_directory(directory)


def _read_index(path: StoragePath) -> OutputIndex:
    try:
        return from_json(check_format(path.read_bytes(), path), OutputIndex)
    except ValueError as error:
        raise CheckpointError(
            f"{path} is damaged: {error}", hint="restore that file, or delete it"
        ) from error


def _final_name(name: str) -> str:
    """Return the name that a killed writer would have given to a temporary file."""
    return match[1] if (match := _DRAFT.fullmatch(name)) else name


def start_connections() -> None:
    """Start the threads of the transfers, which an exiting interpreter no longer permits."""
    for connection in _connections:
        connection.submit(lambda: None)


def _overlapped(transfers: Iterable[Callable[[], T]]) -> Iterator[T]:
    """Run a few transfers at a time, and yield their results in order."""
    running: collections.deque[Future[T]] = collections.deque()
    for number, transfer in enumerate(transfers):
        running.append(_connections[number % len(_connections)].call(transfer))
        if len(running) == len(_connections):
            yield running.popleft().result()
    while running:
        yield running.popleft().result()

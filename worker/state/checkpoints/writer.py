"""Writes this worker's part of a checkpoint: chunks of the serialized state as safetensors files, and the index.

Files for an object store are first written to the local disk and then uploaded.

The chunk boundaries do not depend on the number of workers, so any number of workers can write or read a checkpoint.
Each file contains one byte tensor named ``flat``, and the index maps the model's tensors to it.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from pathlib import Path
from typing import TypeVar

import xxhash

from reknit.checkpoint.local_cache import PRIVATE, local_directory, prune_cache
from reknit.checkpoint.manifest import INDEX_NUMBER, StoredFile, chunk_file, directory_name
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Index
from reknit.runtime.atomic_file import PAGE, DurableFile, make_directory
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.state.snapshots.buffers import Snapshot

CHUNK_BYTES = 16 * 1024 * 1024
MAX_THREADS = 4
_PIECE = 4 * 1024 * 1024  # Bytes that are hashed and written between two checks for cancellation.


class Writer:
    """Writes checkpoint files to a disk.

    Attributes:
        root: The job's checkpoint directory, or its local cache.
        uploads: Sends files to the object store, if the job uses one.
    """

    def __init__(
        self,
        worker: str,  # It is part of the file names, so that two writers never use the same file.
        *,
        job: str,
        checkpoint_dir: Path | str,  # The directory or URL that contains the checkpoints of all jobs.
        chunk_bytes: int = CHUNK_BYTES,  # Must be the same on all workers.
        keep: int = 3,  # Number of local copies to keep of checkpoints in an object store.
        upload_limit: float = 0.0,  # In bytes per second; 0 means no limit.
        threads: int = MAX_THREADS,  # Number of files that are written or uploaded at the same time.
    ) -> None:
        address = str(checkpoint_dir)
        self.root = local_directory(checkpoint_dir) / job
        self.uploads = Uploads(address, job, upload_limit, threads) if is_address(address) else None
        self.chunk_bytes = chunk_bytes
        self._worker = worker
        self._keep = keep
        self._threads = threads

    def write(
        self,
        snapshot: Snapshot,
        checkpoint: str,
        chunks: Sequence[int],
        on_piece: Callable[[str], None] = lambda _piece: None,
    ) -> Generator[StoredFile, None, None]:
        """Write files of a snapshot, and yield each one when it is durable.

        Args:
            chunks: The numbers of chunks that the snapshot contains; -1 is the index.
            on_piece: Receives a name for each piece of a file that has been written. An exception discards the file.
        """
        directory = self.root / directory_name(snapshot.step, checkpoint)
        if self.uploads is None:
            make_directory(directory)
        else:
            make_directory(directory, PRIVATE)
            prune_cache(self.root, self._keep + 1)  # The count includes the directory just created.
        index = Index(
            layout=snapshot.layout,
            chunk_bytes=self.chunk_bytes,
            chunk_starts=snapshot.chunk_starts,
            script=snapshot.script,
        )

        def write_file(chunk: int) -> StoredFile:
            name = chunk_file(chunk, self._worker)
            head, body = _contents(index, snapshot, checkpoint, chunk)
            hasher = xxhash.xxh3_128()
            with DurableFile(directory / name, direct=self.uploads is None) as file:
                for data in (memoryview(head), body):
                    for at in range(0, len(data), _PIECE):
                        piece = data[at : at + _PIECE]
                        hasher.update(piece)
                        file.write(piece)
                        on_piece(f"{name}:{at + len(piece)}")
            return StoredFile(chunk, name, len(head) + len(body), hasher.hexdigest(), self._worker)

        yield from map_concurrently(chunks, write_file, self._threads)

    def can_write_chunk(self) -> bool:
        """Return whether the disk stores a new file of the size of a chunk. This blocks during an outage."""
        try:
            with tempfile.TemporaryFile(dir=self.root, prefix=".probe-") as file:
                file.write(os.urandom(self.chunk_bytes))
                file.flush()
                os.fsync(file.fileno())
        except OSError:
            return False
        return True


def _contents(index: Index, snapshot: Snapshot, checkpoint: str, chunk: int) -> tuple[bytes, memoryview]:
    """Return the header and the body of a checkpoint file."""
    if chunk == INDEX_NUMBER:
        return index.encode(), memoryview(b"")
    first, end = index.span(chunk)
    place = first - snapshot.first if snapshot.chunk_places is None else snapshot.chunk_places[chunk]
    body = snapshot.memory[place : place + end - first]
    return safetensors_header(len(body), checkpoint=checkpoint, step=snapshot.step, chunk=chunk, first=first), body


def safetensors_header(size: int, **facts: int | str) -> bytes:
    """Return the header of a safetensors file that contains one tensor ``flat`` of ``size`` bytes.

    The header is a 64-bit length followed by JSON (https://github.com/huggingface/safetensors). It is padded with
    spaces so that the tensor is page-aligned.
    """
    header = {
        "__metadata__": {name: str(value) for name, value in facts.items()},
        "flat": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]},
    }
    text = json.dumps(header, separators=(",", ":"), sort_keys=True).encode()
    text += b" " * (-(8 + len(text)) % PAGE)
    return len(text).to_bytes(8, "little") + text


class Uploads:
    """Uploads checkpoint files to an object store concurrently, with a limit on their combined rate.

    Args:
        address: The URL that contains the checkpoints of all jobs.
        limit: The maximum average rate in bytes per second; 0 means no limit.
        threads: The number of concurrent uploads.
    """

    def __init__(self, address: str, job: str, limit: float = 0.0, threads: int = MAX_THREADS) -> None:
        self._threads = threads
        self._job = ObjectPath.at(address) / job
        self._limit = limit
        self._lock = threading.Lock()
        self._free_at = 0.0  # The earliest time at which the next upload may start.

    def send(self, directory: Path, files: Iterable[str], cancelled: Callable[[float], bool]) -> Iterator[str]:
        """Upload files from a checkpoint's directory, and yield the name of each when it is stored.

        Args:
            cancelled: Waits for at most the given number of seconds, and returns whether the checkpoint was cancelled.
                The remaining files are then skipped.

        Raises:
            StoreUnreachable: If an upload fails.
        """

        def one(name: str) -> str:
            data = (directory / name).read_bytes()
            if cancelled(self._wait_for(len(data))):
                return ""
            (self._job / directory.name / name).write_bytes(data)
            return name

        with contextlib.closing(map_concurrently(tuple(files), one, self._threads)) as sent:
            yield from filter(None, sent)

    def _wait_for(self, size: int) -> float:
        """Reserve bandwidth for a file of ``size`` bytes, and return the seconds to wait before uploading it."""
        if not self._limit:
            return 0.0
        with self._lock:
            now = time.monotonic()
            at = max(now, self._free_at)
            self._free_at = at + size / self._limit
            return at - now


T = TypeVar("T")
R = TypeVar("R")


def map_concurrently(items: Sequence[T], work: Callable[[T], R], limit: int = MAX_THREADS) -> Generator[R, None, None]:
    """Apply ``work`` to the items on several threads and yield the results as they complete.

    Stop at the first error.
    """
    left, done = deque(items), queue.SimpleQueue[R | BaseException]()

    def run() -> None:
        lower_thread_priority()
        with contextlib.suppress(IndexError):
            while True:
                item = left.popleft()
                try:
                    done.put(work(item))
                except BaseException as error:  # noqa: BLE001 - the consuming thread raises it
                    done.put(error)

    # A thread pool would be joined at interpreter exit, which could hang forever on an unresponsive disk.
    threads = [threading.Thread(target=run, name="checkpoint-file", daemon=True) for _ in items[:limit]]
    for thread in threads:
        thread.start()
    try:
        for _ in items:
            result = done.get()
            if isinstance(result, BaseException):
                raise result
            yield result
    finally:
        left.clear()
        for thread in threads:
            thread.join()

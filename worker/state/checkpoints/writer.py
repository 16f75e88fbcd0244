"""Writes this worker's files of a checkpoint.

The files are the index, and chunks of the serialized state in the safetensors format. Files for an
object store are first written to the local disk and then uploaded.
"""

from __future__ import annotations

import contextlib
import math
import os
import queue
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TypeVar

import xxhash

from reknit._utils.atomic_file import PAGE, DurableFile, make_directory
from reknit.checkpoint.chunks import SYNC_BYTES, file_size, write_chunk
from reknit.checkpoint.local_cache import CACHE_PERMISSIONS, local_directory, prune_cache
from reknit.checkpoint.manifest import INDEX_NUMBER, MIN_CHUNK_BYTES, StoredFile, chunk_file
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Index, chunk_span
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.state.snapshots.buffers import Snapshot

T = TypeVar("T")
R = TypeVar("R")
# The hashes of the blocks of one chunk that are already durable.
BlockHashes = list[bytes]

MAX_THREADS = 4
# Objects are limited in size, because an upload is held in memory and is retried as a whole.
MAX_OBJECT_BYTES = 64 * 1024 * 1024
# With two files, a writer hashes one while the other waits for the disk.
_FILES_PER_WRITER = 2
# With this many objects, the uploads in progress hold a quarter of a writer's data in memory.
_OBJECTS_PER_WRITER = 4 * MAX_THREADS


class Writer:
    """Writes checkpoint files to a disk.

    Args:
        worker: A part of each file name, so that two writers never use the same file.
        job: The name of the job.
        checkpoint_dir: The directory or URL that contains the checkpoints of all jobs.
        keep: The number of local copies to keep of checkpoints in an object store.
        threads: The number of files that are written or uploaded at the same time.

    Attributes:
        root: The job's checkpoint directory, or its local cache.
        uploads: Sends files to the object store, if the job uses one.
    """

    def __init__(
        self,
        worker: str,
        *,
        job: str,
        checkpoint_dir: Path | str,
        keep: int = 3,
        threads: int = MAX_THREADS,
    ) -> None:
        address = str(checkpoint_dir)
        self.root = local_directory(checkpoint_dir) / job
        self.uploads: Uploads | None = None
        if is_address(address):
            self.uploads = Uploads(address, job, threads)
        self.min_chunk_bytes = MIN_CHUNK_BYTES
        self._worker = worker
        self._local_copies_to_keep = keep
        self._threads = threads

    def chunk_bytes(self, total: int, writers: int = 1) -> int:
        """Return the size of the chunks into which ``writers`` divide ``total`` bytes.

        The last one may be smaller.
        """
        if self.uploads is None:
            size = total / (writers * _FILES_PER_WRITER)
        else:
            size = min(total / (writers * _OBJECTS_PER_WRITER), MAX_OBJECT_BYTES)
        alignment = min(PAGE, self.min_chunk_bytes)
        return max(self.min_chunk_bytes, math.ceil(size / alignment) * alignment)

    def write(
        self,
        name: str,
        files: Mapping[int, memoryview],
        synced: dict[int, BlockHashes],
        on_piece: Callable[[str], None] = lambda _piece: None,
    ) -> Generator[StoredFile, None, None]:
        """Write files of a checkpoint, and yield each one when it is durable.

        Nothing happens until the generator is iterated. Exhaust or close it to join its threads.
        With an object store, this also deletes the oldest local copies beyond ``keep``.

        Args:
            name: The name of the checkpoint's directory.
            files: The data of each file, by number.
            synced: Records the progress within each chunk, from which a retry with the same
                dictionary continues.
            on_piece: Receives a name for each piece of a file that has been written. It is called
                concurrently on the file threads, and an exception aborts the write.

        Raises:
            OSError: If a file cannot be written. The files that were yielded remain valid.
        """
        directory = self.root / name
        if self.uploads is None:
            make_directory(directory)
        else:
            make_directory(directory, CACHE_PERMISSIONS)
            # The count includes the directory just created.
            prune_cache(self.root, self._local_copies_to_keep + 1)

        def write_file(number: int) -> StoredFile:
            path = directory / chunk_file(number, self._worker)
            data = files[number]
            if number == INDEX_NUMBER:
                with DurableFile(path) as file:
                    file.write(data)
                    on_piece(path.name)
                return StoredFile(number, len(data), xxhash.xxh3_128_hexdigest(data), self._worker)
            digest = write_chunk(
                path,
                data,
                synced.setdefault(number, []),
                lambda size: on_piece(f"{path.name}:{size}"),
                # An upload reads the file again, so it benefits from the page cache.
                direct=self.uploads is None,
            )
            return StoredFile(number, file_size(len(data)), digest, self._worker)

        yield from map_concurrently(list(files), write_file, self._threads)

    def can_write_chunk(self) -> bool:
        """Probe the disk with a temporary file, and return whether the write has succeeded.

        The probe syncs as much incompressible data as a real write does at a time, so it is equally
        slow on a slow disk. It has no timeout, and blocks during an outage.
        """
        try:
            with tempfile.TemporaryFile(dir=self.root, prefix=".probe-") as file:
                file.write(os.urandom(SYNC_BYTES))
                file.flush()
                os.fsync(file.fileno())
        except OSError:
            return False
        return True


def flat_files(
    snapshot: Snapshot, numbers: Iterable[int], chunk_bytes: int
) -> dict[int, memoryview]:
    """Return the data of some files of a checkpoint of ring mode.

    ``snapshot.memory`` holds the range of the serialized state that starts at ``snapshot.offset``,
    and must cover the chunks in ``numbers``. The returned chunks are views of that memory.
    """
    files = {}
    for number in numbers:
        if number == INDEX_NUMBER:
            index = Index(layout=snapshot.layout, script=snapshot.script_state)
            files[number] = memoryview(index.encode())
        else:
            first, end = chunk_span(snapshot.layout.total, chunk_bytes, number)
            files[number] = snapshot.memory[first - snapshot.offset : end - snapshot.offset]
    return files


class Uploads:
    """Uploads checkpoint files to an object store concurrently.

    Args:
        address: The URL that contains the checkpoints of all jobs.
        threads: The number of concurrent uploads.
    """

    def __init__(self, address: str, job: str, threads: int = MAX_THREADS) -> None:
        self._threads = threads
        self._job_directory = ObjectPath.at(address) / job

    def send(
        self, directory: Path, files: Iterable[str], is_cancelled: Callable[[], bool]
    ) -> Iterator[str]:
        """Upload files from a checkpoint's directory, and yield the name of each when it is stored.

        Args:
            is_cancelled: Returns whether to skip the remaining files.

        Raises:
            StoreUnreachable: If an upload fails.
        """

        def upload(name: str) -> str | None:
            if is_cancelled():
                return None
            data = (directory / name).read_bytes()
            (self._job_directory / directory.name / name).write_bytes(data)
            return name

        with contextlib.closing(map_concurrently(tuple(files), upload, self._threads)) as sent:
            yield from filter(None, sent)


def map_concurrently(
    items: Sequence[T], work: Callable[[T], R], limit: int = MAX_THREADS
) -> Generator[R, None, None]:
    """Apply ``work`` to the items on several threads and yield the results as they complete.

    The first error is raised, and the items that have not been started are skipped. Closing the
    generator also skips them. In both cases, it first waits for the calls that are running.
    """
    remaining = deque(items)
    results = queue.SimpleQueue[R | BaseException]()

    def run() -> None:
        lower_thread_priority()
        while True:
            try:
                item = remaining.popleft()
            except IndexError:
                return
            try:
                results.put(work(item))
            except BaseException as error:  # noqa: BLE001 - The consuming thread raises it.
                results.put(error)

    # A thread pool would be joined at interpreter exit, which could hang forever on an unresponsive
    # disk.
    threads = [
        threading.Thread(target=run, name="checkpoint-file", daemon=True) for _ in items[:limit]
    ]
    for thread in threads:
        thread.start()
    try:
        for _ in items:
            result = results.get()
            if isinstance(result, BaseException):
                raise result
            yield result
    finally:
        remaining.clear()
        for thread in threads:
            thread.join()

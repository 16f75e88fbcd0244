"""Writes this worker's part of a checkpoint: chunks of the serialized state as safetensors files, and the index.

The writer publishes ``CheckpointWritten`` for each durable file, or ``CheckpointFailed`` once. Files for an object
store are first written to the local disk and then uploaded.

The chunk boundaries do not depend on the number of workers, so any number of workers can write or read a checkpoint.
Each file contains one byte tensor named ``flat``, and the index maps the model's tensors to it. Saving uses no
collectives, so a writer never waits for another worker.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import queue
import threading
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import TypeVar

import msgspec
import xxhash

from reknit.checkpoint.local_cache import PRIVATE, local_directory, prune_cache
from reknit.checkpoint.manifest import INDEX_NUMBER, StoredFile, chunk_file, directory_name
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Index
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime import log
from reknit.runtime.atomic_file import PAGE, DurableFile, make_directory
from reknit.runtime.errors import StoreUnreachable
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.state.snapshots.buffers import Snapshot

CHUNK_BYTES = 16 * 1024 * 1024
MAX_THREADS = 4
_PIECE = 4 * 1024 * 1024  # Bytes that are hashed and written between two checks for cancellation.
CANCELLATION_TIMEOUT = 3.0
"""Seconds to wait for a checkpoint's cancellation event after one of its files disappears.

The checkpoint service deletes the files before it publishes that event.
"""
_log = log.get("checkpoint")


class _Cancelled(Exception):
    """The checkpoint was cancelled while it was being written."""


@dataclasses.dataclass(frozen=True, slots=True)
class _WriteRequest:
    snapshot: Snapshot
    checkpoint: str
    writers: tuple[str, ...]
    chunks: tuple[int, ...]
    layout_digest: int


class Writer:
    """Writes checkpoint files on a background thread, so that a slow or failing disk does not stop training.

    Args:
        post: Called on the writer's thread for each durable file, and once for each checkpoint that fails.
        finite: Returns whether the weights in a snapshot are finite. The result is reported with the first file.
        on_progress: Called with the checkpoint's ID and a name for each piece of a file that has been written.
    """

    def __init__(
        self,
        worker: str,  # It is part of the file names, so that two writers never use the same file.
        *,
        job: str,
        checkpoint_dir: Path | str,  # The directory or URL that contains the checkpoints of all jobs.
        post: Callable[[CheckpointWritten | CheckpointFailed], None],
        chunk_bytes: int = CHUNK_BYTES,  # Must be the same on all workers.
        finite: Callable[[Snapshot], bool] = lambda _snapshot: True,
        keep: int = 3,  # Number of local copies to keep of checkpoints in an object store.
        upload_limit: float = 0.0,  # In bytes per second; 0 means no limit.
        threads: int = MAX_THREADS,  # Number of files that are written or uploaded at the same time.
        on_progress: Callable[[str, str], None] = lambda _checkpoint, _piece: None,
    ) -> None:
        self._on_progress = on_progress
        self._threads = threads
        self._worker = worker
        self._root = local_directory(checkpoint_dir) / job
        self._uploads = (
            Uploads(str(checkpoint_dir), job, upload_limit, threads) if is_address(str(checkpoint_dir)) else None
        )
        self._keep = keep
        self._post = post
        self.chunk_bytes = chunk_bytes
        self._finite = finite
        self._requests: deque[_WriteRequest] = deque()
        self._cancelled: set[str] = set()
        self._checks: dict[str, Callable[[], str]] = {}
        self._queued: list[str] = []  # The checkpoint ID of each unfinished request.
        self._closing = False
        self._condition = threading.Condition()
        self._thread: threading.Thread | None = None

    def write(
        self,
        snapshot: Snapshot,
        checkpoint: str,
        chunks: Sequence[int],
        *,
        writers: Sequence[str] = (),
        held: bool = False,
    ) -> None:
        """Queue chunks of a snapshot for writing, and return immediately.

        Args:
            chunks: The numbers of chunks that the snapshot contains; -1 is the index.
            writers: The workers among which the checkpoint's files are divided, in ring order.
            held: Whether to withhold all reports until `release` is called, because the state is not yet verified.
        """
        if not chunks or checkpoint in self._cancelled:
            return
        if not held and checkpoint not in self._checks:
            self.release(checkpoint)
        digest = xxhash.xxh3_64_intdigest(msgspec.msgpack.encode([one.size for one in snapshot.layout.entries]))
        with self._condition:
            self._queued.append(checkpoint)
            self._requests.append(_WriteRequest(snapshot, checkpoint, tuple(writers), tuple(chunks), digest))
            self._condition.notify_all()
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="checkpoint-writer", daemon=True)
                self._thread.start()

    def describe(self, snapshot: Snapshot, checkpoint: str, chunk: int) -> StoredFile:
        """Return the name, size and hash that a file will have, without accessing the storage."""
        head, body = _contents(self._index(snapshot), snapshot, checkpoint, chunk)
        hasher = xxhash.xxh3_128(head)
        hasher.update(body)
        name = chunk_file(chunk, self._worker)
        return StoredFile(chunk, name, len(head) + len(body), hasher.hexdigest(), self._worker)

    def allow_retry(self, checkpoint: str) -> None:
        """Accept the files of a checkpoint again after it has failed."""
        with self._condition:
            self._cancelled.discard(checkpoint)

    def release(self, checkpoint: str, check: Callable[[], str] = str) -> None:
        """Allow a checkpoint's files to be reported as written, once the training state has been verified.

        Args:
            check: Validates the snapshot on the writer's thread. It returns an error message, or an empty string.
        """
        with self._condition:
            if checkpoint not in self._cancelled:
                latest = next(reversed(self._checks), "")
                kept = {name: one for name, one in self._checks.items() if name == latest or name in self._queued}
                self._checks = {**kept, checkpoint: check}
            self._condition.notify_all()

    def cancel(self, checkpoint: str) -> None:
        """Stop writing and reporting a checkpoint, because it was aborted or has already been committed."""
        with self._condition:
            self._cancelled.add(checkpoint)
            self._checks.pop(checkpoint, None)
            # Requests that wait behind a write that hangs must not keep their snapshots in memory.
            remaining = deque(request for request in self._requests if request.checkpoint != checkpoint)
            for _ in range(len(self._requests) - len(remaining)):
                self._queued.remove(checkpoint)
            self._requests = remaining
            self._condition.notify_all()

    def count_abandoned(self) -> int:
        """Return the number of cancelled checkpoints that still occupy this writer, because a file operation blocks."""
        with self._condition:
            return len(self._cancelled.intersection(self._queued))

    def close(self, timeout: float) -> bool:
        """Finish writing all verified checkpoints, and stop the writer thread. Returns False on timeout."""
        if self._thread is None:
            return True
        with self._condition:
            self._closing = True
            self._condition.notify_all()
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _next_request(self) -> _WriteRequest | None:
        with self._condition:
            self._condition.wait_for(lambda: self._requests or self._closing)
            return self._requests.popleft() if self._requests else None

    def _run(self) -> None:
        while (request := self._next_request()) is not None:
            try:
                if request.checkpoint not in self._cancelled:
                    self._write(request)
            except _Cancelled:
                _log.debug("checkpoint was cancelled during the write", checkpoint=request.checkpoint)
            except Exception as error:  # noqa: BLE001 - a failing callback must not prevent later checkpoints
                _log.error("failed to write or report the checkpoint", checkpoint=request.checkpoint, exc_info=error)
                with contextlib.suppress(Exception):  # Without a report, later checkpoints would wait for this one.
                    self._fail(request, f"{self._worker}: {error!r}")
            finally:
                with self._condition:
                    self._queued.remove(request.checkpoint)
                del request  # Free the snapshot's memory for the next snapshot.

    def _write(self, request: _WriteRequest) -> None:
        directory = self._root / directory_name(request.snapshot.step, request.checkpoint)
        try:
            if self._uploads is None:
                make_directory(directory)
            else:
                make_directory(directory, PRIVATE)
                prune_cache(self._root, self._keep + 1)  # The count includes the directory just created.
            files: dict[str, CheckpointWritten] = {}
            with contextlib.closing(
                map_concurrently(request.chunks, partial(self._write_file, directory, request), self._threads)
            ) as durable:
                for written in durable:
                    if not files:
                        if problem := self._verify(request.checkpoint):
                            self._fail(request, f"{self._worker}: {problem}")
                            return
                        written = msgspec.structs.replace(written, cost=written.cost + request.snapshot.seconds)  # noqa: PLW2901
                    if request.checkpoint in self._cancelled:
                        raise _Cancelled
                    files[written.file] = written
                    self._post(msgspec.structs.replace(written, waits=self._uploads is not None))
            if self._uploads is not None:
                for name in self._uploads.send(directory, files, partial(self._is_cancelled, request.checkpoint)):
                    self._post(files[name])
        except StoreUnreachable as error:
            if not self._is_cancelled(request.checkpoint, 0.0):
                self._fail(request, f"{self._worker}: {error}; the files that it wrote remain in {directory}")
        except OSError as error:
            # The service deletes the directory of an aborted checkpoint, and files that a commit did not need.
            if self._is_cancelled(
                request.checkpoint, CANCELLATION_TIMEOUT if isinstance(error, FileNotFoundError) else 0.0
            ):
                raise _Cancelled from None
            self._fail(request, f"{self._worker} cannot write to {directory}: {error.strerror or error}")

    def _verify(self, checkpoint: str) -> str:
        """Wait until `release` is called for a checkpoint, then validate it. Returns an error message, or ""."""
        with self._condition:
            self._condition.wait_for(
                lambda: self._closing or checkpoint in self._checks or checkpoint in self._cancelled
            )
            check = self._checks.get(checkpoint)
        if check is None:
            raise _Cancelled
        return check()

    def _is_cancelled(self, checkpoint: str, within: float) -> bool:
        """Return whether the checkpoint is cancelled now or before the timeout ``within`` (seconds)."""
        with self._condition:
            return self._condition.wait_for(lambda: checkpoint in self._cancelled, within)

    def _fail(self, request: _WriteRequest, reason: str) -> None:
        self.cancel(request.checkpoint)
        self._post(
            CheckpointFailed(
                checkpoint=request.checkpoint, reason=reason, step=request.snapshot.step, worker=self._worker
            )
        )

    def _index(self, snapshot: Snapshot) -> Index:
        return Index(
            layout=snapshot.layout,
            chunk_bytes=self.chunk_bytes,
            chunk_starts=snapshot.chunk_starts,
            script=snapshot.script,
        )

    def _write_file(self, directory: Path, request: _WriteRequest, chunk: int) -> CheckpointWritten:
        started, used = time.monotonic(), time.thread_time()
        snapshot = request.snapshot
        index = self._index(snapshot)
        name = chunk_file(chunk, self._worker)
        head, body = _contents(index, snapshot, request.checkpoint, chunk)
        hasher = xxhash.xxh3_128()
        with DurableFile(directory / name, direct=self._uploads is None) as file:
            for data in (memoryview(head), body):
                for at in range(0, len(data), _PIECE):
                    piece = data[at : at + _PIECE]
                    hasher.update(piece)
                    file.write(piece)
                    # The memory may change after a cancellation, so such a file must never get its final name.
                    if request.checkpoint in self._cancelled:
                        raise _Cancelled
                    self._on_progress(request.checkpoint, f"{name}:{at + len(piece)}")
        return CheckpointWritten(
            checkpoint=request.checkpoint,
            step=snapshot.step,
            worker=self._worker,
            file=name,
            chunk=chunk,
            chunks=index.chunks,
            bytes=len(head) + len(body),
            hash=hasher.hexdigest(),
            generation=snapshot.generation,
            chain=snapshot.chain,
            layout=request.layout_digest,
            seconds=time.monotonic() - started,
            writers=request.writers,
            finite=chunk != request.chunks[0] or self._finite(snapshot),
            cost=time.thread_time() - used,
        )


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

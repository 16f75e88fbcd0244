"""Writes this worker's part of a checkpoint: chunks of the flat bytes as safetensors files, and the index.

    writer.write(snapshot, checkpoint, assign(numbers, writers)[me], writers=writers)
    …post(CheckpointWritten) for each file that is durable, or once post(CheckpointFailed)

What goes to an object store is written to this node's disk first, and uploaded from there.

The cut does not depend on how many workers there are, so any number of them can write or read it. Each file is one
tensor of bytes named `flat`; which tensors of the model are in it, the index tells. Nothing here waits for another
worker: there is no collective in a save.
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

from reknit.checkpoint.local_cache import PRIVATE, folder_here, forget_older
from reknit.checkpoint.manifest import INDEX_NUMBER, chunk_file, directory_name
from reknit.checkpoint.object_store import ObjectPath
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Index, chunk_count, chunk_span
from reknit.events import CheckpointFailed, CheckpointWritten
from reknit.runtime import log
from reknit.runtime.atomic_file import PAGE, DurableFile, make_directory
from reknit.runtime.errors import StoreUnreachable
from reknit.worker.process.cpu_priority import stand_back

from .snapshot import Snapshot

CHUNK_BYTES = 16 * 1024 * 1024
_PIECE = 4 * 1024 * 1024  # hashed and written at a time; between two a cancelled write ends
WORD = 3.0
"""Seconds to wait, where a file has vanished, for the word that its checkpoint is over: the service tidies up first."""
_log = log.get("checkpoint")


class _Cancelled(Exception):
    """The checkpoint was given up while it was written."""


@dataclasses.dataclass(frozen=True, slots=True)
class _Order:
    snapshot: Snapshot
    checkpoint: str
    writers: tuple[str, ...]
    chunks: tuple[int, ...]


class Writer:
    """Writes on a thread of its own; the worker goes on whatever happens to the disk.

    Args:
        post: called on the writer's thread for each durable file, and once for a checkpoint that could not be written.
        finite: says whether the weights of a snapshot are; asked by who writes the index.
    """

    def __init__(
        self,
        worker: str,  # this worker's name; part of the file names, so two writers never touch one file
        *,
        job: str,
        checkpoint_dir: Path | str,  # folder of all jobs' checkpoints, or its address
        post: Callable[[CheckpointWritten | CheckpointFailed], None],
        chunk_bytes: int = CHUNK_BYTES,  # where the flat bytes are cut; the same on all workers
        finite: Callable[[Snapshot], bool] = lambda _snapshot: True,
        keep: int = 3,  # copies that stay on this node of what is in an object store
        upload_limit: float = 0.0,  # bytes a second, 0: none
    ) -> None:
        self._worker = worker
        self._root = folder_here(checkpoint_dir) / job
        self._uploads = Uploads(str(checkpoint_dir), job, upload_limit) if is_address(str(checkpoint_dir)) else None
        self._keep = keep
        self._post = post
        self.chunk_bytes = chunk_bytes
        self._finite = finite
        self._orders: queue.SimpleQueue[_Order | None] = queue.SimpleQueue()
        self._given_up: set[str] = set()
        self._checks: dict[str, Callable[[], str]] = {}
        self._queued: list[str] = []  # checkpoints of the orders that are not done
        self._closing = False
        self._word = threading.Condition()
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
        """Write these files of the snapshot as part of a checkpoint; returns at once.

        Args:
            chunks: numbers of the files, -1 for the index; called again with more of them when a writer was lost.
            writers: all who hold a copy of this state, in ring order, told to the service with each file: when one of
                them dies, its part (by `assign`) is given to the others.
            held: nothing is reported before `release`: whether the state is the run's is not known yet.
        """
        if not chunks:
            return
        if not held and checkpoint not in self._checks:
            self.release(checkpoint)
        with self._word:
            self._queued.append(checkpoint)
        self._orders.put(_Order(snapshot, checkpoint, tuple(writers), tuple(chunks)))
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="checkpoint-writer", daemon=True)
            self._thread.start()

    def release(self, checkpoint: str, check: Callable[[], str] = str) -> None:
        """The state is known to be the run's: files of the checkpoint are reported, if nothing is wrong with the copy.

        Args:
            check: says what is, called on the writer's thread.
        """
        with self._word:
            if checkpoint not in self._given_up:
                newest = next(reversed(self._checks), "")
                kept = {name: one for name, one in self._checks.items() if name == newest or name in self._queued}
                self._checks = {**kept, checkpoint: check}
            self._word.notify_all()

    def cancel(self, checkpoint: str) -> None:
        """Stop writing a checkpoint that was given up or is committed; nothing is reported for it any more."""
        with self._word:
            self._given_up.add(checkpoint)
            self._checks.pop(checkpoint, None)
            self._word.notify_all()

    def close(self, timeout: float) -> bool:
        """Finish what was asked for and released; return False if it was not done within `timeout` seconds."""
        if self._thread is None:
            return True
        with self._word:
            self._closing = True
            self._word.notify_all()
        self._orders.put(None)
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _run(self) -> None:
        while (order := self._orders.get()) is not None:
            try:
                if order.checkpoint not in self._given_up:
                    self._write(order)
            except _Cancelled:
                _log.debug("checkpoint cancelled while it was written", checkpoint=order.checkpoint)
            except Exception as error:  # noqa: BLE001 - a callback that raises must not end all later saves
                _log.error("checkpoint not reported", checkpoint=order.checkpoint, exc_info=error)
            finally:
                with self._word:
                    self._queued.remove(order.checkpoint)
                del order  # and the snapshot with it: its memory is wanted for the next one

    def _write(self, order: _Order) -> None:
        directory = self._root / directory_name(order.snapshot.step, order.checkpoint)
        try:
            if self._uploads is None:
                make_directory(directory)
            else:
                make_directory(directory, PRIVATE)
                forget_older(self._root, self._keep + 1)  # this one is there already
            files: dict[str, CheckpointWritten] = {}
            with contextlib.closing(side_by_side(order.chunks, partial(self._write_file, directory, order))) as durable:
                for written in durable:
                    if not files:
                        if why := self._wrong_with(order.checkpoint):
                            self._fail(order, f"{self._worker}: {why}")
                            return
                        written = msgspec.structs.replace(written, cost=written.cost + order.snapshot.seconds)  # noqa: PLW2901
                    if order.checkpoint in self._given_up:
                        raise _Cancelled
                    files[written.file] = written
                    self._post(msgspec.structs.replace(written, waits=self._uploads is not None))
            if self._uploads is not None:
                for name in self._uploads.send(directory, files, partial(self._is_over, order.checkpoint)):
                    self._post(files[name])
        except StoreUnreachable as error:
            if not self._is_over(order.checkpoint, 0.0):
                self._fail(order, f"{self._worker}: {error}; what it wrote stays in {directory}")
        except OSError as error:
            # what is gone may have been removed by the service (committed without us, or given up), or by anybody else
            if self._is_over(order.checkpoint, WORD if isinstance(error, FileNotFoundError) else 0.0):
                raise _Cancelled from None
            self._fail(order, f"{self._worker} cannot write to {directory}: {error.strerror or error}")

    def _wrong_with(self, checkpoint: str) -> str:
        """Wait until the checkpoint is released, and check it; what is wrong, empty if nothing is."""
        with self._word:
            self._word.wait_for(lambda: self._closing or checkpoint in self._checks or checkpoint in self._given_up)
            check = self._checks.get(checkpoint)
        if check is None:
            raise _Cancelled
        return check()

    def _is_over(self, checkpoint: str, within: float) -> bool:
        """True if the checkpoint is known to be given up or committed, now or within so many seconds."""
        with self._word:
            return self._word.wait_for(lambda: checkpoint in self._given_up, within)

    def _fail(self, order: _Order, reason: str) -> None:
        self.cancel(order.checkpoint)
        self._post(
            CheckpointFailed(checkpoint=order.checkpoint, reason=reason, step=order.snapshot.step, worker=self._worker)
        )

    def _write_file(self, directory: Path, order: _Order, chunk: int) -> CheckpointWritten:
        began, used = time.monotonic(), time.thread_time()
        snapshot = order.snapshot
        total = snapshot.layout.total
        name = chunk_file(chunk, self._worker)
        if chunk == INDEX_NUMBER:
            index = Index(layout=snapshot.layout, chunk_bytes=self.chunk_bytes, script=snapshot.script)
            head, body = index.encode(), memoryview(b"")
        else:
            first, end = chunk_span(total, self.chunk_bytes, chunk)
            body = snapshot.memory[first:end]
            head = safetensors_header(
                len(body), checkpoint=order.checkpoint, step=snapshot.step, chunk=chunk, first=first
            )
        hasher = xxhash.xxh3_128()
        with DurableFile(directory / name, direct=self._uploads is None) as file:
            for data in (memoryview(head), body):
                for at in range(0, len(data), _PIECE):
                    if order.checkpoint in self._given_up:
                        raise _Cancelled
                    piece = data[at : at + _PIECE]
                    hasher.update(piece)
                    file.write(piece)
        return CheckpointWritten(
            checkpoint=order.checkpoint,
            step=snapshot.step,
            worker=self._worker,
            file=name,
            chunk=chunk,
            chunks=chunk_count(total, self.chunk_bytes),
            bytes=len(head) + len(body),
            hash=hasher.hexdigest(),
            generation=snapshot.generation,
            chain=snapshot.chain,
            layout=xxhash.xxh3_64_intdigest(msgspec.msgpack.encode([one.size for one in snapshot.layout.entries])),
            seconds=time.monotonic() - began,
            writers=order.writers,
            finite=chunk != INDEX_NUMBER or self._finite(snapshot),
            cost=time.thread_time() - used,
        )


def safetensors_header(size: int, **facts: int | str) -> bytes:
    """Return the head of a safetensors file with one tensor `flat` of `size` bytes.

    Format: u64 length, then JSON padded with spaces (https://github.com/huggingface/safetensors), here until the tensor
    begins with a page.
    """
    header = {
        "__metadata__": {name: str(value) for name, value in facts.items()},
        "flat": {"dtype": "U8", "shape": [size], "data_offsets": [0, size]},
    }
    text = json.dumps(header, separators=(",", ":"), sort_keys=True).encode()
    text += b" " * (-(8 + len(text)) % PAGE)
    return len(text).to_bytes(8, "little") + text


class Uploads:
    """Uploads several files at a time, together at most at a given rate.

    Args:
        address: of all jobs' checkpoints.
        limit: bytes a second that this worker may send on average, 0: all that the line takes.
    """

    def __init__(self, address: str, job: str, limit: float = 0.0) -> None:
        self._job = ObjectPath.at(address) / job
        self._limit = limit
        self._lock = threading.Lock()
        self._free_at = 0.0  # when the next file may go

    def send(self, directory: Path, files: Iterable[str], given_up: Callable[[float], bool]) -> Iterator[str]:
        """Upload files of a checkpoint's directory; yields the name of each once the store has it.

        Args:
            given_up: waits for so many seconds at most, and says if the checkpoint is over; then the rest stays here.

        Raises:
            StoreUnreachable: the store does not take them.
        """

        def one(name: str) -> str:
            data = (directory / name).read_bytes()
            if given_up(self._wait_for(len(data))):
                return ""
            (self._job / directory.name / name).write_bytes(data)
            return name

        with contextlib.closing(side_by_side(tuple(files), one)) as sent:
            yield from filter(None, sent)

    def _wait_for(self, size: int) -> float:
        """Seconds until a file of this size may go."""
        if not self._limit:
            return 0.0
        with self._lock:
            now = time.monotonic()
            at = max(now, self._free_at)
            self._free_at = at + size / self._limit
            return at - now


AT_ONCE = 4
T = TypeVar("T")
R = TypeVar("R")


def side_by_side(items: Sequence[T], work: Callable[[T], R]) -> Generator[R, None, None]:
    """Yield what `work` makes of each item when it is done; the first error is raised, and no further item begun."""
    left, done = deque(items), queue.SimpleQueue[R | BaseException]()

    def run() -> None:
        stand_back()
        with contextlib.suppress(IndexError):
            while True:
                item = left.popleft()
                try:
                    done.put(work(item))
                except BaseException as error:  # noqa: BLE001 - raised where it is waited for
                    done.put(error)

    # no pool: the interpreter would wait for its threads at the end, and a disk may be gone for good
    threads = [threading.Thread(target=run, name="checkpoint-file", daemon=True) for _ in items[:AT_ONCE]]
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

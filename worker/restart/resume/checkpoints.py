"""Writes in-memory snapshots of a ``reknit.State`` to storage, in the same checkpoint format as ring mode.

The checkpoint data is the concatenation of each rank's snapshot data, padded to a multiple of the chunk size. Each rank
writes its own chunk files in the background, and rank 0 then writes the manifest. Saving works even if the message
broker is unavailable.
"""

from __future__ import annotations

import dataclasses
import itertools
import mmap
import os
import queue
import socket
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from reknit.checkpoint.commit import commit
from reknit.checkpoint.delete import remove_directory, remove_leftover_files
from reknit.checkpoint.formats.model_config import config_files, is_parallel
from reknit.checkpoint.latest import candidates, read_latest_on_all_ranks
from reknit.checkpoint.local_cache import list_checkpoints, mark_uploaded
from reknit.checkpoint.manifest import (
    INDEX_NUMBER,
    MANIFEST,
    Manifest,
    StoredFile,
    draft_manifest,
    parse_directory,
    run_of,
    verify,
)
from reknit.checkpoint.object_store import RETRY_TIMEOUT, storage_path
from reknit.checkpoint.restore import read_index
from reknit.checkpoint.storage import is_address
from reknit.checkpoint.tensor_layout import Entry, Layout, chunk_count
from reknit.config.child_process_env import WorkerContext
from reknit.events import CheckpointCommitted, CheckpointFailed, CheckpointWritten
from reknit.runtime import memfd, msgpack_codec
from reknit.runtime.errors import CheckpointError, ReknitError, WireError
from reknit.worker.restart import channel
from reknit.worker.state.chunk_writer import CHUNK_BYTES, Writer
from reknit.worker.state.snapshot import Snapshot

from .dtensors import local
from .group import Group
from .items import Items
from .memory import WrittenPart
from .snapshot_format import LOOPS, Description, Part

_CHUNKS_PER_PART = 4  # A minimum, which keeps the padding small for a small state.


class _Parts(msgspec.Struct, frozen=True):
    """The offset of each rank's data within a checkpoint. It is stored in the checkpoint's index."""

    parts: list[Part]
    offsets: list[int]


@dataclasses.dataclass(slots=True)
class _Pending:
    """A checkpoint that is being written."""

    checkpoint: str
    part: Part
    finite: bool
    missing: int  # The number of files that this rank still has to write.
    start_time: float = dataclasses.field(default_factory=time.monotonic)
    files: list[StoredFile] = dataclasses.field(default_factory=list)
    error: str = ""


class Checkpoints:
    """The checkpoints of one run. All methods except :meth:`is_writing` and :meth:`latest` are collective."""

    def __init__(self, group: Group, agent: socket.socket, context: WorkerContext) -> None:
        self._group, self._agent, self._context = group, agent, context
        self._results: queue.SimpleQueue[CheckpointWritten | CheckpointFailed] = queue.SimpleQueue()
        self._writer = Writer(
            f"rank{group.rank}",
            job=context.job,
            checkpoint_dir=context.checkpoint_dir,
            post=self._results.put,
            keep=context.checkpoint_keep,
            upload_limit=context.upload_limit * 2**20 / int(os.environ["LOCAL_WORLD_SIZE"]),
        )
        self._pending: _Pending | None = None
        self._parent = ""

    @property
    def has_pending(self) -> bool:
        """Whether a checkpoint has been started but not yet committed. The value is the same on all ranks."""
        return self._pending is not None

    def latest(self, *, timeout: float = 0.0) -> Manifest | None:
        """Return the manifest of the latest checkpoint that this run may resume from, without reading its files.

        Raises:
            StoreUnreachable: If the object store does not respond within ``timeout`` seconds.
        """
        context = self._context
        listed = list_checkpoints(context.checkpoint_dir, context.job, timeout=timeout)
        usable = candidates(listed, run=context.run, resume=context.resume, after=context.resume_run)
        manifest = next((item.manifest for item in usable if not item.problem), None)
        self._parent = manifest.checkpoint if manifest is not None else ""
        return manifest

    def open_latest(self) -> _CheckpointSource | None:
        """Return the latest checkpoint that all ranks can read, or ``None`` if there is no checkpoint at all.

        Raises:
            CheckpointError: If all checkpoints are damaged, or only some ranks find one.
        """
        context = self._context
        source, skipped = read_latest_on_all_ranks(
            context.checkpoint_dir,
            context.job,
            _CheckpointSource,
            lambda name: self._group.all_gather(name, str),
            run=context.run,
            resume=context.resume,
            after=context.resume_run,
        )
        for reason in skipped:
            self._group.report(f"warning: skipped a checkpoint: {reason}")
        self._parent = source.manifest.checkpoint if source is not None else ""
        return source

    def start(self, written: WrittenPart, items: Items) -> None:
        """Copy this rank's part of a snapshot, and start writing it to a checkpoint in the background."""
        self.finish()
        gathered = self._group.all_gather((written.part, written.description), tuple[Part, Description])
        parts = [part for part, _ in gathered]
        pages = chunk_count(max(part.size for part in parts), _CHUNKS_PER_PART * mmap.PAGESIZE)
        chunk_bytes = self._writer.chunk_bytes = min(CHUNK_BYTES, pages * mmap.PAGESIZE)
        first_chunks = [0, *itertools.accumulate(chunk_count(part.size, chunk_bytes) for part in parts)]
        *offsets, total = (chunk * chunk_bytes for chunk in first_chunks)
        rank = self._group.rank
        chunks = [*([INDEX_NUMBER] if rank == 0 else []), *range(first_chunks[rank], first_chunks[rank + 1])]
        memory = _sparse_memory(total)
        memory[offsets[rank] : offsets[rank] + written.part.size] = written.memory
        layout = _layout([description for _, description in gathered], offsets, total, items)
        generation, number = written.part.snapshot
        snapshot = Snapshot(
            written.part.step, 0, generation, layout, memory, msgpack_codec.encode(_Parts(parts, offsets))
        )
        finite = all(bool(local(one).isfinite().all()) for one in items.parameters() if one.dtype.itemsize > 1)
        self._pending = _Pending(f"{self._context.run}-g{generation}n{number}", written.part, finite, len(chunks))
        self._writer.write(snapshot, self._pending.checkpoint, chunks)

    def is_writing(self, *, wait: bool = False) -> bool:
        """Return whether this rank is still writing files for the pending checkpoint."""
        pending = self._pending
        while pending is not None and pending.missing and not pending.error:
            try:
                result = self._results.get(block=wait)
            except queue.Empty:
                return True
            if isinstance(result, CheckpointFailed):
                pending.error = result.reason
            elif not result.waits:
                pending.files.append(StoredFile(result.chunk, result.file, result.bytes, result.hash, result.worker))
                pending.missing -= 1
        return False

    def finish(self) -> bool:
        """Wait for the pending checkpoint and commit it. A failure is reported, and training continues.

        Returns:
            Whether this rank has committed a checkpoint, which only rank 0 does.
        """
        self.is_writing(wait=True)
        pending, self._pending = self._pending, None
        if pending is None:
            return False
        outcomes = self._group.all_gather(
            (pending.files, pending.finite, pending.error), tuple[list[StoredFile], bool, str]
        )
        if os.environ["LOCAL_RANK"] == "0":  # On each node, in case the directory is not shared.
            with suppress(OSError, ReknitError):
                self._remove_uncommitted(pending.part.step)
        if self._group.rank != 0:
            return False
        error = next((error for *_, error in outcomes if error), "")
        if not error:
            files = sorted((file for files, *_ in outcomes for file in files), key=lambda file: file.number)
            try:
                self._commit(pending, files, finite=all(finite for _, finite, _ in outcomes))
            except ReknitError as failure:
                error = f"{failure}; {failure.hint}" if failure.hint else str(failure)
            except OSError as failure:
                error = str(failure)
        if error:
            self._group.report(f"warning: failed to write the checkpoint of step {pending.part.step}: {error}")
            failed = CheckpointFailed(checkpoint=pending.checkpoint, reason=error, step=pending.part.step)
            channel.send(self._agent, channel.CheckpointEnded(failed))
        return not error

    def _commit(self, pending: _Pending, files: Sequence[StoredFile], *, finite: bool) -> None:
        context = self._context
        root = storage_path(context.checkpoint_dir)
        if context.resume and not self._parent:
            # The ranks resumed from memory during a store outage. Retention needs the link to the resumed run.
            self.latest(timeout=RETRY_TIMEOUT)
        draft = draft_manifest(
            files,
            checkpoint=pending.checkpoint,
            job=context.job,
            run=context.run,
            step=pending.part.step,
            generation=pending.part.snapshot[0],
            parent=self._parent,
            workers=self._group.size,
            finite=finite,
        )
        manifest = commit(root, draft)
        if is_address(context.checkpoint_dir):
            with suppress(OSError):  # The store has the checkpoint, whatever is wrong with the local copy.
                mark_uploaded(context.checkpoint_dir, manifest)
        self._parent = manifest.checkpoint
        committed = CheckpointCommitted(
            checkpoint=manifest.checkpoint,
            step=manifest.step,
            path=str(root / context.job / manifest.directory),
            bytes=manifest.bytes,
            seconds=time.monotonic() - pending.start_time,
            parent=manifest.parent,
            finite=manifest.finite,
        )
        channel.send(self._agent, channel.CheckpointEnded(committed))

    def _remove_uncommitted(self, before_step: int) -> None:
        """Remove the leftover files of this run's failed or interrupted checkpoints."""
        for path in (storage_path(self._context.checkpoint_dir) / self._context.job).iterdir():
            step, checkpoint = parse_directory(path.name) or (0, "")
            if run_of(checkpoint) == self._context.run and step < before_step and not (path / MANIFEST).exists():
                remove_leftover_files(path, frozenset())
                remove_directory(path)


class _CheckpointSource:
    """Reads byte ranges of each rank's saved state from the chunk files of a checkpoint."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.manifest = verify(path)
        _, index = read_index(path)
        try:
            stored: _Parts = msgpack_codec.decode(index.script, _Parts)
        except WireError:
            raise CheckpointError(f"{path.name} was written in ring mode, and State cannot resume from it") from None
        self.parts: Sequence[Part] = stored.parts
        self._offsets = stored.offsets
        self._chunk_bytes = index.chunk_bytes

    def read(self, rank: int, offset: int, size: int) -> npt.NDArray[np.uint8]:
        data, done = np.empty(size, np.uint8), 0
        while done < size:
            chunk, within = divmod(self._offsets[rank] + offset + done, self._chunk_bytes)
            count = min(size - done, self._chunk_bytes - within)
            with (self._path / self.manifest.chunks[chunk].file).open("rb") as file:
                file.seek(within - self._chunk_bytes, os.SEEK_END)  # A header precedes the chunk.
                file.readinto(data[done : done + count].data)
            done += count
        return data

    def close(self) -> None:
        """Do nothing, because checkpoint files are closed after each read."""


def _sparse_memory(size: int) -> memoryview:
    """Return a zero-filled buffer whose pages use physical memory only once they are accessed."""
    descriptor = memfd.create("reknit-checkpoint")
    try:
        os.ftruncate(descriptor, size)
        return memoryview(mmap.mmap(descriptor, size))
    finally:
        os.close(descriptor)


def _layout(descriptions: Sequence[Description], offsets: Sequence[int], total: int, items: Items) -> Layout:
    """Build the checkpoint layout that ``reknit.load`` and exports read: rank 0's state, with shards combined."""
    shards: dict[str, dict[Any, Any]] = {stored.path: {} for stored in descriptions[0].tensors}
    for rank, description in enumerate(descriptions):
        for stored in description.tensors:
            if stored.path in shards and (rank == 0 or stored.sharded_like):
                entry = Entry(
                    stored.path, stored.dtype, stored.shape, offsets[stored.owner] + stored.offset, stored.size
                )
                shards[stored.path].setdefault((stored.global_offset, stored.shape), entry)
    entries = sorted({e for one in shards.values() for e in one.values()}, key=lambda e: (e.offset, e.size, e.path))
    numbers = {entry: number for number, entry in enumerate(entries)}
    modules = items.modules()
    places, objects = _places_and_objects(descriptions[0].items)
    skeleton = {
        "tensors": [
            [stored.global_shape, [[numbers[entry], at] for (at, _), entry in shards[stored.path].items()]]
            for stored in descriptions[0].tensors
        ],
        "places": places,
        "objects": objects,
        "parallel": [name for name, module in modules.items() if is_parallel(module)],
        "configurations": {name: config_files(module) for name, module in modules.items()},
    }
    return Layout(entries=tuple(entries), skeleton=msgpack_codec.pack(skeleton), total=total)


def _places_and_objects(items: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
    """Split the serialized items of a ``State`` into a table of module tensors and a table of other objects."""
    places, objects = [], {}
    for name, (kind, coded, *_) in items.items():
        if kind == "module":
            pairs = coded[2:] if coded[0] == "o" else coded[1:]
            objects[name] = ["d"]
            for key, value in zip(pairs[::2], pairs[1::2], strict=True):
                if isinstance(value, list) and value[0] == "T":
                    places.append([f"{name}.{key}", "parameter", value[1]])
                else:
                    objects[name] += [key.removesuffix("_extra_state").removesuffix("."), value]
        elif name != LOOPS:
            objects[name] = coded
    return places, objects

"""Writes a ring's snapshots to the shared memory of a node."""

from __future__ import annotations

import fcntl
import mmap
import os
import time
from contextlib import suppress

from reknit._utils import log
from reknit._utils.errors import StateError
from reknit.config.child_process_env import WorkerContext
from reknit.worker.device.pinning import pinning_device
from reknit.worker.state.checkpoints.pending import PendingCheckpoint
from reknit.worker.state.snapshots import memory
from reknit.worker.state.snapshots.contents import (
    PartContents,
)
from reknit.worker.state.snapshots.journal import Journal
from reknit.worker.state.snapshots.parts import MAX_COPIES_PER_PART, Part
from reknit.worker.state.snapshots.protocol import read_header

_log = log.get("checkpoint")


class NodeSnapshots:
    """The two files that the node's agent holds. The worker that locks them writes them in turn.

    While a checkpoint reads one file, all snapshots go to the other, so that neither training nor
    snapshots wait for the storage.
    """

    def __init__(self, context: WorkerContext) -> None:
        self._context = context
        self.files: list[memory.SnapshotFile] = []
        with suppress(OSError):  # If the agent has exited, training continues without snapshots.
            self.files = [memory.SnapshotFile(os.open(path, os.O_RDWR)) for path in context.memory]
        self.is_writer = False
        self.unconfirmed: tuple[memory.SnapshotFile, Part] | None = None
        self.journal: Journal | None = None  # That of the latest snapshot of this worker.
        self._checked_size = 0
        self._reader: PendingCheckpoint | None = None
        self._file_of_reader: memory.SnapshotFile | None = None

    @property
    def is_being_read(self) -> bool:
        """Whether a checkpoint still needs the data of a file."""
        return bool(self._reader and self._reader.shares)

    def try_to_lock(self) -> bool:
        """Return whether this worker writes the snapshots, which it then does until `unlock`."""
        if self.files and not self.is_writer:
            with suppress(OSError):
                fcntl.flock(self.files[0].descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.is_writer = True
        return self.is_writer

    def unlock(self) -> None:
        """Let another worker write the snapshots, once no checkpoint reads them."""
        if self.is_writer and not self.is_being_read:
            self.is_writer = False
            self.unconfirmed = self.journal = None
            for file in self.files:
                file.present.clear()
            fcntl.flock(self.files[0].descriptor, fcntl.LOCK_UN)

    def describe_shortage(self, size: int) -> str | None:
        """Return why the node cannot keep its copies of a state, if it cannot."""
        if size > self._checked_size:
            descriptors = [file.descriptor for file in self.files]
            budget = memory.memory_budget(self._context.snapshot_memory, descriptors)
            # The default budget is most of the free memory, of which each joiner needs one copy.
            joiners = 0 if self._context.snapshot_memory else self._context.local_workers
            if (needed := (MAX_COPIES_PER_PART + joiners) * size) > budget:
                return memory.describe_shortage(self._context.node, needed, budget)
            self._checked_size = size + memory.headroom(size)
        return None

    def write(self, contents: PartContents) -> float:
        """Overwrite the older snapshot. Return the CPU time of the allocation, which is rare."""

        def recency(file: memory.SnapshotFile) -> tuple[int, ...]:
            part = read_header(file.descriptor)
            return part.snapshot if part else ()

        started = time.thread_time()
        reserved = self._file_of_reader if self.is_being_read else None
        file = min((each for each in self.files if each is not reserved), key=recency)
        file.invalidate()
        self.unconfirmed = None
        size = contents.part.size
        try:
            if shortage := self.describe_shortage(size):
                raise StateError(shortage)
            # Both files are allocated together, so that a run needs no further memory later on.
            for each in self.files:
                each.allocate(size, pin_for=pinning_device(contents.tensors))
        except (StateError, OSError) as error:
            if not reserved:  # Otherwise a later attempt frees the files.
                self._disable(error)
            return 0.0
        seconds = time.thread_time() - started
        contents.write(file.allocate(size), file.present)
        self.unconfirmed = file, contents.part
        return seconds

    def write_for(
        self, reader: PendingCheckpoint, contents: PartContents
    ) -> memory.SnapshotFile | None:
        """Try to write a snapshot, whose file then stays unchanged while ``reader`` has shares."""
        if not self.try_to_lock() or self.is_being_read:
            return None
        self.write(contents)
        if not self.unconfirmed:
            return None
        self._reader = reader
        self._file_of_reader, _ = self.unconfirmed
        return self._file_of_reader

    def confirm(self) -> None:
        """Make the snapshot from the last `write` usable."""
        assert self.unconfirmed
        file, part = self.unconfirmed
        self.unconfirmed = None
        self.journal = Journal(file.mapping, part.step)  # This erases an earlier snapshot's steps.
        file.seal(part)

    def _disable(self, error: Exception) -> None:
        _log.warning("in-memory snapshots are disabled", reason=str(error))
        # The files stay open, so that the lock keeps the node's other workers from trying again.
        self.is_writer = False
        self.journal = None
        self._locked_files, self.files = self.files, []
        for file in self._locked_files:
            file.invalidate()
            with suppress(OSError):
                file.mapping.madvise(mmap.MADV_REMOVE)

"""Writes a ring's snapshots to the shared memory of a node."""

from __future__ import annotations

import dataclasses
import fcntl
import mmap
import os
from concurrent import futures
from contextlib import suppress
from typing import TYPE_CHECKING

from reknit._utils import log
from reknit._utils.errors import StateError
from reknit.config.child_process_env import WorkerContext
from reknit.worker.device.pinning import pinning_device
from reknit.worker.state.checkpoints.pending import PendingCheckpoint
from reknit.worker.state.snapshots import memory
from reknit.worker.state.snapshots.background import BackgroundCopier
from reknit.worker.state.snapshots.contents import PartContents
from reknit.worker.state.snapshots.journal import Journal
from reknit.worker.state.snapshots.parts import MAX_COPIES_PER_PART, Part, StepDigests
from reknit.worker.state.snapshots.protocol import read_header

if TYPE_CHECKING:
    import torch

_log = log.get("checkpoint")


@dataclasses.dataclass
class _Snapshot:
    """A snapshot, which is sealed once its copy is verified and its state is confirmed."""

    file: memory.SnapshotFile
    part: Part
    journal: Journal
    is_confirmed: bool = False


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
        self.copier = BackgroundCopier()
        self._copy: futures.Future[bool] | None = None  # It may outlast `_unsealed`.
        self._unsealed: _Snapshot | None = None
        self._sealed: _Snapshot | None = None  # The latest one of this worker.
        self._checked_size = 0
        self._reader: PendingCheckpoint | None = None
        self._file_of_reader: memory.SnapshotFile | None = None

    @property
    def is_being_read(self) -> bool:
        """Whether a checkpoint still needs the data of a file."""
        return bool(self._reader and self._reader.shares)

    @property
    def is_copying(self) -> bool:
        """Whether a file is being written or verified in the background."""
        return self._copy is not None and not self._copy.done()

    def is_allocating(self) -> bool:
        """Return whether the next snapshot would wait for memory that is already being prepared."""
        return self.is_writer and self._next_file().is_preparing

    def try_to_lock(self) -> bool:
        """Return whether this worker writes the snapshots, which it then does until `unlock`."""
        if self.files and not self.is_writer:
            with suppress(OSError):
                fcntl.flock(self.files[0].descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                self.is_writer = True
        return self.is_writer

    def unlock(self) -> None:
        """Let another worker write the snapshots, once this one neither reads nor writes them."""
        if self.is_writer and not (self.is_being_read or self.is_copying):
            self.is_writer = False
            self.forget()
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

    def prepare(self, size: int, device: torch.device | None, *, wait: bool = False) -> bool:
        """Return whether the next file is ready for a snapshot, and otherwise work toward that.

        If the node has too little memory, this worker stops being the writer.
        """
        target = self._next_file()
        try:
            if shortage := self.describe_shortage(size):
                raise StateError(shortage)
            if wait:
                target.allocate(size, pin_for=device)
            elif not target.prepare(size, pin_for=device):
                return False
            # The other file follows at once, so that a run needs no further memory later on.
            for file in self.files:
                file.prepare(size, pin_for=device)
        except (StateError, OSError) as error:
            is_in_use = self.is_being_read or any(file.is_preparing for file in self.files)
            if not is_in_use:  # Otherwise a later attempt frees the files.
                self._disable(error)
            return False
        return True

    def start(self, contents: PartContents) -> bool:
        """Start to overwrite the older snapshot, unless its memory is not ready."""
        self.settle(wait=True)
        if not self.prepare(contents.part.size, pinning_device(contents.tensors)):
            return False
        file = self._claim_file(contents.part)
        self._copy = self.copier.start(contents, file.allocate(contents.part.size), file.present)
        return True

    def write_for(
        self, reader: PendingCheckpoint, contents: PartContents
    ) -> memory.SnapshotFile | None:
        """Try to write a snapshot, whose file then stays unchanged while ``reader`` has shares."""
        assert self.is_writer
        assert not self.is_being_read
        self.settle(wait=True)
        if not self.prepare(contents.part.size, pinning_device(contents.tensors), wait=True):
            return None
        file = self._claim_file(contents.part)
        buffer = file.allocate(contents.part.size)
        self._copy = self.copier.start(contents, buffer, file.present, blocks=True)
        self._reader, self._file_of_reader = reader, file
        return file

    def confirm(self) -> None:
        """Record that the members have compared the state of the latest snapshot."""
        if self._unsealed:
            self._unsealed.is_confirmed = True
        self.settle()

    def settle(self, *, wait: bool = False) -> None:
        """Seal the latest snapshot if it is confirmed and verified, or drop a wrong copy."""
        copy, unsealed = self._copy, self._unsealed
        if wait and copy:
            futures.wait([copy])
        if not (unsealed and copy and copy.done()):
            return
        if error := copy.exception():  # The script receives a device's error from its next call.
            _log.warning("failed to copy a snapshot", reason=str(error))
        if error or not copy.result():
            self._unsealed = None
        elif unsealed.is_confirmed:
            self._unsealed, self._sealed = None, unsealed
            unsealed.file.seal(unsealed.part)

    def record_step(self, step: int, digests: StepDigests) -> None:
        """Add a step to the latest usable snapshot, and to the one that will replace it."""
        for snapshot in filter(None, (self._sealed, self._unsealed)):
            snapshot.journal.record(step, digests)

    def drop_unsealed(self) -> None:
        """Never seal the latest snapshot, unless that has already happened."""
        self._unsealed = None

    def forget(self) -> None:
        """Neither seal a snapshot that exists so far, nor record further steps in it."""
        self._unsealed = self._sealed = None

    def _next_file(self) -> memory.SnapshotFile:
        def recency(file: memory.SnapshotFile) -> tuple[int, ...]:
            part = read_header(file.descriptor)
            return part.snapshot if part else ()

        reserved = self._file_of_reader if self.is_being_read else None
        return min((each for each in self.files if each is not reserved), key=recency)

    def _claim_file(self, part: Part) -> memory.SnapshotFile:
        file = self._next_file()
        if self._sealed and self._sealed.file is file:
            self._sealed = None
        file.invalidate()
        self._copy = None
        # A new journal erases the steps of the earlier snapshot.
        self._unsealed = _Snapshot(file, part, Journal(file.mapping, part.step))
        return file

    def _disable(self, error: Exception) -> None:
        _log.warning("in-memory snapshots are disabled", reason=str(error))
        # The files stay open, so that the lock keeps the node's other workers from trying again.
        self.is_writer = False
        self.forget()
        self._locked_files, self.files = self.files, []
        for file in self._locked_files:
            file.invalidate()
            with suppress(OSError):
                file.mapping.madvise(mmap.MADV_REMOVE)

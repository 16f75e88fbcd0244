"""Selects the file for a rank's next snapshot, and has it ready in time."""

from __future__ import annotations

import dataclasses
import os
import socket
from collections.abc import Collection
from contextlib import suppress

import torch

from reknit._utils import memfd
from reknit.worker.process.agent_channel import HoldFile, ReleaseFile, send
from reknit.worker.state.snapshots.inherited import InheritedSnapshots
from reknit.worker.state.snapshots.memory import SnapshotFile
from reknit.worker.state.snapshots.parts import SnapshotId
from reknit.worker.state.snapshots.protocol import FILE_NUMBERS, file_name, owner_of, read_header


@dataclasses.dataclass(eq=False)
class _Entry:
    file: SnapshotFile
    snapshot: SnapshotId | None = None  # The last one that was written to the file.
    name: str | None = None  # Set if the agent holds the file under a name of this attempt.


class RankFiles:
    """The files of one rank, which the agent holds under two alternating names.

    New memory is slow, so files are reused, also after a restart. Two suffice unless a slow
    checkpoint reads the older one. The third file then remains for the next such checkpoint.

    Attributes:
        next_name: The name of the next snapshot's file, and of its replica.
    """

    def __init__(self, agent: socket.socket, generation: int, rank: int) -> None:
        self._agent = agent
        self._rank = rank
        self.next_name, self._latest_name = (
            file_name(generation, rank, number) for number in FILE_NUMBERS
        )
        self._entries: list[_Entry] = []

    @property
    def is_preparing(self) -> bool:
        """Whether any file is being allocated, mapped or pinned."""
        return any(entry.file.is_preparing for entry in self._entries)

    def adopt(
        self, inherited: InheritedSnapshots, resumed: SnapshotId, pin_for: torch.device | None
    ) -> None:
        """Start to map the files that this rank's number has had on this node, without a change.

        Each name has one rank, so no two processes adopt the same file.
        """
        found = []
        for name, descriptor in inherited.files.items():
            owner = owner_of(name)
            if owner and owner[1] == self._rank:
                with suppress(OSError):  # The rank then allocates a new file.
                    file = SnapshotFile(os.open(f"/proc/self/fd/{descriptor}", os.O_RDWR))
                    part = read_header(descriptor)
                    found.append(_Entry(file, part.snapshot if part else None))
        found.sort(key=lambda entry: entry.snapshot != resumed)
        self._entries = found[: len(FILE_NUMBERS)]
        for entry in self._entries:
            entry.file.prepare(entry.file.capacity, pin_for=pin_for)

    def select(self, kept: Collection[SnapshotId]) -> SnapshotFile:
        """Return a file without any of the ``kept`` snapshots. It may have no memory yet."""
        free = [entry for entry in self._entries if entry.snapshot not in kept]
        free.sort(key=lambda entry: (entry.file.is_preparing, entry.name != self.next_name))
        for surplus in free[len(FILE_NUMBERS) :]:
            self._entries.remove(surplus)
        if not free:
            free.append(_Entry(SnapshotFile(memfd.create("reknit-snapshot"))))
            self._entries += free
        return free[0].file

    def start_write(self, file: SnapshotFile, snapshot: SnapshotId) -> None:
        """Erase a result of :meth:`select`, and let the agent hold it instead of the older file."""
        file.invalidate()
        for entry in self._entries:
            if entry.file is file:
                entry.snapshot = snapshot
                if entry.name != self.next_name:
                    entry.name = self.next_name
                    send(self._agent, HoldFile(self.next_name), [file.descriptor])
            elif entry.name == self.next_name:
                entry.name = None

    def alternate(self) -> None:
        """Keep the file that was just written, because its snapshot is now the latest one."""
        self.next_name, self._latest_name = self._latest_name, self.next_name

    def release_older(self) -> None:
        """Free all files but that of the latest snapshot, once no checkpoint reads them."""
        self._entries = [entry for entry in self._entries if entry.name == self._latest_name]
        send(self._agent, ReleaseFile(self.next_name))

"""Locates and reads the snapshot files that the agents have kept from earlier attempts."""

from __future__ import annotations

import os
import socket
from collections.abc import Collection

import msgspec

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.config.labels import LEVELS
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group, report

from . import header, transfer
from .file import DATA_OFFSET, JOURNAL_OFFSET, parse_journal, read_journal
from .memory_source import MemorySource
from .parts import PartCopy, SnapshotId, StepDigests
from .spares import copies_on_spares


class Inventory(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot copies that a rank has found, which the ranks exchange after a restart."""

    node: str
    address: str  # Where the node's agent serves its files.
    copies: list[PartCopy]  # These may include copies on spare nodes, which run no ranks.
    location: tuple[str, ...]  # The node's region, zone and rack. A missing label is empty.


class InheritedSnapshots:
    """The snapshots from before a restart, on all nodes. The constructor is collective.

    Each agent keeps the shared memory files of its ranks open, so the files survive a restart. The
    new ranks open their node's files and exchange the headers. A resume selects a snapshot from
    :attr:`copies`, and reads it through :meth:`source`. The files occupy memory until
    :meth:`release` is called. A *copy* is one rank's part of a snapshot, or a replica of that part.

    A replica that is still arriving can replace a file while the ranks open it. If that happens
    before local rank 0 opens the file, the copy is not reported. If it happens afterward, the copy
    is reported, but another rank of the node may fail to open it. That rank reads the part from a
    different node, if one has it. A file that is already open remains readable.

    Args:
        group: The ranks.
        agent: The socket to this node's agent. The caller owns it.
        attached: The agent's reply to this rank, which lists the files that the agent holds.
        context: This rank's configuration.

    Attributes:
        inventories: The node of each rank, and the copies that the rank has reported.
        copies: The copies that the current nodes and the spares held at the restart.
            :meth:`release` does not update this list.
        has_only_abandoned_copies: Whether copies exist, but a rollback has abandoned all of them.
    """

    def __init__(
        self,
        group: Group,
        agent: socket.socket,
        attached: agent_channel.Attached,
        context: RunContext,
    ) -> None:
        self._group = group
        self._agent = agent
        self._context = context

        # The descriptors of the files of earlier attempts, by name.
        self._descriptors: dict[str, int] = {}
        local_copies = self._open_files(attached)
        self.inventories = self._exchange_inventories(attached, local_copies)
        unique = {
            (copy.node, copy.name): copy
            for inventory in self.inventories
            for copy in inventory.copies
        }
        self.copies = [
            copy for copy in unique.values() if not attached.history.abandons(copy.part.generation)
        ]
        self.has_only_abandoned_copies = bool(unique) and not self.copies

        # A forked DataLoader worker would otherwise keep the memory of released files allocated.
        os.register_at_fork(after_in_child=self._close_files)

    def _open_files(self, attached: agent_channel.Attached) -> list[PartCopy]:
        """Open the files that the agent holds, and return the complete copies among them.

        Incomplete files stay open too, so that :meth:`release` makes the agent free them.
        """
        copies = []
        for name, path in attached.files.items():
            try:
                self._descriptors[name] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                copy = self._describe_file(name, attached.address)
            except OSError:
                continue  # A replaced or unreadable file counts as a lost copy.
            if copy is not None:
                copies.append(copy)
        return copies

    def _describe_file(self, name: str, address: str) -> PartCopy | None:
        """Return the copy in an open file, or ``None`` if the file is incomplete."""
        descriptor = self._descriptors[name]
        part = header.read(descriptor)
        if part is None:
            return None
        journal = read_journal(descriptor)
        return PartCopy(
            part=part,
            name=name,
            node=self._context.node,
            address=address,
            last_step=journal.last_step,
            has_digests=bool(journal.digests),
        )

    def _exchange_inventories(
        self, attached: agent_channel.Attached, local_copies: list[PartCopy]
    ) -> list[Inventory]:
        """Return the inventory of each rank. The ranks divide the spare nodes among themselves."""
        group = self._group
        copies = copies_on_spares(self._context, attached.snapshot_spares[group.rank :: group.size])
        # All ranks of a node find the same files, so one of them reports them.
        if os.environ["LOCAL_RANK"] == "0":
            copies += local_copies
        location = tuple(self._context.labels.get(level, "") for level in LEVELS)
        inventory = Inventory(self._context.node, attached.address, copies, location)

        # The headers of a node's copies are nearly equal, so they compress well.
        gathered = group.all_gather(msgpack_codec.deflate(msgpack_codec.encode(inventory)), bytes)
        return [msgpack_codec.decode(msgpack_codec.inflate(data), Inventory) for data in gathered]

    def last_step_since(self, snapshot: SnapshotId) -> int:
        """Return the highest step that a rank had completed since a snapshot in :attr:`copies`."""
        return max(copy.last_step for copy in self.copies if copy.part.snapshot >= snapshot)

    def is_unchanged(self, snapshot: SnapshotId) -> bool:
        """Return whether no rank has started to overwrite this node's copies of a snapshot.

        This is for a process that saves the snapshot while its ranks may still be running. It needs
        all reported files to be open, so call it only as local rank 0, and before :meth:`release`.
        """
        copies = self._local_copies(snapshot)
        return all(header.read(self._descriptors[copy.name]) == copy.part for copy in copies)

    def source(self, snapshot: SnapshotId) -> MemorySource:
        """Return a reader for a complete snapshot. The caller must close it.

        Raises:
            CheckpointError: If this rank has failed to open the only copy of a part.
        """
        copies = [copy for copy in self.copies if copy.part.snapshot == snapshot]
        readable = [copy for copy in copies if self._is_readable(copy)]
        return MemorySource(readable, self._descriptors, self._context)

    def read_digests(self, copy: PartCopy) -> dict[int, StepDigests]:
        """Return the digests in the journal of a copy by step, or none if they are unavailable."""
        if not copy.has_digests:
            return {}
        if copy.node == self._context.node and copy.name in self._descriptors:
            return read_journal(self._descriptors[copy.name]).digests

        journal = bytearray(DATA_OFFSET - JOURNAL_OFFSET)
        try:
            with transfer.connect(self._context, copy.node, copy.address) as connection:
                transfer.get(connection, copy.name, JOURNAL_OFFSET, memoryview(journal))
        except (OSError, ReknitError) as error:
            report(
                f"warning: failed to read the digests of rank {copy.part.rank} from node "
                f"{copy.node}, so the steps that this rank repeats are not compared: {error}"
            )
            return {}
        return parse_journal(bytes(journal)).digests

    @property
    def descriptors(self) -> Collection[int]:
        """The descriptors of this node's files that have not been released."""
        return self._descriptors.values()

    def release(self, *, keep: SnapshotId | None) -> None:
        """Close this node's files, and request that the agent closes them too.

        The files of the snapshot ``keep`` remain, unless it is ``None``. The kernel frees a file's
        memory once every rank of the node has closed and unmapped it.
        """
        kept_names = {copy.name for copy in self._local_copies(keep)}
        for name in self._descriptors.keys() - kept_names:
            os.close(self._descriptors.pop(name))
            agent_channel.send(self._agent, agent_channel.ReleaseFile(name))

    def _local_copies(self, snapshot: SnapshotId | None) -> list[PartCopy]:
        node = self._context.node
        return [
            copy for copy in self.copies if copy.node == node and copy.part.snapshot == snapshot
        ]

    def _is_readable(self, copy: PartCopy) -> bool:
        return copy.node != self._context.node or copy.name in self._descriptors

    def _close_files(self) -> None:
        while self._descriptors:
            _, descriptor = self._descriptors.popitem()
            os.close(descriptor)

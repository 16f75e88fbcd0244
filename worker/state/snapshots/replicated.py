"""Stores snapshots in shared memory, replicates them, and locates them after a restart."""

from __future__ import annotations

import collections
import os
import socket
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import msgspec

from reknit._utils import memfd, msgpack_codec
from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.config.labels import LEVELS
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group, report

from . import header, transfer
from .contents import BufferContents, PartContents, WrittenPart
from .file import DATA_OFFSET, JOURNAL_OFFSET, SnapshotFile, parse_journal, read_journal
from .memory_source import MemorySource
from .parts import PartCopy, SnapshotId, StepDigests
from .placement import MAX_COPIES_PER_PART, Demand, NodeDemand, place_replicas
from .spares import copies_on_spares
from .store import FilePair, describe_shortage, memory_budget


class _Inventory(msgspec.Struct, frozen=True, array_like=True):
    """The snapshot copies that a rank has found, which the ranks exchange after a restart."""

    node: str
    address: str
    copies: list[PartCopy]
    location: tuple[str, ...]


class ReplicatedSnapshots:
    """Writes one rank's state snapshots to shared memory, and replicates them to another node.

    The constructor and :meth:`prepare` are collective. Each rank alternates between two files. It
    overwrites snapshot ``n - 1`` only after every rank has written and replicated snapshot ``n``,
    so one complete snapshot survives the loss of any rank or of any one node.

    The constructor finds the *inherited* files, which the agents have kept from earlier attempts,
    and :meth:`source` reads them. Each new snapshot needs :meth:`prepare` and then :meth:`write`.
    One background thread sends the replica, and the next :meth:`prepare` waits for it.

    Attributes:
        copies: The copies from before the restart that the current nodes and the spares hold.
        has_only_abandoned_copies: Whether copies exist, but a rollback has abandoned all of them.
        latest: The snapshot that was last written or resumed from.
        replication_seconds: An estimate of the CPU time to send and receive the latest replica.
        allocation_seconds: The time that the latest snapshot spent on new memory, which later
            snapshots do not repeat.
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
        self._generation = attached.generation
        self._has_spares = bool(attached.snapshot_spares)

        # The descriptors of the files of earlier attempts, by name.
        self._inherited_fds: dict[str, int] = {}
        local_copies = self._open_inherited(attached)
        self._inventories = self._exchange_inventories(attached, local_copies)
        unique = {
            (copy.node, copy.name): copy
            for inventory in self._inventories
            for copy in inventory.copies
        }
        self.copies = [
            copy for copy in unique.values() if not attached.history.abandons(copy.part.generation)
        ]
        self.has_only_abandoned_copies = bool(unique) and not self.copies

        self.latest: SnapshotId | None = None
        self._file_pair = FilePair()
        # The contents of each file, by number.
        self._file_contents: dict[int, BufferContents] = {}
        self._latest_file: SnapshotFile | None = None
        self._budget: int | None = None
        # The demand for which `_replica_holder` was chosen, or None if a new placement is needed.
        self._placed_demand: Demand | None = None
        # The node that receives this rank's replicas, if any.
        self._replica_holder: _Inventory | None = None
        self._replication_executor = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self.replication_seconds = 0.0
        self.allocation_seconds = 0.0
        self._replication_error: str | None = None
        # A loader must not keep released files alive.
        os.register_at_fork(after_in_child=self._close_inherited)

    def _open_inherited(self, attached: agent_channel.Attached) -> list[PartCopy]:
        """Open the files that the agent holds, and return the complete copies among them."""
        copies = []
        for name, path in attached.files.items():
            with suppress(OSError):  # A replica that was still arriving has replaced the file.
                descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                self._inherited_fds[name] = descriptor
                part = header.read(descriptor)
                if part is None:
                    continue
                journal = read_journal(descriptor)
                copy = PartCopy(
                    part=part,
                    name=name,
                    node=self._context.node,
                    address=attached.address,
                    last_step=journal.last_step,
                    has_digests=bool(journal.digests),
                )
                copies.append(copy)
        return copies

    def _exchange_inventories(
        self, attached: agent_channel.Attached, local_copies: list[PartCopy]
    ) -> list[_Inventory]:
        """Return the inventory of each rank. The ranks divide the spare nodes among themselves."""
        group = self._group
        copies = copies_on_spares(self._context, attached.snapshot_spares[group.rank :: group.size])
        # All ranks of a node find the same files, so one of them reports them.
        if os.environ["LOCAL_RANK"] == "0":
            copies += local_copies
        location = tuple(self._context.labels.get(level, "") for level in LEVELS)
        inventory = _Inventory(self._context.node, attached.address, copies, location)

        # The headers of a node's copies are nearly equal, so they compress well.
        gathered = group.all_gather(msgpack_codec.deflate(msgpack_codec.encode(inventory)), bytes)
        return [msgpack_codec.decode(msgpack_codec.inflate(data), _Inventory) for data in gathered]

    @property
    def addresses(self) -> dict[str, str]:
        """Where the agent of each node serves its snapshot files, by node.

        Spares are included until the ranks have taken a snapshot, because a saver may need their
        parts.
        """
        addresses = {}
        if self._latest_file is None:
            addresses = {copy.node: copy.address for copy in self.copies}
        return addresses | {inventory.node: inventory.address for inventory in self._inventories}

    def last_step_since(self, snapshot: SnapshotId) -> int:
        """Return the highest step that a rank had completed since a snapshot in :attr:`copies`."""
        return max(copy.last_step for copy in self.copies if copy.part.snapshot >= snapshot)

    def is_unchanged(self, snapshot: SnapshotId) -> bool:
        """Return whether no rank has started to overwrite this node's copies of a snapshot."""
        copies = self._local_copies(snapshot)
        return all(header.read(self._inherited_fds[copy.name]) == copy.part for copy in copies)

    def source(self, snapshot: SnapshotId) -> MemorySource:
        """Return a reader for a complete snapshot."""
        copies = [copy for copy in self.copies if copy.part.snapshot == snapshot]
        readable = [copy for copy in copies if self._is_readable(copy)]
        return MemorySource(readable, self._inherited_fds, self._context)

    def read_digests(self, copy: PartCopy) -> dict[int, StepDigests]:
        """Return the digests in the journal of a copy by step, or none if they are unavailable."""
        if not copy.has_digests:
            return {}
        if copy.node == self._context.node and copy.name in self._inherited_fds:
            return read_journal(self._inherited_fds[copy.name]).digests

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

    def prepare(self, size: int, *, leaving: bool) -> bool:
        """Wait until all ranks may overwrite their older file, and return whether the parts fit.

        Args:
            size: The size of this rank's next part, in bytes.
            leaving: Whether this node is leaving the job, so that it must not be given replicas.
        """
        self.wait_for_replication()
        demand = Demand(size, leaving, self._memory_budget())
        has_placement = self._placed_demand is not None and self._placed_demand.is_close_to(demand)
        if self._group.is_true_on_all(has_placement):
            return True

        self._placed_demand = None
        nodes = self._node_demands(self._group.all_gather(demand, Demand))
        own_copies = MAX_COPIES_PER_PART
        if self._context.keep_best:
            # During a storage outage, the best checkpoint waits in memory behind the one that is
            # being written.
            own_copies += 1
        placement = place_replicas(nodes, own_copies=own_copies)
        inventories = {inventory.node: inventory for inventory in self._inventories}
        holder = placement.holders.get(self._context.node)
        self._replica_holder = None if holder is None else inventories[holder]

        for node in nodes:
            needed = placement.needed_bytes[node.name]
            if needed > node.budget:
                shortage = describe_shortage(node.name, needed, node.budget)
                self._group.report(
                    f"warning: {shortage}, so a failure costs all steps since the latest checkpoint"
                )
                self._release_inherited()
                self._release_older_file()
                self._report_replication(None)
                return False
        self._placed_demand = demand
        return True

    def write(self, contents: PartContents, *, in_use: Collection[SnapshotId]) -> WrittenPart:
        """Write this rank's part of a snapshot after :meth:`prepare`, and start to replicate it.

        Args:
            contents: The part.
            in_use: The snapshots that must not be overwritten, because checkpoints are being
                written from them.
        """
        start_time = time.monotonic()
        number = self._prepare_next_file(in_use)
        file = self._file_pair.files[number]
        file.invalidate()
        buffer = file.allocate(contents.part.size, pin_for=contents.pinning_device)
        self.allocation_seconds = time.monotonic() - start_time

        written, self._file_contents[number] = contents.write(buffer, self._file_contents[number])
        file.seal(written.part)
        self.latest = written.part.snapshot
        self._latest_file = file

        if self._replica_holder is not None:
            data = file.metadata(), buffer.data
            self._replication = self._replication_executor.submit(
                self._replicate, self._replica_holder, self._file_name(number), data
            )
        return written

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step and its digests with the latest snapshot, to verify a resume."""
        if self._latest_file is not None:
            self._latest_file.record(step, digests)

    def discard_digests(self) -> None:
        """Keep a resume from comparing the steps that followed the latest snapshot."""
        if self._latest_file is not None:
            self._latest_file.discard_digests()

    def wait_for_replication(self) -> None:
        """Wait until this rank's latest snapshot has been copied to another node."""
        if self._replication is not None:
            self._replication.result()

    def _local_copies(self, snapshot: SnapshotId | None) -> list[PartCopy]:
        node = self._context.node
        return [
            copy for copy in self.copies if copy.node == node and copy.part.snapshot == snapshot
        ]

    def _is_readable(self, copy: PartCopy) -> bool:
        return copy.node != self._context.node or copy.name in self._inherited_fds

    def _memory_budget(self) -> int:
        """Return the bytes that this node's snapshots may take.

        It is measured before the first one is allocated.
        """
        if self._budget is None:
            self._budget = memory_budget(
                self._context.snapshot_memory, self._inherited_fds.values()
            )
        return self._budget

    def _prepare_next_file(self, in_use: Collection[SnapshotId]) -> int:
        """Return the number of the file for the next snapshot, and release obsolete files."""
        number = self._file_pair.next_number()
        older = self._file_pair.headers().get(number)
        if older is None:
            self._release_inherited()
            if self._has_spares:
                agent_channel.send(
                    self._agent, agent_channel.Peers(self._generation, self.addresses)
                )
        # The checkpoint writer keeps the old pages alive.
        if older is None or older.snapshot in in_use:
            self._create_file(number)
        return number

    def _create_file(self, number: int) -> None:
        name = self._file_name(number)
        file = SnapshotFile(memfd.create(f"reknit-snapshot-{name}"))
        agent_channel.send(self._agent, agent_channel.HoldFile(name), [file.descriptor])
        self._file_pair.files[number] = file
        self._file_contents[number] = frozenset()

    def _file_name(self, number: int) -> str:
        return header.file_name(self._generation, self._group.rank, number)

    def _close_inherited(self) -> None:
        while self._inherited_fds:
            _, descriptor = self._inherited_fds.popitem()
            os.close(descriptor)

    def _release_inherited(self) -> None:
        """Release the files from before the restart, except for those of the latest snapshot."""
        keep = {copy.name for copy in self._local_copies(self.latest)}
        for name in self._inherited_fds.keys() - keep:
            os.close(self._inherited_fds.pop(name))
            agent_channel.send(self._agent, agent_channel.ReleaseFile(name))

    def _release_older_file(self) -> None:
        """Release the older of this rank's files.

        The latest snapshot remains useful until the next checkpoint.
        """
        number = self._file_pair.next_number()
        if self._file_pair.files.pop(number, None) is not None:
            agent_channel.send(self._agent, agent_channel.ReleaseFile(self._file_name(number)))

    def _node_demands(self, gathered: Sequence[Demand]) -> list[NodeDemand]:
        """Combine each rank's part size, leaving flag and memory budget by node."""
        by_node = collections.defaultdict(list)
        for inventory, demand in zip(self._inventories, gathered, strict=True):
            by_node[inventory.node, inventory.location].append(demand)
        return [
            NodeDemand(
                name=name,
                size=sum(demand.size for demand in demands),
                budget=min(demand.budget for demand in demands),
                location=location,
                leaving=any(demand.leaving for demand in demands),
            )
            for (name, location), demands in by_node.items()
        ]

    def _report_replication(self, error: str | None) -> None:
        """Notify the agent when replication starts or stops failing, and warn when it starts."""
        was_failing = self._replication_error is not None
        is_failing = error is not None
        if is_failing == was_failing:
            return
        self._replication_error = error
        if error is not None:
            report(f"warning: {error}")
        with suppress(OSError):
            agent_channel.send(self._agent, agent_channel.ReplicationChanged(error))

    def _replicate(self, peer: _Inventory, name: str, contents: tuple[bytes, memoryview]) -> None:
        """Send a file to the peer on the background thread. A failure is reported, not raised."""
        start_time = time.thread_time()
        try:
            with transfer.connect(self._context, peer.node, peer.address) as connection:
                transfer.put(connection, name, contents)
        except (OSError, ReknitError) as error:
            self._report_replication(
                f"rank {self._group.rank} failed to copy its snapshot to node {peer.node}: {error}"
            )
        else:
            self._report_replication(None)
        # This node also receives a replica, which is assumed to cost as much as sending one.
        self.replication_seconds = 2 * (time.thread_time() - start_time)

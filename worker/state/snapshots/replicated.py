"""Stores state snapshots in shared memory, replicates them to other nodes, and locates them after a restart."""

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
from .contents import PartContents, Stored, WrittenPart
from .file import DATA, JOURNAL, SnapshotFile, parse_journal, read_journal
from .memory_source import MemorySource
from .parts import Copy, SnapshotId, StepDigests
from .placement import COPIES, Demand, Node, place_replicas
from .spares import copies_on_spares
from .store import FilePair, describe_shortage, memory_budget


class _Inventory(msgspec.Struct, frozen=True, array_like=True):
    """A node's name, address and in-memory snapshot copies, which the ranks exchange after a restart."""

    node: str
    address: str
    copies: list[Copy]
    location: tuple[str, ...]


class ReplicatedSnapshots:
    """Writes one rank's state snapshots to shared memory, and replicates them to another node.

    The constructor and :meth:`prepare` are collective. Each rank alternates between two files. It
    overwrites snapshot ``n - 1`` only after every rank has written and replicated snapshot ``n``,
    so one complete snapshot survives the loss of any rank or of any one node.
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
        # Name -> descriptor, for the files of earlier attempts.
        self._inherited: dict[str, int] = {}
        found = []
        for name, path in attached.files.items():
            with suppress(OSError):  # A replica that was still arriving has replaced the file.
                descriptor = self._inherited[name] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
                if (part := header.read(descriptor)) is not None:
                    last_step, digests = read_journal(descriptor)
                    found.append(
                        Copy(
                            part=part,
                            name=name,
                            node=context.node,
                            address=attached.address,
                            last_step=last_step,
                            has_digests=bool(digests),
                        )
                    )
        # All ranks of a node find the same files, so one of them reports them.
        is_first = os.environ["LOCAL_RANK"] == "0"
        location = tuple(context.labels.get(level, "") for level in LEVELS)
        reported = copies_on_spares(context, attached.snapshot_spares[group.rank :: group.size])
        if is_first:
            reported += found
        ours = _Inventory(context.node, attached.address, reported, location)
        # The headers of a node's copies are nearly equal, so they compress well.
        gathered = group.all_gather(msgpack_codec.deflate(msgpack_codec.encode(ours)), bytes)
        self._inventories: list[_Inventory] = [
            msgpack_codec.decode(msgpack_codec.inflate(data), _Inventory) for data in gathered
        ]
        unique = {(copy.node, copy.name): copy for one in self._inventories for copy in one.copies}
        self.copies = [
            copy for copy in unique.values() if not attached.history.abandons(copy.part.generation)
        ]
        """The snapshot copies from before the restart that the current nodes and the spares hold in
        memory.
        """
        self.has_only_abandoned_copies = bool(unique) and not self.copies
        self.latest: SnapshotId | None = None
        """The snapshot that was last written or resumed from."""
        self._pair = FilePair()
        self._stored: dict[int, Stored] = {}  # The contents of each file, by number.
        self._latest_file: SnapshotFile | None = None
        self._budget: int | None = None
        self._demand: Demand | None = None  # The one for which `_peer` was chosen.
        self._peer: _Inventory | None = None
        self._background = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self.replication_seconds = 0.0
        """An estimate of the CPU time that sending and receiving the latest replica took."""
        self.allocation_seconds = 0.0
        """The time that the latest snapshot spent on new memory, which later snapshots do not
        repeat.
        """
        self._replication_error: str | None = None
        # A loader must not keep released files alive.
        os.register_at_fork(after_in_child=self._close_inherited)

    @property
    def addresses(self) -> dict[str, str]:
        """Where the agent of each node serves its snapshot files, by node.

        Spares are included until the ranks have a snapshot of their own, because a saver may need
        their parts.
        """
        holders = (
            {}
            if self._latest_file is not None
            else {copy.node: copy.address for copy in self.copies}
        )
        return holders | {one.node: one.address for one in self._inventories}

    def is_unchanged(self, snapshot: SnapshotId) -> bool:
        """Return whether no rank has begun to overwrite this node's :attr:`copies` of a snapshot."""
        ours = (
            copy
            for copy in self.copies
            if (copy.node, copy.part.snapshot) == (self._context.node, snapshot)
        )
        return all(header.read(self._inherited[copy.name]) == copy.part for copy in ours)

    def source(self, snapshot: SnapshotId) -> MemorySource:
        """Return a reader for a complete snapshot."""
        copies = [
            copy
            for copy in self.copies
            if copy.part.snapshot == snapshot
            and (copy.node != self._context.node or copy.name in self._inherited)
        ]
        return MemorySource(copies, self._inherited, self._context)

    def read_digests(self, copy: Copy) -> dict[int, StepDigests]:
        """Return the digests in the journal of one of the :attr:`copies` by step, or none if they are unavailable."""
        if not copy.has_digests:
            return {}
        if copy.node == self._context.node and copy.name in self._inherited:
            return read_journal(self._inherited[copy.name])[1]
        journal = bytearray(DATA - JOURNAL)
        try:
            with transfer.connect(self._context, copy.node, copy.address) as connection:
                transfer.get(connection, copy.name, JOURNAL, memoryview(journal))
        except (OSError, ReknitError) as error:
            report(
                f"warning: failed to read the digests of rank {copy.part.rank} from node "
                f"{copy.node}, so the steps that this rank repeats are not compared: {error}"
            )
            return {}
        return parse_journal(bytes(journal))[1]

    def prepare(self, size: int, *, leaving: bool) -> bool:
        """Wait until all ranks may overwrite their older file, and return whether every node has enough memory.

        Args:
            size: The size of this rank's next part, in bytes.
            leaving: Whether this node is leaving the job, so that it must not be given replicas.
        """
        self.wait_for_replication()
        demand = Demand(size, leaving, self._memory_budget())
        if self._group.is_true_on_all(
            self._demand is not None and self._demand.is_close_to(demand)
        ):
            return True
        self._demand = None
        nodes = self._nodes(self._group.all_gather(demand, Demand))
        # During a storage outage, the best checkpoint waits in memory behind the one that is being
        # written.
        placement = place_replicas(nodes, own_copies=COPIES + bool(self._context.keep_best))
        holder = placement.holders.get(self._context.node)
        self._peer = next((one for one in self._inventories if one.node == holder), None)
        for node in nodes:
            if (needed := placement.needed[node.name]) > (budget := node.budget):
                shortage = describe_shortage(node.name, needed, budget)
                self._group.report(
                    f"warning: {shortage}, so a failure costs all steps since the latest checkpoint"
                )
                self._release_inherited()
                self._release_older_file()
                self._report_replication(None)
                return False
        self._demand = demand
        return True

    def write(self, contents: PartContents, *, in_use: Collection[SnapshotId]) -> WrittenPart:
        """Write this rank's part of a snapshot after :meth:`prepare`, and start replicating it to another node.

        Args:
            contents: The part.
            in_use: The snapshots that must not be overwritten, because checkpoints are being
                written from them.
        """
        start_time = time.monotonic()
        number = self._next_file(in_use)
        file = self._pair.files[number]
        file.invalidate()
        buffer = file.allocate(contents.part.size, pin_for=contents.pinning_device)
        self.allocation_seconds = time.monotonic() - start_time
        written, self._stored[number] = contents.write(buffer, self._stored[number])
        file.seal(written.part)
        self.latest = written.part.snapshot
        self._latest_file = file
        if self._peer is not None:
            data = file.metadata(), buffer.data
            self._replication = self._background.submit(
                self._replicate, self._peer, self._file_name(number), data
            )
        return written

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step and its digests in the latest snapshot's file, to verify a later resume."""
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

    def _memory_budget(self) -> int:
        """Return the bytes that this node's snapshots may take.

        It is measured before the first one is allocated.
        """
        if self._budget is None:
            self._budget = memory_budget(self._context.snapshot_memory, self._inherited.values())
        return self._budget

    def _next_file(self, in_use: Collection[SnapshotId]) -> int:
        """Return the number of the file for the next snapshot, and release obsolete files from before the restart."""
        number = self._pair.next_number()
        older = self._pair.headers().get(number)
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
        self._pair.files[number] = file
        self._stored[number] = frozenset()

    def _file_name(self, number: int) -> str:
        return header.file_name(self._generation, self._group.rank, number)

    def _close_inherited(self) -> None:
        while self._inherited:
            os.close(self._inherited.popitem()[1])

    def _release_inherited(self) -> None:
        """Release the files from before the restart, except for those of the latest snapshot."""
        keep = {
            copy.name
            for copy in self.copies
            if (copy.node, copy.part.snapshot) == (self._context.node, self.latest)
        }
        for name in self._inherited.keys() - keep:
            os.close(self._inherited.pop(name))
            agent_channel.send(self._agent, agent_channel.ReleaseFile(name))

    def _release_older_file(self) -> None:
        """Release the older of this rank's files.

        The latest snapshot remains useful until the next checkpoint.
        """
        number = self._pair.next_number()
        if self._pair.files.pop(number, None) is not None:
            agent_channel.send(self._agent, agent_channel.ReleaseFile(self._file_name(number)))

    def _nodes(self, gathered: Sequence[Demand]) -> list[Node]:
        """Combine each rank's part size, leaving flag and memory budget by node."""
        by_node = collections.defaultdict(list)
        for one, values in zip(self._inventories, gathered, strict=True):
            by_node[one.node, one.location].append(values)
        nodes = []
        for (name, location), ranks in by_node.items():
            sizes, leaving, budgets = zip(*ranks, strict=True)
            nodes.append(Node(name, sum(sizes), min(budgets), location, any(leaving)))
        return nodes

    def _report_replication(self, error: str | None) -> None:
        """Tell the user and the agent when replication starts to fail, and the agent also when that ends."""
        if (error is None) == (self._replication_error is None):
            return
        self._replication_error = error
        if error is not None:
            report(f"warning: {error}")
        with suppress(OSError):
            agent_channel.send(self._agent, agent_channel.ReplicationChanged(error))

    def _replicate(self, peer: _Inventory, name: str, contents: tuple[bytes, memoryview]) -> None:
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
        self.replication_seconds = 2 * (time.thread_time() - start_time)

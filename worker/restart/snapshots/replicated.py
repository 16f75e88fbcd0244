"""Keeps a rank's snapshots in files that the agents hold, on its own node and on a second one."""

from __future__ import annotations

import collections
import dataclasses
import functools
import socket
import time
from collections.abc import Collection, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from msgspec.structs import replace

from reknit._utils import memfd
from reknit.config.child_process_env import RunContext
from reknit.worker.device.pinning import pinning_device
from reknit.worker.process.agent_channel import (
    Attached,
    HoldFile,
    Peers,
    ReleaseFile,
    ReplicationChanged,
    send,
)
from reknit.worker.state.group import Group, report
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.contents import (
    CapturedState,
    Holders,
    PartContents,
    WrittenPart,
)
from reknit.worker.state.snapshots.inherited import InheritedSnapshots
from reknit.worker.state.snapshots.journal import Journal
from reknit.worker.state.snapshots.memory import (
    SnapshotFile,
    describe_shortage,
    headroom,
    memory_budget,
)
from reknit.worker.state.snapshots.parts import Part, SnapshotId
from reknit.worker.state.snapshots.protocol import (
    DATA_OFFSET,
    FILE_NUMBERS,
    file_name,
)

from .placement import NodeDemand, place_replicas
from .sharing import agree_on_part


@dataclasses.dataclass
class _Slot:
    """One of the two files between which a rank alternates."""

    name: str
    file: SnapshotFile | None = None
    snapshot: SnapshotId | None = None


class ReplicatedSnapshots:
    """Writes one rank's snapshots to shared memory, and replicates them to another node.

    A rank overwrites snapshot ``n - 1`` only after every rank has written and replicated snapshot
    ``n``, so one complete snapshot survives the loss of any rank. It also survives the loss of one
    node, unless no other node can hold the replicas or their transfer has failed.

    The constructor is collective. This class is not thread-safe.

    Attributes:
        inherited: The snapshots of earlier attempts, which the first two writes release.
        latest: The snapshot that was last written or resumed from, whose files are kept.
        fits: Whether all snapshots so far have fit into the budget of every node.
        journal: The journal of the snapshot that was last written.
        allocation_seconds: The time that the latest snapshot spent on new memory.
        replication_seconds: An estimate of the CPU time to send and receive the latest replica.
    """

    def __init__(
        self, group: Group, agent: socket.socket, attached: Attached, context: RunContext
    ) -> None:
        self._group = group
        self._agent = agent
        self._attached = attached
        self._context = context
        self.inherited = InheritedSnapshots(group, agent, attached, context)
        self.latest: SnapshotId | None = None
        self.fits = True
        self.journal = Journal(bytearray(DATA_OFFSET), 0)  # Without a snapshot, it is never read.
        self.allocation_seconds = 0.0
        self.replication_seconds = 0.0
        self._count = 0
        self._holders: dict[int, Holders] = {}
        self._older, self._newer = (
            _Slot(file_name(attached.generation, group.rank, number)) for number in FILE_NUMBERS
        )

        self._peer: str | None = None  # The node that receives the replicas.
        self._placed_sizes = range(0)  # The sizes of this rank's part for which `_peer` is valid.
        self._placed_leaving = False
        self._sender = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self._is_failing = False  # The sender owns this while `_replication` runs.

    @property
    def addresses(self) -> dict[str, str]:
        """Where the agent of each node serves its snapshot files.

        Spares are included until this attempt has taken a snapshot. If the job stops before that,
        the agents save an inherited snapshot as a checkpoint, and may need the parts on the spares.
        """
        copies = [] if self._newer.snapshot else self.inherited.copies
        return {entry.node: entry.address for entry in copies + self.inherited.inventories}

    def divide(self, captured: CapturedState, position: bytes, header: Part) -> PartContents:
        """Number the next snapshot, and return this rank's part of it. This is collective."""
        self._count += 1
        header = replace(
            header, snapshot=(self._attached.generation, self._count), previous=self.latest
        )
        contents = agree_on_part(captured, position, header, self._group, self._holders)
        self._holders = contents.holders
        return contents

    def store(
        self,
        contents: PartContents,
        *,
        leaving: bool,
        in_use: Collection[SnapshotId],
    ) -> WrittenPart | None:
        """Copy a part to shared memory, unless it exceeds the budget. This is collective.

        Args:
            contents: The result of :meth:`divide`.
            leaving: Whether this node is leaving the job, so that it must not be given replicas.
            in_use: The snapshots that checkpoints are reading, which must not be overwritten.
        """
        self.allocation_seconds = 0.0
        self.fits = self.fits and self.prepare(contents.part.size, leaving=leaving)
        return self._write(contents, in_use) if self.fits else None

    def prepare(self, size: int, *, leaving: bool) -> bool:
        """Place the replicas, and return whether all ranks' parts fit. This is collective."""
        self.wait_for_replication()
        # This is also the barrier after which no rank is still sending its replica.
        if self._group.is_true_on_all(
            size in self._placed_sizes and leaving == self._placed_leaving
        ):
            return True

        demands = self._group.all_gather((size, self._budget, leaving), tuple[int, int, bool])
        by_node = collections.defaultdict(list)
        for inventory, demand in zip(self.inherited.inventories, demands, strict=True):
            by_node[inventory.node, inventory.location].append(demand)
        nodes = []
        for (name, location), ranks in by_node.items():
            sizes, budgets, are_leaving = zip(*ranks, strict=True)
            nodes.append(NodeDemand(name, sum(sizes), min(budgets), location, any(are_leaving)))

        peers, needed = place_replicas(nodes)
        for node in nodes:
            if needed[node.name] > node.budget:
                self._handle_shortage(describe_shortage(node.name, needed[node.name], node.budget))
                return False
        self._peer = peers.get(self._context.node)
        self._placed_sizes = range(size - headroom(size), size + headroom(size))
        self._placed_leaving = leaving
        return True

    def wait_for_replication(self) -> None:
        """Wait until the latest replica has been sent. A failed transfer only causes a warning."""
        if self._replication:
            self._replication.result()

    def _write(self, contents: PartContents, in_use: Collection[SnapshotId]) -> WrittenPart:
        """Overwrite the older file, and start to replicate it."""
        start_time = time.monotonic()
        part = contents.part
        slot = self._older
        if not slot.file:
            # The first write keeps the snapshot that the ranks have resumed from. The second one
            # releases it, after which the agents no longer need the spares.
            self.inherited.release(keep=self.latest)
            if self._attached.snapshot_spares:
                send(self._agent, Peers(self._attached.generation, self.addresses))
        if not slot.file or slot.snapshot in in_use:  # A checkpoint keeps the old pages alive.
            slot.file = SnapshotFile(memfd.create(f"reknit-snapshot-{slot.name}"))
            send(self._agent, HoldFile(slot.name), [slot.file.descriptor])
        file = slot.file
        file.invalidate()
        buffer = file.allocate(part.size, pin_for=pinning_device(contents.tensors))
        self.allocation_seconds = time.monotonic() - start_time

        written = contents.write(buffer, file.present)
        self.journal = Journal(file.mapping, part.step)
        header = file.seal(part)
        self.latest = slot.snapshot = part.snapshot
        self._older, self._newer = self._newer, slot
        if self._peer:
            data = file.mapping[:DATA_OFFSET], buffer.data, header
            self._replication = self._sender.submit(self._replicate, self._peer, slot.name, data)
        return written

    @functools.cached_property
    def _budget(self) -> int:
        # It is measured only once, because this attempt's own snapshots reduce the free memory.
        return memory_budget(self._context.snapshot_memory, self.inherited.files.values())

    def _handle_shortage(self, shortage: str) -> None:
        """Warn, and release all but the latest snapshot, which is useful until a checkpoint."""
        self._group.report(
            f"warning: {shortage}, so a failure costs all steps since the latest checkpoint"
        )
        self.inherited.release(keep=self.latest)
        self._older.file = None
        send(self._agent, ReleaseFile(self._older.name))
        self._report_replication(None)

    def _replicate(self, peer: str, name: str, data: Sequence[bytes | memoryview]) -> None:
        """Send a file. A failure is not retried, because the next snapshot supersedes this one."""
        start_time = time.thread_time()
        problem = None
        try:
            with protocol.connect(self._context, peer, self.addresses[peer]) as connection:
                protocol.put(connection, name, data)
        except protocol.ERRORS as error:
            problem = f"rank {self._group.rank} failed to copy its snapshot to node {peer}: {error}"
        self._report_replication(problem)
        # This node also receives a replica, which is assumed to cost as much as sending one.
        self.replication_seconds = 2 * (time.thread_time() - start_time)

    def _report_replication(self, problem: str | None) -> None:
        """Report the first of consecutive failures, and the recovery from them."""
        if bool(problem) != self._is_failing:
            self._is_failing = bool(problem)
            if problem:
                report(f"warning: {problem}")
            with suppress(OSError):  # An agent that has exited needs no status.
                send(self._agent, ReplicationChanged(problem))

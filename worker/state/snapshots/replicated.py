"""Keeps a rank's snapshots in files that the agents hold, and finds them again after a restart."""

from __future__ import annotations

import collections
import dataclasses
import functools
import mmap
import os
import socket
import struct
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from reknit._utils import memfd
from reknit._utils.msgpack_codec import decode, deflate, encode, inflate
from reknit.config.child_process_env import RunContext
from reknit.config.hosts import LEVELS
from reknit.worker.process.agent_channel import (
    Attached,
    HoldFile,
    Peers,
    ReleaseFile,
    ReplicationChanged,
    send,
)
from reknit.worker.state.group import Group, report

from . import protocol
from .contents import BufferContents, CapturedState, Holders, PartContents, WrittenPart
from .memory import (
    SnapshotFile,
    describe_shortage,
    headroom,
    memory_budget,
    pinning_device,
)
from .parts import Part, PartCopy, SnapshotId, StepDigests
from .placement import NodeDemand, place_replicas
from .protocol import DATA_OFFSET, FILE_NUMBERS, SEAL, file_name, read_header
from .saved import MemorySource

_PROGRESS = struct.Struct("<QQ")  # The last completed step, and the end of the journal's records.
_RECORD = struct.Struct(f"<{1 + len(StepDigests._fields)}Q")  # A step and its digests.
_RECORDS_OFFSET = SEAL.size + _PROGRESS.size


class Journal:
    """Records in a snapshot file which steps have followed it. Replicas do not receive these."""

    def __init__(self, file: mmap.mmap | bytearray, step: int) -> None:
        self._file = file
        self._step = step
        self.discard_digests()

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step, and unless the journal is full, what a resume should compare."""
        if digests and self._end + _RECORD.size <= DATA_OFFSET:
            _RECORD.pack_into(self._file, self._end, step, *digests)
            self._end += _RECORD.size
        self._step = step
        # This is written last, so a process that is killed here leaves no partial record.
        _PROGRESS.pack_into(self._file, SEAL.size, step, self._end)

    def discard_digests(self) -> None:
        """Keep a resume from comparing the steps so far."""
        self._end: int = _RECORDS_OFFSET
        self.record(self._step, None)


def _parse_journal(head: bytes | bytearray) -> tuple[int, dict[int, StepDigests]]:
    """Return the last step and the digests by step, given the bytes that precede a file's data."""
    last_step, end = _PROGRESS.unpack_from(head, SEAL.size)
    offsets = range(_RECORDS_OFFSET, min(end, DATA_OFFSET) - _RECORD.size + 1, _RECORD.size)
    records = (_RECORD.unpack_from(head, offset) for offset in offsets)
    return last_step, {step: StepDigests(*values) for step, *values in records}


@dataclasses.dataclass
class _Slot:
    """One of the two files between which a rank alternates."""

    name: str
    file: SnapshotFile | None = None
    snapshot: SnapshotId | None = None
    present: BufferContents = ()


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
        contents = PartContents.agree(captured, position, header, self._group, self._holders)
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
            slot.present = ()
            send(self._agent, HoldFile(slot.name), [slot.file.descriptor])
        file = slot.file
        file.invalidate()
        buffer = file.allocate(part.size, pin_for=pinning_device(contents.tensors))
        self.allocation_seconds = time.monotonic() - start_time

        present, slot.present = slot.present, ()  # A failed write leaves the contents unknown.
        written, slot.present = contents.write(buffer, present)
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


class _Inventory(NamedTuple):
    """A rank's node, and the copies that the rank has found there or on spare nodes."""

    node: str
    address: str
    location: tuple[str, ...]  # The node's region, zone and rack. A missing label is empty.
    copies: list[PartCopy]


class InheritedSnapshots:
    """The snapshots from before a restart, on all nodes. The constructor is collective.

    A replica that is still arriving can replace a file while the ranks open it. A rank that thus
    fails to open a reported copy reads the part from a different node, if one has it.

    Attributes:
        files: The descriptors of this node's files that have not been released, keyed by name.
        inventories: What each rank has reported.
        copies: The copies that the nodes held at the restart, including released ones.
        has_only_abandoned_copies: Whether copies exist, but a rollback has abandoned all of them.
    """

    def __init__(
        self, group: Group, agent: socket.socket, attached: Attached, context: RunContext
    ) -> None:
        self._agent = agent
        self._context = context
        self.files: dict[str, int] = {}
        # A forked DataLoader worker would otherwise keep the memory of released files allocated.
        os.register_at_fork(after_in_child=self._close_files)

        found = []
        for name, path in attached.files.items():
            with suppress(OSError):  # A replaced or unreadable file counts as a lost copy.
                # An incomplete file stays open too, so that `release` makes the agent free it.
                file = self.files[name] = os.open(path, os.O_RDONLY)
                # All ranks of a node find the same files, so one of them reports them.
                if os.environ["LOCAL_RANK"] == "0" and (part := read_header(file)):
                    last_step, digests = _parse_journal(os.pread(file, DATA_OFFSET, 0))
                    found.append(
                        PartCopy(
                            part, name, context.node, attached.address, last_step, bool(digests)
                        )
                    )
        found += _copies_on_spares(context, attached.snapshot_spares[group.rank :: group.size])

        location = tuple(context.labels.get(level, "") for level in LEVELS)
        own = _Inventory(context.node, attached.address, location, found)
        # The headers of a node's copies are nearly equal, so they compress well.
        gathered = group.all_gather(deflate(encode(own)), bytes)
        self.inventories: list[_Inventory] = [
            decode(inflate(data), _Inventory) for data in gathered
        ]
        unique = {(copy.node, copy.name): copy for rank in self.inventories for copy in rank.copies}
        self.copies = [
            copy for copy in unique.values() if not attached.history.abandons(copy.part.generation)
        ]
        self.has_only_abandoned_copies = bool(unique) and not self.copies

    def source(self, snapshot: SnapshotId) -> MemorySource:
        """Return a reader that the caller must close, or raise ``CheckpointError``."""
        copies = [copy for copy in self.copies if copy.part.snapshot == snapshot]
        return MemorySource(copies, self.files, self._context)

    def last_step_since(self, snapshot: SnapshotId) -> int:
        """Return the highest step that a rank had completed since a snapshot."""
        return max(copy.last_step for copy in self.copies if copy.part.snapshot >= snapshot)

    def read_digests(self, copy: PartCopy) -> dict[int, StepDigests]:
        """Return the digests in the journal of a copy by step, or none if they are unavailable."""
        if not copy.has_digests:
            return {}
        head = bytearray(DATA_OFFSET)
        try:
            if copy.node == self._context.node and copy.name in self.files:
                os.preadv(self.files[copy.name], [head], 0)
            else:
                with protocol.connect(self._context, copy.node, copy.address) as connection:
                    protocol.get(connection, copy.name, 0, memoryview(head))
        except protocol.ERRORS as error:
            report(
                f"warning: failed to read the digests of rank {copy.part.rank} from node "
                f"{copy.node}, so the steps that this rank repeats are not compared: {error}"
            )
            return {}
        return _parse_journal(head)[1]

    def is_unchanged(self, snapshot: SnapshotId) -> bool:
        """Return on local rank 0 whether running ranks have left this node's copies untouched."""
        return all(
            read_header(self.files[name]) == part
            for name, part in self._local_parts(snapshot).items()
        )

    def release(self, *, keep: SnapshotId | None) -> None:
        """Close this node's files here and in the agent, except for those of one snapshot."""
        for name in self.files.keys() - self._local_parts(keep):
            os.close(self.files.pop(name))
            send(self._agent, ReleaseFile(name))

    def _local_parts(self, snapshot: SnapshotId | None) -> dict[str, Part]:
        return {
            copy.name: copy.part
            for copy in self.copies
            if copy.node == self._context.node and copy.part.snapshot == snapshot
        }

    def _close_files(self) -> None:
        while self.files:
            os.close(self.files.popitem()[1])


def _copies_on_spares(context: RunContext, spares: Sequence[tuple[str, str]]) -> Iterator[PartCopy]:
    """Query nodes that no longer run ranks, but may hold the only remaining copy of a part."""
    deadline = time.monotonic() + context.unresponsive_timeout
    for node, address in spares:
        request = functools.partial(protocol.list_parts, context, node, address)
        try:
            for name, part in protocol.retry(request, deadline).items():
                yield PartCopy(part, name, node, address, last_step=part.step)
        except protocol.ERRORS as error:
            report(
                f"warning: failed to list the snapshots on spare node {node}, so they are not "
                f"used: {error}"
            )

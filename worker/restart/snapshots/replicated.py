"""Keeps a rank's snapshots in files that the agents hold, on its own node and on a second one."""

from __future__ import annotations

import collections
import functools
import socket
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from typing import NamedTuple

import torch
from msgspec.structs import replace

from reknit.config.child_process_env import RunContext
from reknit.worker.device.pinning import pinning_device
from reknit.worker.process.agent_channel import (
    Attached,
    Peers,
    ReplicationChanged,
    send,
)
from reknit.worker.state.group import Group, report
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.background import BackgroundCopier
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
from reknit.worker.state.snapshots.parts import Part, SnapshotId, StepDigests
from reknit.worker.state.snapshots.private_memory import SnapshotMemory
from reknit.worker.state.snapshots.protocol import (
    DATA_OFFSET,
    SEAL,
)

from .files import RankFiles
from .placement import NodeDemand, place_replicas
from .sharing import agree_on_part

# A state that grows quickly could be larger each time its memory is ready.
_MAX_POSTPONEMENTS = 2


class _Unconfirmed(NamedTuple):
    """A snapshot that some rank may still be copying or verifying."""

    part: Part
    is_right: Future[bool]  # This rank's result.
    journal: Journal


class ReplicatedSnapshots:
    """Writes one rank's snapshots to shared memory, and replicates them to another node.

    A rank overwrites snapshot ``n - 1`` only after every rank has verified and replicated snapshot
    ``n``, so one complete snapshot survives the loss of any rank. It also survives the loss of one
    node, unless no other node can hold the replicas or their transfer has failed.

    A snapshot passes through :meth:`divide`, :meth:`reserve`, :meth:`write` and :meth:`confirm`. A
    rank seals its part as soon as it is verified, so a restart can use it before the confirmation.

    The constructor is collective. This class is not thread-safe.

    Attributes:
        inherited: The snapshots of earlier attempts, which the first two snapshots release.
        latest: The snapshot that was last confirmed or resumed from, whose files are kept.
        fits: Whether all snapshots so far have fit into the budget of every node.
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
        self._journal: Journal | None = None  # That of the latest snapshot of this attempt.
        self._unconfirmed: _Unconfirmed | None = None
        self._has_failed = False  # If so, all ranks block next, or another one could fail.
        self._postponements = 0
        self._count = 0
        self._holders: dict[int, Holders] = {}
        self._files = RankFiles(agent, attached.generation, group.rank)
        self._copier = BackgroundCopier()
        self._private = SnapshotMemory()  # For a checkpoint of a part that exceeds the budget.
        self._has_reported_peers = not attached.snapshot_spares

        self._peer: str | None = None  # The node that receives the replicas.
        self._placed_sizes = range(0)  # The sizes of this rank's part for which `_peer` is valid.
        self._placed_leaving = False
        self._sender = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self._replication_seconds = 0.0
        self._is_failing = False  # The sender owns this while `_replication` runs.

    @property
    def addresses(self) -> dict[str, str]:
        """Where the agent of each node serves its snapshot files.

        Spares are included until this attempt has taken a snapshot. If the job stops before that,
        the agents save an inherited snapshot as a checkpoint, and may need the parts on the spares.
        """
        copies = [] if self._journal else self.inherited.copies
        return {entry.node: entry.address for entry in copies + self.inherited.inventories}

    @property
    def is_unconfirmed(self) -> bool:
        """Whether :meth:`confirm` must precede the next snapshot. This is equal on all ranks."""
        return self._unconfirmed is not None

    @property
    def is_copying(self) -> bool:
        """Whether this rank is still downloading, verifying or replicating its part."""
        if self._unconfirmed and not self._unconfirmed.is_right.done():
            return True
        return self._replication is not None and not self._replication.done()

    @property
    def is_allocating(self) -> bool:
        """Whether this rank is preparing memory for snapshots."""
        return self._files.is_preparing or self._private.is_preparing

    @property
    def background_seconds(self) -> float:
        """The longest delay that the background work of the latest snapshot can have caused."""
        return self._copier.seconds + self._replication_seconds

    def reuse_files(self, pin_for: torch.device | None) -> None:
        """Start to map the files of the attempt from whose snapshot this one has resumed."""
        # After a resize, the parts have other sizes.
        sizes = {copy.part.world_size for copy in self.inherited.copies}
        if self.latest and sizes == {self._group.size}:
            self._files.adopt(self.inherited, self.latest, pin_for)

    def record_step(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step with each snapshot from which a restart could repeat it."""
        for journal in self._journals():
            journal.record(step, digests)

    def discard_digests(self) -> None:
        """Keep a resume from comparing the steps so far."""
        for journal in self._journals():
            journal.discard_digests()

    def _journals(self) -> Iterator[Journal]:
        if self._journal:
            yield self._journal
        if self._unconfirmed:
            yield self._unconfirmed.journal

    def divide(self, captured: CapturedState, position: bytes, header: Part) -> PartContents:
        """Number the next snapshot, and return this rank's part of it. This is collective."""
        self._count += 1
        header = replace(
            header, snapshot=(self._attached.generation, self._count), previous=self.latest
        )
        contents = agree_on_part(captured, position, header, self._group, self._holders)
        self._holders = contents.holders
        return contents

    def reserve(
        self, contents: PartContents, *, in_use: Collection[SnapshotId], can_postpone: bool
    ) -> SnapshotFile | None:
        """Return the file for a part, or None to postpone its snapshot. This is collective.

        Args:
            contents: The result of :meth:`divide`, for which :meth:`place` has returned True.
            in_use: The snapshots that checkpoints are reading, which must not be overwritten.
            can_postpone: Whether to return None instead of waiting for memory on any rank.
        """
        self.inherited.release(keep=self.latest)
        file = self._files.select({*in_use, self.latest} if self.latest else in_use)
        size = contents.part.size
        pin_for = pinning_device(contents.tensors)
        if can_postpone and self._postponements < _MAX_POSTPONEMENTS:
            self._postponements += 1
            if not self._group.is_true_on_all(file.prepare(size, pin_for=pin_for)):
                return None
        self._postponements = 0
        file.allocate(size, pin_for=pin_for)
        return file

    def write(self, contents: PartContents, file: SnapshotFile, *, blocks: bool) -> WrittenPart:
        """Start to copy a part to its file, and then to the peer.

        Unless the call ``blocks``, the result may be unfinished or wrong until :meth:`confirm`.
        """
        part = contents.part
        if self._journal and not self._has_reported_peers:  # The spares' snapshot is released.
            self._has_reported_peers = True
            send(self._agent, Peers(self._attached.generation, self.addresses))
        self._files.start_write(file, part.snapshot)
        buffer = file.allocate(part.size)
        journal = Journal(file.mapping, part.step)
        # The replica must not receive later entries of the journal, which a rollback may discard.
        head = bytearray(file.mapping[:DATA_OFFSET])
        name = self._files.next_name

        def seal_and_replicate() -> None:
            header = file.seal(part)
            if self._peer:
                head[: SEAL.size] = file.mapping[: SEAL.size]
                data = memoryview(head), buffer.data, header
                self._replication = self._sender.submit(self._replicate, self._peer, name, data)

        is_right = self._copier.start(
            contents, buffer, file.present, seal_and_replicate, blocks=blocks or self._has_failed
        )
        self._unconfirmed = _Unconfirmed(part, is_right, journal)
        return WrittenPart(part, contents.description, buffer)

    def prepare_second_file(self, contents: PartContents) -> None:
        """After the first write, start to allocate the memory for the next snapshot."""
        if self._journal is None:
            file = self._files.select({contents.part.snapshot})
            file.prepare(contents.part.size, pin_for=pinning_device(contents.tensors))

    def prepare_private_copy(self, contents: PartContents) -> bool:
        """Return whether no rank would wait for memory in :meth:`copy_privately`. Collective."""
        return self._group.is_true_on_all(self._private.prepare(contents.part.size))

    def copy_privately(self, contents: PartContents) -> WrittenPart:
        """Write a part that exceeds the budget to memory that is freed together with the result."""
        memory, self._private = self._private, SnapshotMemory()
        return contents.copy(memory)

    def confirm(self) -> int | None:
        """Make the written snapshot the latest one and return its step, if no rank's copy is wrong.

        This is collective.
        """
        assert self._unconfirmed
        part, is_right, journal = self._unconfirmed
        is_confirmed = self._group.is_true_on_all(is_right.result())
        self._unconfirmed = None
        self._has_failed = not is_confirmed
        if not is_confirmed:
            return None
        self.latest = part.snapshot
        self._journal = journal
        self._files.alternate()
        return part.step

    def place(self, size: int, *, leaving: bool) -> bool:
        """Place the replicas, and return whether all ranks' parts fit. This is collective.

        Args:
            leaving: Whether this node is leaving the job, so that it must not be given replicas.
        """
        if not self.fits:
            return False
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
                self.fits = False
                return False
        self._peer = peers.get(self._context.node)
        self._placed_sizes = range(size - headroom(size), size + headroom(size))
        self._placed_leaving = leaving
        return True

    def wait_for_copy(self) -> None:
        """Wait until this rank has verified its part."""
        if self._unconfirmed:
            self._unconfirmed.is_right.result()

    def wait_for_replication(self) -> None:
        """Wait until the latest replica has been sent. A failed transfer only causes a warning."""
        self.wait_for_copy()
        if self._replication:
            self._replication.result()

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
        self._files.release_older()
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
        self._replication_seconds = 2 * (time.thread_time() - start_time)

    def _report_replication(self, problem: str | None) -> None:
        """Report the first of consecutive failures, and the recovery from them."""
        if bool(problem) != self._is_failing:
            self._is_failing = bool(problem)
            if problem:
                report(f"warning: {problem}")
            with suppress(OSError):  # An agent that has exited needs no status.
                send(self._agent, ReplicationChanged(problem))

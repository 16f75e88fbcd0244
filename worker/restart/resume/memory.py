"""Stores state snapshots in shared memory, replicates them to other nodes, and locates them after a restart."""

from __future__ import annotations

import dataclasses
import os
import socket
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

import msgspec
import numpy as np
import numpy.typing as npt
import torch

from reknit.checkpoint.tensor_layout import aligned
from reknit.config.child_process_env import WorkerContext
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import ReknitError
from reknit.worker.restart import channel, snapshot_transfer

from . import part_file
from .capture import CapturedState
from .group import Group, report
from .part_file import PartFile
from .snapshot_format import (
    SHARED_FROM_BYTES,
    Copy,
    Description,
    Part,
    SnapshotId,
    StepDigests,
    place_shared,
    sharing_key,
)


class _Inventory(msgspec.Struct, frozen=True):
    """A node's name, address and in-memory snapshot copies, which the ranks exchange after a restart."""

    node: str
    address: str
    copies: list[Copy]


@dataclasses.dataclass(frozen=True, slots=True)
class WrittenPart:
    """One rank's data in a newly written snapshot. ``memory`` is valid until the second following snapshot."""

    part: Part
    description: Description
    memory: memoryview


class MemorySnapshots:
    """Writes one rank's state snapshots to shared memory, and replicates them to another node.

    The constructor and :meth:`write` are collective. Each rank alternates between two files. It overwrites snapshot ``n
    - 1`` only after every rank has written and replicated snapshot ``n``, so one complete snapshot survives the loss of
    any rank or of any one node.
    """

    def __init__(self, group: Group, agent: socket.socket, attached: channel.Attached, context: WorkerContext) -> None:
        self._group, self._agent, self._context = group, agent, context
        self._generation = attached.generation
        self._inherited: dict[str, int] = {}  # Name -> descriptor, for the files of earlier attempts.
        for name, path in attached.files.items():
            with suppress(OSError):  # A replica that was still arriving has replaced the file.
                self._inherited[name] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
        found = [
            part_file.inspect(descriptor, name=name, node=context.node, address=attached.address)
            for name, descriptor in self._inherited.items()
        ]
        ours = _Inventory(context.node, attached.address, [copy for copy in found if copy is not None])
        self._inventories: list[_Inventory] = group.all_gather(ours, _Inventory)
        self.copies = [copy for one in {one.node: one for one in self._inventories}.values() for copy in one.copies]
        """The snapshot copies from before the restart that the current nodes hold in memory."""
        self.latest: SnapshotId | None = None
        """The snapshot that was last written or resumed from."""
        self._files: list[PartFile] = []
        self._count = 0
        self._replicator = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self.replication_seconds = 0.0
        """An estimate of the CPU time that sending and receiving the latest replica took."""
        self._warned = False

    def source(self, copies: Sequence[Copy]) -> _MemorySource:
        """Return a reader for the complete in-memory snapshot from which training resumes."""
        self.latest = copies[0].part.snapshot
        here = {
            copy.part.rank: self._inherited[copy.name]
            for copy in self._inventories[self._group.rank].copies
            if copy.part.snapshot == self.latest
        }
        return _MemorySource(copies, here, self._context)

    def write(self, captured: CapturedState, position: bytes, header: Part, *, leaving: bool) -> WrittenPart:
        """Write this rank's part of a snapshot to shared memory, and start replicating it to another node.

        Args:
            captured: The rank's serialized state.
            position: The serialized position of the rank's loops.
            header: The part's header. This method fills in the snapshot ID and the sizes.
            leaving: Whether this node is leaving the job, so that it must not be given replicas.
        """
        self.wait_for_replication()
        keys = [sharing_key(stored) for stored in captured.stored if stored.size >= SHARED_FROM_BYTES]
        gathered = self._group.all_gather((leaving, keys), tuple[bool, list[tuple[str, int, int]]])
        places, sizes = place_shared([keys for _, keys in gathered])
        rank, end = self._group.rank, sizes[self._group.rank]
        tensors = []
        for stored in captured.stored:
            owner, offset = places.get(sharing_key(stored), (rank, end))
            end += aligned(stored.size) if stored.size < SHARED_FROM_BYTES else 0
            tensors.append(msgspec.structs.replace(stored, owner=owner, offset=offset))
        description = Description(
            tensors=tuple(tensors),
            items=captured.items,
            position=position,
            replicated_digest=captured.replicated_digest,
        )
        encoded = msgpack_codec.encode(description)
        file = self._next_file()
        memory = file.reserve(end + len(encoded))
        memory[end:] = encoded
        flat = torch.frombuffer(memory, dtype=torch.uint8)
        for stored, tensor in zip(tensors, captured.tensors, strict=True):
            if stored.owner == rank and stored.size:
                target = flat[stored.offset : stored.offset + stored.size].view(tensor.dtype).view(stored.shape)
                target.copy_(tensor.detach())
        snapshot = self._generation, self._count
        part = msgspec.structs.replace(
            header, snapshot=snapshot, previous=self.latest, description_offset=end, size=len(memory)
        )
        file.seal(part)
        self.latest = snapshot
        if (peer := self._replica_node([leaving for leaving, _ in gathered])) is not None:
            self._replication = self._replicator.submit(self._replicate, peer, file.name, file.contents())
        return WrittenPart(part, description, memory)

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step and its digests in the latest snapshot's file, to verify a later resume."""
        if self._files:
            self._files[0].record(step, digests)

    def wait_for_replication(self) -> None:
        """Wait until this rank's latest snapshot has been copied to another node."""
        if self._replication is not None:
            self._replication.result()

    def _next_file(self) -> PartFile:
        """Return the shared memory file for the next snapshot, and release obsolete files from before the restart."""
        self._count += 1
        if len(self._files) < 2:
            ours = self._inventories[self._group.rank].copies
            needed = {copy.name for copy in ours if copy.part.snapshot == self.latest}
            for name in self._inherited.keys() - needed:
                os.close(self._inherited.pop(name))
                channel.send(self._agent, channel.ReleaseFile(name))
            file = PartFile(f"{self._generation}-{self._group.rank}-{len(self._files)}")
            channel.send(self._agent, channel.HoldFile(file.name), [file.descriptor])
            self._files.append(file)
        self._files.reverse()
        return self._files[0]

    def _replica_node(self, leaving: Sequence[bool]) -> _Inventory | None:
        """Return the node that receives this rank's snapshot replica: the next in rank order that is not leaving."""
        gone = {one.node for one, leaves in zip(self._inventories, leaving, strict=True) if leaves}
        following = self._inventories[self._group.rank :] + self._inventories[: self._group.rank]
        return next((one for one in following if one.node not in {*gone, self._context.node}), None)

    def _replicate(self, peer: _Inventory, name: str, contents: tuple[bytes, memoryview]) -> None:
        start_time = time.thread_time()
        try:
            with snapshot_transfer.connect(self._context, peer.node, peer.address) as connection:
                snapshot_transfer.put(connection, name, contents)
        except (OSError, ReknitError) as error:
            if not self._warned:
                report(f"warning: rank {self._group.rank} failed to copy its snapshot to node {peer.node}: {error}")
            self._warned = True
        self.replication_seconds = 2 * (time.thread_time() - start_time)


class _MemorySource:
    """Reads an in-memory snapshot from this node's shared memory if possible, and from other nodes otherwise."""

    def __init__(self, copies: Sequence[Copy], here: dict[int, int], context: WorkerContext) -> None:
        self.parts: Sequence[Part] = [copy.part for copy in copies]
        self._copies, self._here, self._context = copies, here, context
        self._connections: dict[str, socket.socket] = {}

    def read(self, rank: int, offset: int, size: int) -> npt.NDArray[np.uint8]:
        data = np.empty(size, np.uint8)
        if rank in self._here:
            done = 0
            while done < size and (
                count := os.preadv(self._here[rank], [data[done:].data], part_file.DATA + offset + done)
            ):
                done += count
            return data
        copy = self._copies[rank]
        if (connection := self._connections.pop(copy.node, None)) is not None:
            try:
                snapshot_transfer.get(connection, copy.name, part_file.DATA + offset, data.data)
            except (OSError, ReknitError):  # The agent closes idle connections.
                connection.close()
                connection = None
        if connection is None:
            connection = snapshot_transfer.connect(self._context, copy.node, copy.address)
            snapshot_transfer.get(connection, copy.name, part_file.DATA + offset, data.data)
        self._connections[copy.node] = connection
        return data

    def close(self) -> None:
        while self._connections:
            self._connections.popitem()[1].close()

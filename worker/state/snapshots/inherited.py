"""Finds the snapshots that the agents have kept from earlier attempts, for a rank or a saver."""

from __future__ import annotations

import collections
import functools
import os
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from reknit._utils.msgpack_codec import decode, deflate, encode, inflate
from reknit.config.child_process_env import RunContext
from reknit.config.hosts import LEVELS
from reknit.worker.process.agent_channel import (
    Attached,
    ReleaseFile,
    send,
)
from reknit.worker.state.group import Group, report

from . import protocol
from .journal import parse_journal
from .parts import Part, PartCopy, SnapshotId, StepDigests
from .protocol import DATA_OFFSET, read_header
from .sources import MemorySource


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
                    last_step, digests = parse_journal(os.pread(file, DATA_OFFSET, 0))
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

    def is_replicated(self, snapshot: SnapshotId) -> bool:
        """Return whether each part is on two nodes of this attempt, or on its only node."""
        nodes = {inventory.node for inventory in self.inventories}
        copies = [copy for copy in self.copies if copy.part.snapshot == snapshot]
        counts = collections.Counter(copy.part.rank for copy in copies if copy.node in nodes)
        return all(counts[copy.part.rank] >= min(2, len(nodes)) for copy in copies)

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
        return parse_journal(head)[1]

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

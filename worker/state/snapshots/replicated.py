"""Stores a rank's snapshots in shared memory, and sends their replicas to another node.

A *snapshot* is the training state after one step, of which each rank stores one *part* in a memory
file. The *agent*, which supervises the ranks of a node, keeps these files open. The next *attempt*
(the ranks after a restart) therefore inherits them. A *spare* is a node that runs no ranks in this
attempt, but may hold files from an earlier one.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Collection

from reknit._utils import memfd
from reknit.config.child_process_env import RunContext
from reknit.worker.process import agent_channel
from reknit.worker.state.group import Group

from . import header
from .contents import BufferContents, PartContents, WrittenPart
from .file import SnapshotFile
from .inherited import InheritedSnapshots
from .parts import SnapshotId, StepDigests
from .replica_planner import ReplicaPlanner
from .replicator import Replicator
from .store import FilePair


class ReplicatedSnapshots:
    """Writes one rank's state snapshots to shared memory, and replicates them to another node.

    The constructor and :meth:`prepare` are collective. Each rank alternates between two files. It
    overwrites snapshot ``n - 1`` only after every rank has written and replicated snapshot ``n``,
    so one complete snapshot survives the loss of any rank. It also survives the loss of one node,
    unless no other node can hold the replicas or their transfer has failed.

    Each new snapshot needs :meth:`prepare` and then :meth:`write`. The replica is sent in the
    background, and the next :meth:`prepare` waits for it. This class is not thread-safe.

    Args:
        group: All ranks of the job.
        agent: The connection to this node's agent, which the caller owns.
        attached: The agent's description of this attempt and of the inherited files.
        context: The job's settings and credentials.

    Attributes:
        inherited: The snapshots of earlier attempts, which the first two writes release.
        latest: The snapshot that was last written or passed to :meth:`mark_resumed`, if any.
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
        self._generation = attached.generation
        self._has_spares = bool(attached.snapshot_spares)

        self.inherited = InheritedSnapshots(group, agent, attached, context)
        self.latest: SnapshotId | None = None
        self._file_pair = FilePair()
        # What was last written to each file, by number, so that unchanged tensors are not copied.
        self._file_contents: dict[int, BufferContents] = {}
        # The file of `latest`. It is None until the first write, even if `latest` is inherited.
        self._latest_file: SnapshotFile | None = None
        self._planner = ReplicaPlanner(group, self.inherited, context)
        self._replicator = Replicator(group.rank, agent, context)
        self.allocation_seconds = 0.0

    @property
    def replication_seconds(self) -> float:
        """An estimate of the CPU time to send and receive the latest replica."""
        return self._replicator.seconds

    def reset_replication_seconds(self) -> None:
        """Stop counting the cost of the latest replica."""
        self._replicator.reset_seconds()

    def mark_resumed(self, snapshot: SnapshotId) -> None:
        """Keep the inherited snapshot that the ranks resume from until a new one is complete."""
        self.latest = snapshot

    @property
    def addresses(self) -> dict[str, str]:
        """Where the agent of each node serves its snapshot files, by node.

        Spares are included until this attempt has taken a snapshot. If the job stops before that,
        the agents save an inherited snapshot as a checkpoint, and may need the parts on the spares.
        """
        addresses = {}
        if self._latest_file is None:
            addresses = {copy.node: copy.address for copy in self.inherited.copies}
        return addresses | {
            inventory.node: inventory.address for inventory in self.inherited.inventories
        }

    def prepare(self, size: int, *, leaving: bool) -> bool:
        """Wait until all ranks may overwrite their older file, and return whether the parts fit.

        All ranks get the same result. If the parts exceed the memory budget of any node, this
        warns and releases all files but those of the latest snapshot. The caller must then skip
        :meth:`write`, and may try again for a later snapshot.

        Args:
            size: The size of this rank's next part, in bytes.
            leaving: Whether this node is leaving the job, so that it must not be given replicas.
        """
        self.wait_for_replication()
        # This collective is also the barrier after which no rank is still sending its replica.
        shortage = self._planner.plan(size, leaving=leaving)
        if shortage is not None:
            self._handle_shortage(shortage)
        return shortage is None

    def write(self, contents: PartContents, *, in_use: Collection[SnapshotId]) -> WrittenPart:
        """Write this rank's part of a snapshot after :meth:`prepare`, and start to replicate it.

        Args:
            contents: The part.
            in_use: The snapshots that must not be overwritten, because checkpoints are being
                written from them.

        Returns:
            A view of the part in its file. The second write after this one overwrites it, unless
            that call lists the snapshot in ``in_use``.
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

        if self._planner.holder is not None:
            data = file.metadata(), buffer.data
            self._replicator.start(self._planner.holder, self._file_name(number), data)
        return written

    def record(self, step: int, digests: StepDigests | None) -> None:
        """Record a completed step with the latest snapshot, if this attempt has written one.

        A resume that repeats the step compares its ``digests``. With None, only the progress is
        recorded. Replicas do not receive these records.
        """
        if self._latest_file is not None:
            self._latest_file.record(step, digests)

    def discard_digests(self) -> None:
        """Keep a resume from comparing the steps that followed the latest snapshot."""
        if self._latest_file is not None:
            self._latest_file.discard_digests()

    def wait_for_replication(self) -> None:
        """Wait until the latest replica has been sent. A failed transfer only causes a warning."""
        self._replicator.wait()

    def _handle_shortage(self, shortage: str) -> None:
        """Warn that a node lacks memory, and release all files but those of the latest snapshot."""
        self._group.report(
            f"warning: {shortage}, so a failure costs all steps since the latest checkpoint"
        )
        self.inherited.release(keep=self.latest)
        self._release_older_file()
        self._replicator.clear_error()

    def _prepare_next_file(self, in_use: Collection[SnapshotId]) -> int:
        """Return the number of the file for the next snapshot, and release obsolete files."""
        number = self._file_pair.next_number()
        older = self._file_pair.headers().get(number)
        if older is None:  # The pair is not full yet, as in the first two writes of an attempt.
            self._release_obsolete_inherited()
            self._create_file(number)
        elif older.snapshot in in_use:
            self._create_file(number)  # The checkpoint writer keeps the old pages alive.
        return number

    def _release_obsolete_inherited(self) -> None:
        """Release all inherited files but those of ``latest``, before a write replaces ``latest``.

        For example, after a resume from the snapshot of step 10::

            writing   latest   inherited files that remain   `addresses` includes the spares
            step 20   10       those of step 10              yes
            step 30   20       none                          no
        """
        self.inherited.release(keep=self.latest)
        if self._has_spares:
            agent_channel.send(self._agent, agent_channel.Peers(self._generation, self.addresses))

    def _create_file(self, number: int) -> None:
        """Create an empty file, which replaces any file of that number here and in the agent."""
        name = self._file_name(number)
        file = SnapshotFile(memfd.create(f"reknit-snapshot-{name}"))
        agent_channel.send(self._agent, agent_channel.HoldFile(name), [file.descriptor])
        self._file_pair.put(number, file)
        self._file_contents[number] = frozenset()

    def _file_name(self, number: int) -> str:
        return header.file_name(self._generation, self._group.rank, number)

    def _release_older_file(self) -> None:
        """Release the older of this rank's files.

        The latest snapshot remains useful until the next checkpoint.
        """
        number = self._file_pair.next_number()
        if self._file_pair.remove(number):
            agent_channel.send(self._agent, agent_channel.ReleaseFile(self._file_name(number)))

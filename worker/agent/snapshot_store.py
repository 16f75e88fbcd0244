"""Keeps the snapshot files open beyond the exit of the workers, and serves them to other nodes."""

from __future__ import annotations

import os
import resource
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any

from reknit._utils import memfd
from reknit.config.child_process_env import RunContext
from reknit.network.links.listener import Identity, Listener
from reknit.worker.process.agent_channel import Peers
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.parts import Part, SnapshotId

# After a restart, every rank of a DDP job reads from every node at the same time.
_MAX_CONNECTIONS = 16_384


class SnapshotStore:
    """Anonymous shared memory files, which the event loop and the server's threads both use.

    In restart mode, each rank creates its files and sends their descriptors to the agent. In ring
    mode, all workers of the node share the two files that the constructor creates.

    Attributes:
        peers: The nodes that may hold the other parts of this node's snapshots.
    """

    reply: Callable[[bytes], bytes]  # `GroupSaver` sets this, to handle the requests of its peers.

    def __init__(self, context: RunContext) -> None:
        self.peers = Peers(0, {})
        self._context = context
        self._files: dict[str, int] = {}
        self._lock = threading.Lock()
        self._listener: Listener | None = None
        self.mark_saved(None)
        if context.mode == "ring":
            with suppress(OSError):  # Without memfd support there are no in-memory snapshots.
                self._files = {
                    f"shared-{number}": memfd.create("reknit-snapshot")
                    for number in protocol.FILE_NUMBERS
                }

    def hold(self, name: str, descriptor: int | None) -> None:
        """Take ownership of a file, and free any earlier file of that name. None only frees it."""
        with self._lock:
            previous = self._files.pop(name, None)
            if descriptor is not None:
                os.set_inheritable(descriptor, False)
                self._files[name] = descriptor
        if previous is not None:
            # Freeing gigabytes takes long enough to delay the agent's heartbeats.
            threading.Thread(target=os.close, args=[previous], daemon=True).start()

    def paths(self) -> dict[str, str]:
        """Return the path at which a local process can open each file."""
        with self._lock:
            return {name: f"/proc/{os.getpid()}/fd/{fd}" for name, fd in self._files.items()}

    def parts(self) -> dict[str, Part]:
        """Return the header of each complete file."""
        with self._lock:
            files = self._files.items()
            return {name: part for name, fd in files if (part := protocol.read_header(fd))}

    def latest(self) -> Part | None:
        """Return a header of the latest snapshot of which this node holds a part."""
        return max(self.parts().values(), key=lambda part: part.snapshot, default=None)

    def mark_saved(self, snapshot: SnapshotId | None, after_failure: bool = False) -> None:
        """Record the latest snapshot that needs no further checkpoint, if there is one."""
        self._saved = snapshot
        self._saved_after_failure = after_failure

    def is_unsaved(self, after_failure: bool) -> bool:
        """Return whether this node holds a part of a snapshot that may need a checkpoint."""
        if not (latest := self.latest()):
            return False
        # After a rank has made the run fail, the checkpoint at the end of a loop does not suffice,
        # because the last step must be repeated.
        return latest.snapshot != self._saved or (after_failure and not self._saved_after_failure)

    def heartbeat_fields(self) -> dict[str, Any]:
        """Return the fields of `NodeHeartbeat` that describe the snapshots."""
        # In restart mode, the parts on one node do not show that a snapshot is complete, so the
        # ranks report its step.
        latest = self.latest() if self._context.mode == "ring" else None
        with self._lock:
            return {
                "copied": latest.step if latest else -1,
                "copied_bytes": protocol.allocated_bytes(self._files.values()),
                "snapshot_parts": tuple(set(map(protocol.owner_of, self._files)) - {None}),
                "snapshot_address": self._listener and self._listener.address,
            }

    def listen(self) -> str:
        """Serve the files, and return the address, which is empty if the job has only one node."""
        context = self._context
        if not self._listener and context.max_nodes > 1:
            _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
            self._listener = Listener(Identity.of(context, context.node))
            serve = partial(
                protocol.serve,
                hold=self.hold,
                borrow=self._borrow,
                reply=self.reply,
                parts=self.parts,
            )
            self._listener.serve(protocol.PURPOSE, serve, _MAX_CONNECTIONS)
        return self._listener.address if self._listener else ""

    def _borrow(self, name: str) -> int:
        with self._lock:
            return os.dup(self._files[name])

    def close(self) -> None:
        """Stop serving the files."""
        if self._listener:
            self._listener.close()

"""Keeps the snapshot files of ``reknit.State`` open, so that they persist after the ranks exit."""

from __future__ import annotations

import contextlib
import functools
import os
import resource
import threading
from collections.abc import Callable
from typing import TypedDict

from reknit._utils import memfd
from reknit.config.child_process_env import RunContext
from reknit.network.links.listener import Identity, Listener
from reknit.worker.process.agent_channel import Peers
from reknit.worker.state.snapshots import protocol
from reknit.worker.state.snapshots.parts import Part, SnapshotId

# After a restart, every rank of a DDP job reads from every node at the same time.
_MAX_CONNECTIONS = 16_384
# The value of `NodeHeartbeat.copied` without a complete snapshot.
_NO_SNAPSHOT = -1


class SnapshotMetrics(TypedDict):
    """The fields of a node heartbeat that describe its in-memory snapshots."""

    copied: int  # The step of the latest complete snapshot, or `_NO_SNAPSHOT`.
    copied_bytes: int
    snapshot_parts: tuple[tuple[int, int], ...]  # The generation and the rank of each held part.
    snapshot_address: str | None


class SnapshotStore:
    """Keeps snapshots of the training state in the agent, so that they outlive the workers.

    Each snapshot is an anonymous shared memory file. The kernel frees it when the agent and the
    workers have exited.

    In restart mode, each rank creates its files and sends their descriptors to the agent, which
    calls `hold`. After a restart, the new ranks open local files through `paths`, and fetch other
    nodes' files from the server that `listen` starts. In ring mode, all workers of the node share
    the two files that `ensure_shared_files` creates.

    The event loop and the threads that serve other nodes both use the files, so `_lock` guards
    `_files`.
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        # The file descriptors, by name.
        self._files: dict[str, int] = {}

        self._lock = threading.Lock()
        # The latest snapshot that needs no further checkpoint.
        self._saved: SnapshotId | None = None

        self._saved_after_failure = False
        # The nodes that may hold the other parts of this node's snapshots.
        self.peers = Peers(0, {})
        self._request_handler: Callable[[bytes], bytes] | None = None

        self._listener: Listener | None = None

    def set_peers(self, peers: Peers) -> None:
        """Record the snapshot addresses of the nodes, as a rank has reported them."""
        self.peers = peers

    def set_request_handler(self, handler: Callable[[bytes], bytes]) -> None:
        """Register the function that replies to other agents. It runs on the server's threads."""
        self._request_handler = handler

    def listen(self) -> str:
        """Start serving state snapshots to other nodes. Call `set_request_handler` first.

        This raises the agent's limit of open files, to allow for `_MAX_CONNECTIONS`.

        Returns ``host:port``, or "" if the job has only one node.
        """
        context = self._context
        if self._listener is None and context.max_nodes > 1:
            _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
            self._listener = Listener(Identity.of(context, context.node))
            serve = functools.partial(
                protocol.serve,
                hold=self.hold,
                borrow=self._borrow,
                reply=self._reply,
                parts=self.parts,
            )
            self._listener.serve(protocol.PURPOSE, serve, _MAX_CONNECTIONS)
        return self._listener.address if self._listener is not None else ""

    def paths(self) -> dict[str, str]:
        """Return the path at which a local rank can open each snapshot file, by file name."""
        with self._lock:
            return {name: _path(descriptor) for name, descriptor in self._files.items()}

    def latest(self) -> Part | None:
        """Return a header of the latest snapshot of which this node holds a part."""
        return max(self.parts().values(), key=lambda part: part.snapshot, default=None)

    def parts(self) -> dict[str, Part]:
        """Return the header of each complete snapshot file, by name."""
        with self._lock:
            headers = {
                name: protocol.read_header(descriptor) for name, descriptor in self._files.items()
            }
        return {name: part for name, part in headers.items() if part is not None}

    def mark_saved(self, snapshot: SnapshotId | None, *, after_failure: bool = False) -> None:
        """Record the latest snapshot that needs no further checkpoint, if there is one.

        ``after_failure`` is whether the snapshot was saved because a rank had made the run fail.
        """
        self._saved = snapshot
        self._saved_after_failure = after_failure

    def is_unsaved(self, *, after_failure: bool) -> bool:
        """Return whether this node holds a part of a snapshot that may need a checkpoint."""
        if (latest := self.latest()) is None:
            return False
        if latest.snapshot != self._saved:
            return True
        # After a failure, the checkpoint at the end of a loop does not suffice, because the last
        # step must be repeated.
        return after_failure and not self._saved_after_failure

    def ensure_shared_files(self) -> tuple[str, ...]:
        """Return the paths of the files that ring workers share. The first call creates them."""
        if self._context.mode != "ring":
            return ()
        with self._lock:
            if not self._files:
                # Without memfd support there are no in-memory snapshots.
                with contextlib.suppress(OSError):
                    self._files = {
                        f"shared-{number}": memfd.create("reknit-snapshot")
                        for number in protocol.FILE_NUMBERS
                    }
        return tuple(self.paths().values())

    def heartbeat_fields(self) -> SnapshotMetrics:
        """Return the latest snapshot's step, and the total size and the owners of the files."""
        # In restart mode, the parts on one node do not show that a snapshot is complete, so the
        # ranks report its step.
        latest = self.latest() if self._context.mode == "ring" else None
        step = _NO_SNAPSHOT if latest is None else latest.step
        address = None if self._listener is None else self._listener.address
        with self._lock:
            owners = {protocol.owner_of(name) for name in self._files}
            size = protocol.allocated_bytes(self._files.values())
        return SnapshotMetrics(
            snapshot_parts=tuple(owner for owner in owners if owner is not None),
            snapshot_address=address,
            copied=step,
            copied_bytes=size,
        )

    def hold(self, name: str, descriptor: int) -> None:
        """Take ownership of a snapshot file, which replaces any earlier file of that name."""
        os.set_inheritable(descriptor, False)
        self._replace(name, descriptor)

    def release(self, name: str) -> None:
        """Close the snapshot file with the given name, if it exists."""
        self._replace(name, None)

    def close(self) -> None:
        """Stop serving snapshots to other nodes."""
        if self._listener is not None:
            self._listener.close()

    def _replace(self, name: str, descriptor: int | None) -> None:
        with self._lock:
            previous = self._files.pop(name, None)
            if descriptor is not None:
                self._files[name] = descriptor
        if previous is not None:
            # Freeing gigabytes takes long enough to delay the agent's heartbeats.
            threading.Thread(target=os.close, args=(previous,), daemon=True).start()

    def _borrow(self, name: str) -> int:
        """Return a duplicate of a file's descriptor, which the caller must close."""
        with self._lock:
            return os.dup(self._files[name])

    def _reply(self, request: bytes) -> bytes:
        assert self._request_handler is not None
        return self._request_handler(request)


def _path(descriptor: int) -> str:
    return f"/proc/{os.getpid()}/fd/{descriptor}"

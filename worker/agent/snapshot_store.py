"""Keeps the snapshot files of ``reknit.State`` open, so that they persist after the ranks exit."""

from __future__ import annotations

import functools
import os
import threading
from typing import TYPE_CHECKING

from reknit.config.child_process_env import RunContext
from reknit.links.mutual_tls import MutualTls
from reknit.links.peer_connection import SideServer
from reknit.worker.state.snapshots import transfer

if TYPE_CHECKING:
    from reknit.links.listener import Listener


class SnapshotStore:
    """Keeps in-memory snapshots of the training state in the agent, so that they survive a restart of the ranks.

    Each snapshot is an anonymous shared memory file. The kernel frees it when the agent and the ranks have exited.
    """

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._files: dict[str, int] = {}
        self._lock = threading.Lock()
        serve = functools.partial(transfer.serve, hold=self.hold, borrow=self._borrow)
        self._server = SideServer(transfer.PURPOSE, serve)
        self._listener: Listener | None = None

    def listen(self) -> str:
        """Start serving state snapshots to other nodes. Returns ``host:port``, or "" if the job has only one node."""
        context = self._context
        if self._listener is None and context.max_nodes > 1:
            from reknit.links.listener import Listener  # noqa: PLC0415 - It imports NumPy.

            tls = MutualTls.of(context)
            self._listener = Listener(
                context.job, context.node, context.secret, context.host, self._accept, share_memory=False, tls=tls
            )
        return self._listener.address if self._listener is not None else ""

    def paths(self) -> dict[str, str]:
        """Return the path at which a rank on this node can open each snapshot file, by file name."""
        with self._lock:
            return {name: f"/proc/{os.getpid()}/fd/{descriptor}" for name, descriptor in self._files.items()}

    def hold(self, name: str, descriptor: int) -> None:
        """Take ownership of a snapshot's file descriptor, replacing any earlier snapshot file with the same name."""
        os.set_inheritable(descriptor, False)
        self._replace(name, descriptor)

    def release(self, name: str) -> None:
        """Close the snapshot file with the given name, if it exists."""
        self._replace(name, None)

    def close(self) -> None:
        """Stop serving snapshots to other nodes."""
        self._server.close()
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
        with self._lock:
            return os.dup(self._files[name])

    def _accept(self) -> None:
        if self._listener is not None:
            self._server.arrived(self._listener)

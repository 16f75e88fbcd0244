"""Sends a rank's snapshot files to another node in the background."""

from __future__ import annotations

import socket
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress

from reknit._utils.errors import ReknitError
from reknit.config.child_process_env import RunContext
from reknit.worker.process import agent_channel
from reknit.worker.state.group import report

from . import transfer
from .inherited import Inventory


class Replicator:
    """Sends one snapshot file at a time to another node, on a background thread.

    A failed transfer is not retried, because the next snapshot supersedes it. The first of
    consecutive failures causes a warning and a message to this node's agent (the process that
    supervises the ranks). The next success withdraws that message.

    There is no lock. The background thread owns the failure state from :meth:`start` until
    :meth:`wait` returns, so call :meth:`wait` before :meth:`clear_error` or the next :meth:`start`.

    Args:
        rank: This rank, for the warning.
        agent: The connection to this node's agent, which the caller owns.
        context: The credentials for the connections to other nodes.

    Attributes:
        seconds: An estimate of the CPU time to send and receive the latest replica. It may be read
            at any time, and changes when a transfer ends.
    """

    def __init__(self, rank: int, agent: socket.socket, context: RunContext) -> None:
        self._rank = rank
        self._agent = agent
        self._context = context
        self._executor = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self._is_failing = False
        self.seconds = 0.0

    def start(self, peer: Inventory, name: str, contents: tuple[bytes, memoryview]) -> None:
        """Start to send a file.

        Args:
            peer: Identifies the receiving node and its address.
            name: The name under which that node stores the file.
            contents: The file's metadata and data, which must not change until :meth:`wait`
                returns.
        """
        self._replication = self._executor.submit(self._replicate, peer, name, contents)

    def wait(self) -> None:
        """Wait until the latest file has been sent, or sending it has failed."""
        if self._replication is not None:
            self._replication.result()

    def clear_error(self) -> None:
        """Withdraw a reported failure, because no replicas are being sent."""
        self._report_replication(None)

    def reset_seconds(self) -> None:
        """Set :attr:`seconds` to zero. A running transfer still sets it when it ends."""
        self.seconds = 0.0

    def _report_replication(self, error: str | None) -> None:
        """Report that replication has started to fail, or has recovered if ``error`` is None."""
        is_failing = error is not None
        if is_failing == self._is_failing:
            return
        self._is_failing = is_failing
        if is_failing:
            report(f"warning: {error}")
        with suppress(OSError):  # An agent that has exited needs no status.
            agent_channel.send(self._agent, agent_channel.ReplicationChanged(error))

    def _replicate(self, peer: Inventory, name: str, contents: tuple[bytes, memoryview]) -> None:
        """Send a file to the peer on the background thread. A failure is reported, not raised."""
        start_time = time.thread_time()
        try:
            with transfer.connect(self._context, peer.node, peer.address) as connection:
                transfer.put(connection, name, contents)
        except (OSError, ReknitError) as error:
            self._report_replication(
                f"rank {self._rank} failed to copy its snapshot to node {peer.node}: {error}"
            )
        else:
            self._report_replication(None)
        # This node also receives a replica, which is assumed to cost as much as sending one.
        self.seconds = 2 * (time.thread_time() - start_time)

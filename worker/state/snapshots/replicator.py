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
    """Sends one file at a time on one thread. Call :meth:`wait` before any other method.

    Attributes:
        seconds: An estimate of the CPU time to send and receive the latest replica.
    """

    def __init__(self, rank: int, agent: socket.socket, context: RunContext) -> None:
        self._rank = rank
        self._agent = agent
        self._context = context
        self._executor = ThreadPoolExecutor(1, "reknit-replicate")
        self._replication: Future[None] | None = None
        self._error: str | None = None
        self.seconds = 0.0

    def start(self, peer: Inventory, name: str, contents: tuple[bytes, memoryview]) -> None:
        """Start to send a file's metadata and data, which must not change until it is sent."""
        self._replication = self._executor.submit(self._replicate, peer, name, contents)

    def wait(self) -> None:
        """Wait until the latest file has been sent, or sending it has failed."""
        if self._replication is not None:
            self._replication.result()

    def clear_error(self) -> None:
        """Withdraw a reported failure, because no replicas are being sent."""
        self._report_replication(None)

    def reset_seconds(self) -> None:
        """Stop counting the cost of the latest replica."""
        self.seconds = 0.0

    def _report_replication(self, error: str | None) -> None:
        """Notify the agent when replication starts or stops failing, and warn when it starts."""
        was_failing = self._error is not None
        is_failing = error is not None
        if is_failing == was_failing:
            return
        self._error = error
        if error is not None:
            report(f"warning: {error}")
        with suppress(OSError):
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

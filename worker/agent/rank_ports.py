"""Reserves the ports on which the TCPStore of an attempt may listen."""

from __future__ import annotations

import socket

from reknit.config.child_process_env import AgentContext

_LISTEN_BACKLOG = 4096


class RankPorts:
    """Creates listening sockets, and keeps that of ``--master-port`` bound between attempts."""

    def __init__(self, context: AgentContext) -> None:
        self._context = context
        self._options = context.ranks
        self._master_port: socket.socket | None = None

    def reserve(self, worker: str) -> socket.socket:
        """Return the listening socket that reserves a port for a new rank process.

        Raises:
            OSError: If the port cannot be bound.
        """
        if self._options.master_port and worker == f"{self._context.node}-0":
            if self._master_port is None:
                self._master_port = self.listen(self._options.master_port)
            return self._master_port.dup()
        return self.listen(0)

    def listen(self, port: int) -> socket.socket:
        """Return a listening socket for a TCPStore. Port 0 selects a free port."""
        host = self._context.host
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        return socket.create_server((host, port), family=family, backlog=_LISTEN_BACKLOG)

    def release_master_port(self) -> None:
        """Close the socket of ``--master-port``, so that rank 0 can bind that port itself."""
        if self._master_port is not None:
            self._master_port.close()
            self._master_port = None

"""Takes an agent's word that a member is dead while no new world comes (`core.run.ring_repair_without_broker`)."""

from __future__ import annotations

import socket

from reknit.core import msgpack_codec
from reknit.core.errors import WireError
from reknit.core.run.ring_repair_without_broker import PURPOSE, Death
from reknit.worker.joining import peer_connection
from reknit.worker.joining.peer_server import SideServer
from reknit.worker.links.open_and_close_links import Neighbours
from reknit.worker.thread_exchange.thread_exchange import Exchange

from .recovery_report import RecoveryReport

_MOST = 1 << 16  # bytes of a notice


def notice_server(shared: Exchange, neighbours: Neighbours, report: RecoveryReport) -> SideServer:
    """Return what serves the agents' connections."""

    def serve(sock: socket.socket) -> None:
        told = peer_connection.receive(sock, _MOST)["deaths"]
        try:
            deaths: tuple[Death, ...] = msgpack_codec.decode(told, tuple[Death, ...])
        except WireError:
            return
        with shared.cv:  # held while the links are aborted: those that follow have the same generation
            if shared.hear_deaths(deaths):
                report.stopped()
                neighbours.abort()
        peer_connection.send(sock, {"ok": True})

    return SideServer(PURPOSE, serve)

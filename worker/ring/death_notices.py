"""Takes an agent's word that a member is dead while no new world comes (`run.ring_repair_without_broker`)."""

from __future__ import annotations

import socket

from reknit.run.ring_repair_without_broker import PURPOSE, Death
from reknit.runtime import msgpack_codec
from reknit.runtime.errors import WireError
from reknit.worker.links import peer_connection
from reknit.worker.links.connect_neighbours import Neighbours
from reknit.worker.links.peer_connection import SideServer

from .recovery_report import RecoveryReport
from .thread_exchange import Exchange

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

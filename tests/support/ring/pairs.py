"""Helper that creates both ends of a loopback TCP connection."""

from __future__ import annotations

import socket


def pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as server:
        connected = socket.create_connection(server.getsockname())
        accepted, _ = server.accept()
    return connected, accepted

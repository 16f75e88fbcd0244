"""Valid and invalid credentials files for security tests."""

from __future__ import annotations

import contextlib
import shutil
import socket
import threading
from collections.abc import AsyncIterator
from pathlib import Path

from reknit.bus.connection import Connection
from reknit.config.child_process_env import Endpoint
from reknit.config.hosts import split
from reknit.security import authority
from reknit.security.key_file import key_path

JOB, OTHER = "Mine", "other"


class Keys:
    """The credentials files of a test cluster.

    `keys["node"]` returns the path of the file named "node".
    """

    def __init__(self, home: Path) -> None:
        self.directory = home / "secure"
        for directory in (self.directory, home / "elsewhere"):
            authority.create(directory)
        with authority.editing(self.directory) as keys:
            keys.add("lost")
        shutil.copy(self["lost"], self["revoked"])
        shutil.copy(key_path(home / "elsewhere"), self["foreign"])
        with authority.editing(self.directory) as keys:
            keys.rotate(["lost"])
            keys.finish()
            keys.add("any")
            keys.add("node", job=JOB)
            keys.add("neighbour", job=OTHER)
            keys.add("reader", role="reader", job=JOB)
            keys.add("expired", days=-1)

    def __getitem__(self, name: str) -> str:
        return str(key_path(self.directory, name))


@contextlib.asynccontextmanager
async def connected(endpoint: Endpoint) -> AsyncIterator[Connection]:
    connection = await Connection.open(endpoint, name="test", timeout=30)
    try:
        yield connection
    finally:
        await connection.close()


class Tap:
    """A TCP proxy for one connection that records the bytes sent by the client."""

    def __init__(self, target: str) -> None:
        self.sent = bytearray()
        self._socks = [socket.create_server(("127.0.0.1", 0))]
        self.address = f"127.0.0.1:{self._socks[0].getsockname()[1]}"
        threading.Thread(target=self._serve, args=(target,), daemon=True).start()

    def _serve(self, target: str) -> None:
        with contextlib.suppress(OSError):
            client, server = self._socks[0].accept()[0], socket.create_connection(split(target))
            self._socks += client, server
            threading.Thread(
                target=self._forward, args=(server, client, bytearray()), daemon=True
            ).start()
            self._forward(client, server, self.sent)

    def _forward(self, source: socket.socket, sink: socket.socket, recorded: bytearray) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 20):
                recorded += data
                sink.sendall(data)

    def close(self) -> None:
        for sock in self._socks:
            with sock, contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

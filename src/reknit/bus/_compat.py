"""Wrappers for the private APIs of nats-py that reknit uses.

pyproject.toml limits nats-py to the versions that this module was tested with. Before raising that
limit, run tests/integration/bus/test_compat.py and tests/integration/security/test_broker.py,
including its slow tests.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from typing import Any
from urllib.parse import urlparse

import nats.aio.client
from nats.aio.client import Client, Srv
from nats.aio.transport import TcpTransport

from reknit._utils.backoff import jitter

# nats-py shuffles a cluster's addresses with the global generator, which belongs to the script.
# Its option `dont_randomize` would send all clients to the same broker.
nats.aio.client.shuffle = jitter.shuffle  # type: ignore[attr-defined]


def server_info(client: Client) -> dict[str, Any]:
    """Return the server's INFO message, most of whose fields nats-py does not expose."""
    return client._server_info or {}  # noqa: SLF001


class MovingClient(Client):
    """A client that can be directed to another address between two connection attempts.

    `Client.set_server_pool` takes effect only after a further attempt at the previous address.
    """

    locate: Callable[[], str] | None = None  # Returns the URL for the next attempt.

    async def _connect_to_server(self, s: Srv) -> None:
        if self.locate:
            s.uri = urlparse(self.locate())
        await super()._connect_to_server(s)

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        # nats-py ignores an account's limit, which the broker announces only after the login.
        self._max_payload = info.get("max_payload", self._max_payload)
        await super()._process_info(info, initial_connection)


class TlsClient(MovingClient):
    """A client that always uses TLS, with a context for each attempt, and without a TLS shutdown.

    Args:
        make_context: Returns the TLS context. Calling it on each attempt picks up rotated
            credentials.
    """

    def __init__(self, make_context: Callable[[], ssl.SSLContext]) -> None:
        super().__init__()
        self._make_context = make_context

    @property
    def ssl_context(self) -> ssl.SSLContext:
        return self._make_context()

    async def _connect_to_server(self, s: Srv) -> None:
        # nats-py replaces a transport that is not connected yet with one of its own class.
        self._transport = TcpTransport()  # type: ignore[no-untyped-call]
        await super()._connect_to_server(s)
        assert isinstance(self._transport, TcpTransport)
        self._transport = _TlsTransport(self._transport)

    async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
        # nats-py sends the password in plaintext unless the unauthenticated INFO requires TLS.
        info["tls_required"] = True
        await super()._process_info(info, initial_connection)


class _TlsTransport(TcpTransport):
    """A TLS transport for nats-py that closes the TCP socket without a TLS shutdown.

    nats-py's transport waits 30 seconds for the TLS shutdown of an unresponsive broker, which
    delays reconnecting. It also logs a warning whenever a broker closes the connection.
    """

    def __init__(self, connected: TcpTransport) -> None:
        vars(self).update(vars(connected))
        assert self._io_writer is not None
        self._tcp = self._io_writer.transport

    async def connect_tls(
        self, uri: Any, ssl_context: ssl.SSLContext, _buffer: int, connect_timeout: int
    ) -> None:
        # The previous reader may hold plaintext that an attacker has appended to the INFO message.
        reader = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(reader)
        loop = asyncio.get_running_loop()
        transport = await loop.start_tls(
            self._tcp,
            protocol,
            ssl_context,
            server_hostname=uri,
            ssl_handshake_timeout=connect_timeout,
        )
        if transport is None:
            raise ConnectionResetError("the broker closed the connection after the TLS handshake")
        protocol.connection_made(transport)
        self._io_reader = reader
        self._io_writer = asyncio.StreamWriter(transport, protocol, reader, loop)

    def close(self) -> None:
        self._tcp.close()

    async def wait_closed(self) -> None:
        await asyncio.sleep(0)

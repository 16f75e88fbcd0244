"""The private parts of nats-py that reknit uses still exist.

The security tests use them over TLS.
"""

from __future__ import annotations

import inspect

import nats
from nats.aio.client import Client
from nats.aio.transport import TcpTransport

from reknit.bus._compat import TlsClient, _TlsTransport, server_info
from reknit.config.child_process_env import Endpoint


async def test_client_has_the_private_attributes(endpoint: Endpoint) -> None:
    client = await nats.connect(endpoint.url, user=endpoint.user, password=endpoint.password)
    try:
        assert server_info(client).keys() >= {"server_id", "version", "jetstream"}
        assert client._max_payload == client.max_payload
        assert isinstance(client._transport, TcpTransport)
        assert client._transport._io_writer is not None
    finally:
        await client.close()


def test_overridden_methods_match_those_of_nats_py() -> None:
    assert isinstance(Client.ssl_context, property)
    for ours, theirs in (
        (TlsClient._connect_to_server, Client._connect_to_server),
        (TlsClient._process_info, Client._process_info),
        (_TlsTransport.connect_tls, TcpTransport.connect_tls),
        (_TlsTransport.close, TcpTransport.close),
        (_TlsTransport.wait_closed, TcpTransport.wait_closed),
    ):
        assert len(inspect.signature(ours).parameters) == len(inspect.signature(theirs).parameters)
        assert inspect.iscoroutinefunction(ours) == inspect.iscoroutinefunction(theirs)

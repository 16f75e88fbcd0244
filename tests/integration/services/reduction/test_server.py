"""Tests a reduction server through its sockets, with clients that follow or violate the
protocol.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from harness.waiting import until
from reknit._utils import msgpack_codec
from reknit.config.hosts import split
from reknit.network.links.listener import Identity, connect
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import Broken, Refused
from reknit.network.reduction import protocol
from reknit.network.reduction.protocol import MAX_CHUNK, MAX_ROUND, PURPOSE, Header, Round
from reknit.services.reduction.server import ReductionServer
from support.keys import JOB, Keys

VALUES = [np.full(4, value, np.float32) for value in (1e8, -1e8, 1)]
"""Their sum is 1 in this order, and 0 in the reverse order."""


class Client:
    def __init__(
        self, server: ReductionServer, secret: str = "secret", tls: MutualTls | None = None
    ) -> None:
        self.sock = connect(Identity(JOB, "w", secret, tls=tls), "s", server.address, PURPOSE)
        self.sock.settimeout(60)
        self.id = protocol.receive_header(self.sock).number

    def start(self, described: Round) -> None:
        protocol.send(self.sock, protocol.ROUND, 0, msgpack_codec.encode(described))

    def upload(self, values: np.ndarray, number: int = 0) -> None:
        protocol.send(self.sock, protocol.TERM, number, values.tobytes())

    def download(self) -> list[float]:
        while (header := protocol.receive_header(self.sock)).kind == protocol.ALIVE:
            pass
        total = np.empty(header.length, np.uint8)
        protocol.receive_payload(self.sock, header, protocol.SUM, 0, total.data)
        return total.view(np.float32).tolist()

    def assert_closed(self) -> None:
        with pytest.raises((Broken, ConnectionError)):
            self.download()


@pytest.fixture
def server() -> Iterator[ReductionServer]:
    with contextlib.closing(ReductionServer(Identity(JOB, "s", "secret"))) as made:
        yield made


@contextlib.contextmanager
def connected(
    server: ReductionServer, tls: MutualTls | None = None
) -> Iterator[tuple[list[Client], Round]]:
    """Connect three clients, and yield them with a round in which each has one slot."""
    with contextlib.ExitStack() as stack:
        clients = [Client(server, tls=tls) for _ in VALUES]
        for client in clients:
            stack.enter_context(client.sock)
        terms = [(client.id, 1) for client in clients]
        yield clients, Round(1, 1, terms, tuple(client.id for client in clients), (("f4", 16),))


def assert_adds(server: ReductionServer, tls: MutualTls | None = None) -> None:
    with connected(server, tls) as (clients, described):
        for client, values in zip(clients[::-1], VALUES[::-1], strict=True):
            client.start(described)
            client.upload(values)
        assert [client.download() for client in clients] == [[1.0] * 4] * 3


def test_server_adds_in_slot_order_when_the_terms_arrive_in_reverse(
    server: ReductionServer,
) -> None:
    assert_adds(server)
    until(lambda: server.counters["rounds"], "the end of the round")
    assert (server.counters["chunks"], server.counters["received_bytes"]) == (1, 48)


def test_server_stops_reading_from_a_worker_that_is_ahead(server: ReductionServer) -> None:
    with connected(server) as (clients, described):
        for client in clients:
            client.start(replace(described, chunks=(("f4", MAX_CHUNK),) * 1024))
        clients[2].sock.settimeout(0.2)
        sent = 0
        with contextlib.suppress(TimeoutError):
            while sent < 1024 * MAX_CHUNK:
                sent += clients[2].sock.send(bytes(MAX_CHUNK))
        assert sent < 256 * MAX_CHUNK  # This is what the kernel's buffers can hold.
        assert server.counters["rejected"] == 0


def after_begin(then: Callable[[Client], object]) -> Callable[[Client, Round], object]:
    return lambda client, described: (client.start(described), then(client))


VIOLATIONS: dict[str, Callable[[Client, Round], object]] = {
    "garbage": lambda client, _: client.sock.sendall(os.urandom(40)),
    "oversized round": lambda client, _: client.sock.sendall(
        Header(protocol.ROUND, 0, MAX_ROUND + 1, 0).pack()
    ),
    "undecodable round": lambda client, _: protocol.send(client.sock, protocol.ROUND, 0, b"\xc1"),
    "stale connection": lambda client, r: client.start(replace(r, receivers=(*r.receivers, 7))),
    "different round": lambda client, r: client.start(replace(r, step=2)),
    "term without a round": lambda client, _: client.upload(VALUES[0]),
    "stale term": after_begin(lambda client: client.upload(VALUES[0], number=1)),
    "oversized term": after_begin(lambda client: client.upload(np.zeros(5, np.float32))),
    "corrupted term": after_begin(
        lambda c: c.sock.sendall(Header(protocol.TERM, 0, 16, 0).pack() + bytes(16))
    ),
}


@pytest.mark.parametrize("violation", VIOLATIONS)
def test_invalid_frame_is_logged_and_ends_only_its_round(
    server: ReductionServer, violation: str, capfd: pytest.CaptureFixture[str]
) -> None:
    with connected(server) as (clients, described):
        for client in clients[1:]:
            client.start(described)
        VIOLATIONS[violation](clients[0], described)
        for client in clients:
            client.assert_closed()
    until(lambda: not server.clients, "the end of the connections")
    assert server.counters["rejected"]
    assert "rejected a frame" in capfd.readouterr().err
    assert_adds(server)


INVALID_ROUNDS: dict[str, Callable[[Round], Round]] = {
    "oversized chunk": lambda r: replace(r, chunks=[("f4", MAX_CHUNK + 4)]),
    "partial element": lambda r: replace(r, chunks=[("f8", 12)]),
    "empty term": lambda r: replace(r, terms=[*r.terms, (r.receivers[0], 0)]),
    "wrong order": lambda r: replace(r, terms=[*r.terms, (r.receivers[0], 2)]),
    "negative block size": lambda r: replace(r, block_size=-1),
}


@pytest.mark.parametrize("flaw", INVALID_ROUNDS)
def test_invalid_round_is_rejected_although_all_workers_agree(
    server: ReductionServer, flaw: str
) -> None:
    with connected(server) as (clients, described):
        for client in clients:
            client.start(INVALID_ROUNDS[flaw](described))
        for client in clients:
            client.assert_closed()
    until(lambda: server.counters["rejected"], "the rejection")
    assert_adds(server)


def test_round_is_aborted_for_all_workers_when_one_disconnects(server: ReductionServer) -> None:
    with connected(server) as (clients, described):
        for client in clients[1:]:
            client.start(described)
        clients[0].sock.close()
        for client in clients[1:]:
            client.assert_closed()


def test_round_is_aborted_when_a_waiting_worker_disconnects(server: ReductionServer) -> None:
    with connected(server) as (clients, described):
        for client in clients[1:]:
            client.start(described)
        clients[1].sock.close()
        clients[2].assert_closed()
    assert_adds(server)


def test_unauthenticated_clients_are_logged_and_do_not_affect_workers(
    server: ReductionServer, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(Refused):
        Client(server, secret="wrong")
    with socket.create_connection(split(server.address)) as sock:
        sock.sendall(b"GET / HTTP/1.0\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            while sock.recv(1024):  # The server sends its reason, and closes the connection.
                pass
    assert "not a reknit handshake" in capfd.readouterr().err
    assert_adds(server)


def test_secured_server_requires_node_credentials(tmp_path: Path) -> None:
    tls = MutualTls(Keys(tmp_path)["node"], JOB)
    with contextlib.closing(ReductionServer(Identity(JOB, "s", "secret", tls=tls))) as server:
        with pytest.raises(Refused):
            Client(server)
        assert_adds(server, tls)


def test_server_does_not_import_torch() -> None:
    code = "import sys, reknit.services.reduction.app; sys.exit('torch' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], check=True)

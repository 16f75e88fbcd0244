"""Tests for TLS between workers: confidentiality, tampering and credential checks."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from reknit.config.hosts import split
from reknit.network.gossip.config import TRAIN
from reknit.network.gossip.packets import InvalidDatagramError, Packet
from reknit.network.links import listener, peer_connection
from reknit.network.links.mutual_tls import MAX_SEND, MutualTls
from reknit.network.links.ring_links import LinkBroken, RingLinks
from reknit.security import authority
from reknit.worker.agent.gossip_transport import GossipTransport
from support.keys import JOB, Keys, Tap
from support.ring.links import LocalRing

PLAINTEXT = b"the weights of the model "


@contextlib.contextmanager
def linked(
    a: MutualTls, b: MutualTls, *, idle_connections: int = 0
) -> Iterator[tuple[RingLinks, RingLinks, Tap]]:
    with LocalRing(2, tls=(a, b)) as ring:
        for _ in range(idle_connections):
            ring.closing(socket.create_connection(split(ring.addresses[1])))
        tap = ring.closing(Tap(ring.addresses[1]))
        ring.addresses[1] = tap.address
        yield *ring.connect(), tap


@pytest.mark.parametrize(("a", "b"), [(1, 1), (1, 0), (0, 1), (0, 0)])
def test_frames_are_encrypted_unless_both_sides_opt_out(keys: Keys, a, b) -> None:
    # Send all frames before reading any. This overflows the socket buffer and forces partial writes
    # of TLS records.
    sizes = (MAX_SEND - 40, MAX_SEND + 1, 40 * MAX_SEND, 1)
    payloads = [b"", PLAINTEXT, PLAINTEXT * 4000, *map(os.urandom, sizes)]
    ends = MutualTls(keys["node"], JOB, a), MutualTls(keys["any"], JOB, b)
    with ThreadPoolExecutor(1) as pool, linked(*ends) as (left, right, tap):
        for payload in payloads:
            left.send(payload)
        pool.submit(left.flush)
        assert all(right.receive() == payload for payload in payloads)
        assert (PLAINTEXT in tap.sent) == (not a and not b)


@contextlib.contextmanager
def tls_pair(keys: Keys) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield the client and the server of a TLS connection."""
    tls = MutualTls(keys["node"], JOB)
    near, far = socket.socketpair()
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(tls.accept, far)
        with tls.connect(near) as client, accepted.result() as server:
            yield client, server


def intercept(receiver: socket.socket) -> bytes:
    """Remove and return the ciphertext that is waiting for `receiver`."""
    return socket.socket.recv(receiver, 1 << 20)


def inject(sender: socket.socket, ciphertext: bytes) -> None:
    socket.socket.sendall(sender, ciphertext)


def record(sender: socket.socket, receiver: socket.socket, plaintext: bytes) -> bytes:
    sender.sendall(plaintext)
    return intercept(receiver)


# The header, the plaintext, the content type and the tag.
RECORD_BITS = 8 * (5 + len(b"two") + 1 + 16)


@pytest.mark.slow
def test_modified_replayed_dropped_or_reflected_record_is_rejected(keys: Keys) -> None:
    with tls_pair(keys) as other:
        foreign = [record(*other, text) for text in (b"one", b"two")][1]
    for attack in ("replayed", "dropped", "reflected", "foreign", *range(RECORD_BITS)):
        with tls_pair(keys) as (client, server):
            # The third message is long enough to complete a record whose length field was
            # increased.
            first, second, third = (
                record(client, server, text) for text in (b"one", b"two", bytes(20_000))
            )
            assert 8 * len(second) == RECORD_BITS
            reflected = [record(server, client, text) for text in (b"one", b"two")][1]
            if isinstance(attack, int):
                bad = (int.from_bytes(second) ^ 1 << attack).to_bytes(len(second))
            else:
                bad = {
                    "replayed": first,
                    "dropped": b"",
                    "reflected": reflected,
                    "foreign": foreign,
                }[attack]
            inject(client, first + bad + third)
            assert server.recv(9) == b"one"
            for _ in range(2):
                with pytest.raises(OSError, match="TLS record") as rejected:
                    server.recv(9)
                assert rejected.value.errno == errno.EBADMSG, attack


def test_file_is_encrypted_and_may_arrive_byte_by_byte(keys: Keys, tmp_path) -> None:
    (tmp_path / "file").write_bytes(PLAINTEXT)
    with tls_pair(keys) as (client, server), (tmp_path / "file").open("rb") as file:
        client.sendfile(file)
        sent = intercept(server)
        assert PLAINTEXT not in sent
        for byte in sent:
            with pytest.raises(BlockingIOError):
                server.recv(1, socket.MSG_DONTWAIT)
            inject(client, bytes([byte]))
        assert server.recv(3) + server.recv(99) == PLAINTEXT


def test_link_receives_messages_that_tls_has_buffered(keys: Keys) -> None:
    with linked(MutualTls(keys["node"], JOB), MutualTls(keys["node"], JOB)) as (left, right, _):
        for _ in range(20):
            left.send(PLAINTEXT * 100)
        left.flush()
        assert [right.receive() for _ in range(20)] == [PLAINTEXT * 100] * 20


def test_both_ends_can_send_and_receive_concurrently(keys: Keys) -> None:
    sent = [os.urandom(8 * MAX_SEND) for _ in range(2)]
    received = [bytearray(len(data)) for data in sent]
    with ThreadPoolExecutor(4) as pool, tls_pair(keys) as ends:
        calls = [pool.submit(end.sendall, data) for end, data in zip(ends, sent, strict=True)]
        for end, buffer in zip(reversed(ends), received, strict=True):
            calls.append(pool.submit(peer_connection.receive_into, end, memoryview(buffer)))
        for call in calls:
            call.result()
    assert received == sent


def test_shutdown_interrupts_a_blocked_send_and_a_blocked_receive(keys: Keys) -> None:
    with ThreadPoolExecutor(2) as pool, tls_pair(keys) as (client, server):
        receiving, sending = (
            pool.submit(client.recv, 1),
            pool.submit(client.sendall, bytes(40 * MAX_SEND)),
        )
        server.recv(1)  # The send has started, and cannot finish because the server reads no more.
        peer_connection.shutdown(client)
        assert receiving.result() == b""
        assert isinstance(sending.exception(), BrokenPipeError)


def test_forked_child_cannot_send_and_its_close_does_not_affect_the_parent(keys: Keys) -> None:
    with tls_pair(keys) as (client, server):
        child = os.fork()
        if not child:
            status = 0
            try:
                with client, server:
                    client.sendall(b"child")
            except OSError as error:
                status = error.errno
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == errno.EBADF
        with pytest.raises(BlockingIOError):
            server.recv(1, socket.MSG_DONTWAIT)
        client.sendall(PLAINTEXT)
        assert server.recv(99) == PLAINTEXT


@pytest.mark.parametrize("key", ["expired", "neighbour", "reader", "foreign", "revoked"])
def test_nothing_is_sent_to_a_listener_with_a_bad_key(keys: Keys, key: str) -> None:
    with (
        pytest.raises(LinkBroken, match="the credentials"),
        linked(MutualTls(keys["node"], JOB), MutualTls(keys[key], JOB)),
    ):
        pass


def test_idle_connections_do_not_block_peers(keys: Keys, monkeypatch) -> None:
    monkeypatch.setattr(listener, "IDLE_TIMEOUT", 1000)
    with linked(MutualTls(keys["node"], JOB), MutualTls(keys["node"], JOB), idle_connections=100):
        pass


def test_nodes_interoperate_only_within_one_rotation_phase(keys: Keys, tmp_path) -> None:
    files = [str(shutil.copy(keys["node"], tmp_path / "0"))]
    for phase in (authority.Authority.rotate, authority.Authority.finish):
        with authority.editing(keys.directory) as changed:
            phase(changed)
        files.append(str(shutil.copy(keys["any"], tmp_path / str(len(files)))))
    packet = Packet(sender="a", epoch=1, to="b")
    for i, a in enumerate(files):
        for j, b in enumerate(files):
            expected = pytest.raises if abs(i - j) == 2 else contextlib.nullcontext
            with expected(LinkBroken), linked(MutualTls(a, JOB), MutualTls(b, JOB)):
                pass
            one, other = (GossipTransport("n", TRAIN, secret="s", changed=print) for _ in "ab")
            one.use_key(a, JOB)
            other.use_key(b, JOB)
            with expected(InvalidDatagramError):
                other._codec.decode(one._codec.encode(packet))

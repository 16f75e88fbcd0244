"""Tests for peer authentication, listeners, links and frames over real sockets."""

from __future__ import annotations

import errno
import os
import resource
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from reknit.network.links.connect_neighbors import MembershipChangedError, connect_next
from reknit.network.links.frames import Kind
from reknit.network.links.link import Link, LinkBroken
from reknit.network.links.peer_authentication import Hello, Refused

from reknit._utils import msgpack_codec
from reknit.network.links import frames, peer_authentication
from reknit.network.links.listener import Listener
from support.ring.links import linked
from support.ring.rings import wait_until


@pytest.fixture
def listener():
    made = Listener("job", "b", "secret", "127.0.0.1", lambda: None)
    yield made
    made.close()


def hello(**other) -> Hello:
    values = {
        "job": "job",
        "purpose": "ring",
        "generation": 3,
        "worker": "a",
        "incarnation": 1,
        "to": "b",
    } | other
    return Hello(**values)


def connect(listener: Listener) -> socket.socket:
    host, _, port = listener.address.rpartition(":")
    return socket.create_connection((host, int(port)), timeout=5)


@pytest.mark.parametrize(
    ("claim", "secret", "oldest", "why"),
    [
        (hello(), "wrong", 0, "secret"),
        (hello(job="other"), "secret", 0, "belongs to job"),
        (hello(to="c"), "secret", 0, "but reached 'b'"),
        (hello(generation=2), "secret", 3, "generation 2 is stale"),
    ],
)
def test_invalid_hello_is_rejected_with_reason(listener, claim, secret, oldest, why):
    listener.forget_before(oldest)
    with connect(listener) as sock, pytest.raises((Refused, OSError), match=why):
        peer_authentication.initiate(sock, claim, secret)
    assert listener.take(claim.generation, "a") is None


def test_listener_accepts_again_after_an_error(monkeypatch):
    errors = [OSError(errno.EMFILE, "Too many open files")]
    real_accept = socket.socket.accept

    def accept(sock):
        if errors:
            raise errors.pop()
        return real_accept(sock)

    monkeypatch.setattr(socket.socket, "accept", accept)
    arrived = threading.Event()
    listener = Listener("job", "b", "secret", "127.0.0.1", arrived.set)
    with closing(listener), connect(listener) as sock:
        peer_authentication.initiate(sock, hello(), "secret")
        wait_until(arrived.is_set)
    assert not errors


def fail_to_start(_thread):
    raise RuntimeError("can't start new thread")


def test_listener_accepts_again_after_reaching_the_thread_limit(listener, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        with connect(listener) as sock:
            assert sock.recv(1) == b""
    with connect(listener) as sock:
        peer_authentication.initiate(sock, hello(), "secret")


def test_link_closes_when_its_sender_thread_failed_to_start(monkeypatch):
    left, right = linked(share_memory=False)
    with closing(left), closing(right), monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        with pytest.raises(RuntimeError, match="new thread"):
            left.send(Kind.BYE, 0, 0, 0, bytes(32 << 20))  # This exceeds the socket buffers.
    assert left.closed


def test_handshake_cannot_be_replayed(listener):
    """A recorded handshake is rejected, because the listener uses a new nonce for each
    connection.
    """
    sent = []

    class Recording:
        def __init__(self, sock):
            self.sock = sock

        def sendall(self, data):
            sent.append(bytes(data))
            self.sock.sendall(data)

        def recv(self, count):
            return self.sock.recv(count)

    with connect(listener) as sock:
        peer_authentication.initiate(Recording(sock), hello(), "secret")
    wait_until(lambda: listener.take(3, "a") is not None)
    with connect(listener) as sock:
        sock.sendall(b"".join(sent))
        wait_until(lambda: bool(listener.refusals))
    assert "secret" in listener.refusals[-1]
    assert listener.take(3, "a") is None


@pytest.mark.parametrize(
    "garbage",
    [
        b"",
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff" * 64,
        b"\x04\x00\x00\x00\xc1\xc1\xc1\xc1",
        b"\x05\x00\x00\x00" + msgpack_codec.pack({"h": 1}),
    ],
)
def test_garbage_does_not_block_other_connections(listener, garbage):
    with connect(listener) as noise:
        noise.sendall(garbage)
        with connect(listener) as sock:
            peer_authentication.initiate(sock, hello(), "secret")
        wait_until(lambda: listener.take(3, "a") is not None)


def test_idle_connections_do_not_exhaust_listener(listener):
    noise = [connect(listener) for _ in range(100)]
    for sock in noise:
        sock.close()

    def arrived() -> bool:
        with connect(listener) as sock:
            try:
                peer_authentication.initiate(sock, hello(), "secret")
            except (OSError, Refused):
                return False
        return True

    wait_until(arrived)


def test_listener_keeps_newer_generation_and_closes_older(listener):
    for generation in (3, 4):
        with connect(listener) as sock:
            peer_authentication.initiate(sock, hello(generation=generation), "secret")
    wait_until(lambda: len(listener._ring_links) == 2)
    listener.forget_before(4)
    assert listener.take(3, "a") is None
    assert listener.take(4, "a") is not None


@pytest.fixture(params=[False, True], ids=["socket", "shared-memory"])
def pair(request) -> Callable[[], tuple[Link, Link]]:
    return lambda: linked(share_memory=request.param)


def test_frames_arrive_in_order_despite_partial_writes(pair):
    left, right = pair()
    payloads = [bytes([i % 256]) * (i * 40_000) for i in range(60)]
    received = []

    def read():
        for _ in payloads:
            header = right.receive_header()
            received.append((header.piece, right.receive_payload(header)))

    # The receiver is not reading yet, so the sender thread must take over.
    for i, p in enumerate(payloads[:30]):
        left.send(Kind.REDUCE, 9, i, 1, p)
    thread = threading.Thread(target=read)
    thread.start()
    for i, p in enumerate(payloads[30:], 30):
        left.send(Kind.REDUCE, 9, i, 1, p)
    thread.join(30)
    assert [r[0] for r in received] == list(range(60))
    assert [r[1] for r in received] == payloads
    assert left.drain(5)
    assert left.done == left.issued == 60
    left.close()
    right.close()


@pytest.mark.parametrize("end", ["abort", "close-peer", "interrupt"])
def test_blocked_receive_is_interrupted(end, pair):
    left, right = pair()
    broken = []

    def read():
        try:
            right.receive_header()
        except LinkBroken as error:
            broken.append(error)

    thread = threading.Thread(target=read)
    thread.start()
    time.sleep(0.02)
    {"abort": right.abort, "close-peer": left.close, "interrupt": right.interrupt}[end]()
    thread.join(10)
    assert not thread.is_alive()
    assert len(broken) == 1
    left.close()
    right.close()


def test_close_stops_blocked_sender_thread(pair):
    left, right = pair()
    before = set(threading.enumerate())  # Threads of earlier tests can end at any time.
    for i in range(64):
        left.send(Kind.REDUCE, 1, i, 1, bytes(frames.PIECE))
    (sender,) = set(threading.enumerate()) - before
    left.close()
    assert not sender.is_alive()
    right.close()


def test_bye_is_graceful_and_wrong_generation_is_an_error(pair):
    left, right = pair()
    left.bye(7)
    with pytest.raises(LinkBroken) as broken:
        right.receive_header()
    assert broken.value.orderly
    assert not broken.value.unmade
    left.close()
    right.close()
    left, right = pair()
    left.generation = 4
    left.send(Kind.TOKEN, 0, 1, 0, b"x")
    with pytest.raises(LinkBroken, match="generation 4 in generation 5"):
        right.receive_header()
    left.close()
    right.close()


def test_connect_fails_on_closed_port_and_waits_on_unresponsive_port():
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    with pytest.raises(LinkBroken, match="REFUSED") as refused:
        connect_next(f"127.0.0.1:{port}", hello(), "secret", lambda: None, lambda: False)
    assert refused.value.unmade
    # The kernel accepts the connection, but nothing replies.
    with socket.create_server(("127.0.0.1", 0)) as server:
        looks = iter(range(3))
        with pytest.raises(MembershipChangedError):
            connect_next(
                f"127.0.0.1:{server.getsockname()[1]}", hello(), "secret", lambda: None,
                lambda: next(looks, None) is None,
            )  # fmt: skip


def test_invalid_header_error_names_the_field():
    good = frames.Header(Kind.FINAL, 3, 2, 8, 10, 7).pack()
    assert frames.unpack(good) == frames.Header(Kind.FINAL, 3, 2, 8, 10, 7)
    for at, value, why in ((0, 0x58, "magic"), (4, 99, "kind"), (23, 0xFF, "bytes")):
        bad = bytearray(good)
        bad[at] = value
        with pytest.raises(frames.WireError, match=why):
            frames.unpack(frames.seal(bytes(bad)))


@pytest.mark.parametrize("bit", range(8 * frames.HEADER.size))
def test_header_with_flipped_bit_is_rejected(bit):
    bad = bytearray(frames.Header(Kind.FINAL, 3, 2, 8, 10, 7, check=5).pack())
    bad[bit // 8] ^= 1 << bit % 8
    with pytest.raises(frames.WireError, match=r"corrupted|magic"):
        frames.unpack(bad)


@pytest.mark.parametrize("size", [1, 100, frames.CHECKSUM_LIMIT - 1])
def test_short_payload_with_flipped_bit_is_rejected(pair, size):
    left, right = pair()
    payload = bytearray(range(256)) * 64
    payload = payload[:size]
    header = frames.Header(
        Kind.TOKEN, 5, 0, 1, 0, size, check=frames.payload_checksum(memoryview(payload))
    ).pack()
    payload[size // 2] ^= 4
    left._sock.sendall(header + payload)
    with pytest.raises(LinkBroken, match="corrupted"):
        right.receive_payload(right.receive_header())
    left.close()
    right.close()


def test_link_works_with_descriptors_above_1024(listener):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4096), hard))
    with ExitStack() as files:
        files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        while files.enter_context(Path(os.devnull).open()).fileno() < 1100:
            pass
        link = connect_next(listener.address, hello(), "secret", lambda: None, lambda: False)
        assert link._sock.fileno() > 1024
        link.close()


def test_concurrent_close_closes_descriptors_once(pair, monkeypatch):
    closed: list[int] = []
    real_close = os.close
    monkeypatch.setattr(
        os, "close", lambda fd: (closed.append(fd), time.sleep(0.01), real_close(fd))
    )
    for link in pair():
        threads = [threading.Thread(target=link.close) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    assert len(closed) == len(set(closed))

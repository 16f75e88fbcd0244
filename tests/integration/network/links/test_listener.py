"""Tests for authentication, and for clients that send garbage, stale handshakes or nothing."""

from __future__ import annotations

import errno
import random
import socket
import threading
from contextlib import closing, suppress

import pytest

from harness.waiting import TIMEOUT
from reknit._utils import msgpack_codec
from reknit.config.hosts import split
from reknit.network.links.listener import RING, Identity, Listener, authenticate, connect
from reknit.network.links.peer_connection import Broken, Hello, Refused, receive, send
from support.keys import Tap
from support.ring.links import LocalRing

CLIENT, SERVER = Identity("job", "a", "secret"), Identity("job", "b", "secret")
HELLO = Hello("job", RING, 3, "a", 1, "b")
GARBAGE = [
    b"",
    b"GET / HTTP/1.1\r\n\r\n",
    b"\xff" * 64,
    b"\x04\x00\x00\x00\xc1\xc1\xc1\xc1",
    b"\x04\x00\x00\x00" + msgpack_codec.pack({"h": 1}),
    b"\x05\x00\x00\x00" + msgpack_codec.pack({"h": 1}),
]


@pytest.fixture
def listener():
    with closing(Listener(SERVER)) as made:
        yield made


def dial(server) -> socket.socket:
    return socket.create_connection(split(server.address), TIMEOUT)


def link(server, hello: Hello = HELLO, secret: str = "secret") -> socket.socket:
    return authenticate(dial(server), CLIENT._replace(secret=secret), hello, TIMEOUT)


def assert_accepts(listener: Listener) -> None:
    with link(listener) as client, listener.take_link(HELLO, TIMEOUT) as server:
        client.sendall(b"x")
        assert server.recv(1) == b"x"


@pytest.mark.parametrize(
    ("claim", "secret", "why"),
    [
        (HELLO, "wrong", "secret"),
        (HELLO._replace(job="other"), "secret", "belongs to job"),
        (HELLO._replace(to="c"), "secret", "but reached 'b'"),
        (HELLO._replace(generation=2), "secret", "generation 2 is stale"),
    ],
)
def test_invalid_hello_is_rejected_with_reason(listener, claim, secret, why):
    listener.take_link(HELLO, 0)
    with pytest.raises(Refused, match=why):
        link(listener, claim, secret)
    assert listener.take_link(claim, 0) is None


def test_listener_accepts_again_after_an_error(monkeypatch):
    errors = [OSError(errno.EMFILE, "Too many open files")]
    real_accept = socket.socket.accept

    def accept(sock):
        if errors:
            raise errors.pop()
        return real_accept(sock)

    monkeypatch.setattr(socket.socket, "accept", accept)
    with closing(Listener(SERVER)) as listener:
        assert_accepts(listener)
    assert not errors


def test_listener_accepts_again_after_reaching_the_thread_limit(listener, monkeypatch):
    def fail_to_start(_thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", fail_to_start)
        with dial(listener) as sock:
            assert sock.recv(1) == b""
    assert_accepts(listener)


def test_handshake_cannot_be_replayed(listener):
    with closing(Tap(listener.address)) as tap, link(tap):
        listener.take_link(HELLO, TIMEOUT).close()
    with dial(listener) as sock:
        sock.sendall(tap.sent)
        receive(sock)
        assert "secret" in receive(sock)["refused"]
    assert listener.take_link(HELLO, 0) is None


@pytest.mark.parametrize("garbage", GARBAGE)
def test_garbage_does_not_block_other_connections(listener, garbage):
    with dial(listener) as noise:
        noise.sendall(garbage)
        assert_accepts(listener)


def test_idle_connections_are_dropped_in_favor_of_new_ones(listener, monkeypatch):
    monkeypatch.setattr("reknit.network.links.listener.IDLE_TIMEOUT", 1000)
    noise = [dial(listener) for _ in range(100)]
    assert_accepts(listener)
    assert noise[0].recv(1) == b""
    for sock in noise:
        sock.close()


def test_listener_keeps_newer_generation_and_closes_older(listener):
    newer = HELLO._replace(generation=4)
    with link(listener) as old, link(listener, newer), listener.take_link(newer, TIMEOUT):
        assert old.recv(1) == b""


def test_handlers_are_limited_independent_of_the_generation_and_ended_by_close(listener):
    ended = []

    def echo(sock):
        sock.settimeout(None)
        try:
            while True:
                send(sock, receive(sock))
        finally:
            ended.append(True)

    listener.serve("echo", echo, limit=1)
    listener.take_link(HELLO, 0)
    with connect(CLIENT, "b", listener.address, "echo") as sock:
        send(sock, {"x": 1})
        assert receive(sock) == {"x": 1}
        for purpose in ("echo", "unknown"):
            with connect(CLIENT, "b", listener.address, purpose) as other:
                assert other.recv(1) == b""
        listener.close()
        assert ended == [True]


def test_rings_form_despite_garbage_and_stale_handshakes():
    def intrude(seed: int) -> None:
        draw = random.Random(seed)
        for number, listener in enumerate(ring.listeners):
            ring.closing(dial(listener)).sendall(draw.choice([*GARBAGE, draw.randbytes(99)]))
            # Earlier members and an earlier process of the predecessor know the secret.
            for generation, incarnation in ((0, 1), (seed + 1, 0)):
                hello = Hello(
                    "job", RING, generation, f"w{(number - 1) % 4}", incarnation, f"w{number}"
                )
                with suppress(Broken):
                    link(listener, hello).close()

    with LocalRing(4) as ring:
        for seed in range(10):
            intruder = ring.threads.submit(intrude, seed)
            ring.connect()
            assert ring.run(lambda links: links.all_gather(int, links.rank)) == [[0, 1, 2, 3]] * 4
            intruder.result()

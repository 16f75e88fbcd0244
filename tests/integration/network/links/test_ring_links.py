"""Tests for the messages, collectives and failures of ring links, over real sockets."""

from __future__ import annotations

import contextlib
import ctypes
import os
import resource
import socket
import struct
import zlib
from concurrent.futures import wait
from pathlib import Path

import psutil
import pytest
import xxhash

from harness.waiting import TIMEOUT
from reknit.config.hosts import join
from reknit.network.links import ring_links
from reknit.network.links.peer_connection import shutdown
from reknit.network.links.ring_links import HEADER, MAGIC, LinkBroken
from support.ring.links import LocalRing

LARGE = 48 << 20  # This exceeds the socket buffers.
SO_ATTACH_FILTER, SO_BUF_LOCK = 26, 72


@pytest.fixture
def ring():
    with LocalRing(2) as made:
        yield made


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_collectives_follow_the_ring_order(size):
    names = [f"\udcff{rank}" for rank in range(size)]  # File names need not be valid UTF-8.
    with LocalRing(size) as ring:
        ring.connect()
        folded = ring.run(
            lambda links: links.fold(str, lambda text: (text or "") + names[links.rank])
        )
        assert folded == ["".join(names)] * size
        assert ring.run(lambda links: links.all_gather(str, names[links.rank])) == [names] * size


def test_all_members_can_send_more_than_the_sockets_hold_before_receiving(ring):
    payloads = [bytes([n]) * (n * 30_001) for n in range(60)]

    def member(links):
        for payload in payloads:
            links.send(payload)
        are_equal = [links.receive() == payload for payload in payloads]
        links.flush()
        links.close()
        return all(are_equal)

    ring.connect()
    assert ring.run(member) == [True, True]


@pytest.mark.parametrize("call", ["receive", "flush"])
@pytest.mark.parametrize("is_aborted", [True, False])
def test_wait_ends_on_abort_or_when_the_peer_closes(ring, call, is_aborted):
    a, b = ring.connect()
    for sock in (b._previous, b._next):
        ring.closing(sock.dup())  # A forked data loader has such copies.
    if call == "flush":
        a.send(bytes(LARGE))
    waiting = ring.threads.submit(getattr(a, call))
    assert not wait([waiting], 0.05).done
    (a.abort if is_aborted else b.close)()
    error = waiting.exception(TIMEOUT)
    assert (error.reason == "aborted", error.unmade) == (is_aborted, False)


def test_closed_links_raise_although_input_has_arrived(ring):
    a, b = ring.connect()
    a.send(b"one")
    a.send(b"two")
    b.receive()
    b.close()
    b.abort()
    for call in (b.receive, b.check, b.connect, lambda: b.send(b"")):
        with pytest.raises(LinkBroken, match="aborted"):
            call()


@pytest.mark.parametrize("has_read", [True, False])
def test_closed_successor_fails_a_receiver_only_if_it_has_missed_data(has_read):
    with LocalRing(3) as ring:
        a, b, c = ring.connect()
        b.send(b"last")
        if has_read:
            c.receive()
        c.close()
        waiting = ring.threads.submit(b.receive)
        if has_read:
            assert not wait([waiting], 0.1).done
            a.send(b"late")
            assert waiting.result(TIMEOUT) == b"late"
        else:
            assert waiting.exception(TIMEOUT).side == "next"


def drop_packets(sock: socket.socket) -> None:
    program = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))  # BPF for "return 0".
    sock.setsockopt(
        socket.SOL_SOCKET, SO_ATTACH_FILTER, struct.pack("HP", 1, ctypes.addressof(program))
    )


@pytest.mark.slow
def test_both_ends_detect_lost_packets_but_wait_for_a_peer_that_does_not_read(ring):
    patient, busy = ring.connect()
    patient.send(bytes(LARGE))
    waiting = ring.threads.submit(patient.receive)
    with LocalRing(2) as lossy:
        for _ in range(2):  # The pauses between window probes exceed all limits in this time.
            a, b = lossy.connect()
            drop_packets(a._next)
            drop_packets(b._previous)
            a.send(b"lost")
            calls = [lossy.threads.submit(links.receive) for links in (a, b)]
            assert [call.exception(TIMEOUT).side for call in calls] == ["next", "previous"]
            assert calls[0].exception().unmade
    assert not waiting.done()
    assert len(busy.receive()) == LARGE
    busy.send(b"done")
    assert waiting.result(TIMEOUT) == b"done"


def test_kernel_tunes_the_socket_buffers(ring):
    """A fixed size would be limited to net.core.rmem_max, which is often 208 KiB."""
    a, _ = ring.connect()
    try:
        locks = [sock.getsockopt(socket.SOL_SOCKET, SO_BUF_LOCK) for sock in (a._previous, a._next)]
    except OSError:
        pytest.skip("requires Linux 5.15")
    assert locks == [0, 0]


def test_message_with_any_flipped_bit_is_rejected(ring):
    for bit in range(8 * (HEADER.size + 2)):
        proxy = ring.connect_through_proxy(1)
        proxy.flip_at, proxy.mask = bit // 8, 1 << bit % 8
        ring.links[0].send(b"ab")
        with pytest.raises(LinkBroken, match="corrupted in transit"):
            ring.links[1].receive()


def frame(length: int, payload: bytes, number: int) -> bytes:
    checksum = xxhash.xxh3_64_intdigest(payload, number)
    return HEADER.pack(length, zlib.crc32(MAGIC, length), checksum) + payload


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (bytes(HEADER.size), "header"),
        (b"\xff" * 7, "header"),
        (frame(0xFFFFFFFF, b"", 0), "header"),
        (frame(1, b"\x01", 1), "payload"),
        (frame(1, b"\x90", 0), "protocol error"),
    ],
    ids=["zeros", "a few bytes", "huge", "out of order", "wrong type"],
)
def test_inserted_data_breaks_the_link(ring, data, reason):
    a, _ = ring.connect()
    a.write(memoryview(data))
    _, error = ring.run(lambda links: links.all_gather(int, 1))
    assert reason in error.reason


def test_closed_port_is_reported(ring):
    ring.listeners[1].close()
    with pytest.raises(LinkBroken, match="REFUSED") as broken:
        ring.announce()[0].connect()
    assert (broken.value.side, broken.value.unmade) == ("next", True)


@pytest.mark.parametrize("hangs_up", [False, True])
def test_unresponsive_peer_is_reported(ring, hangs_up, monkeypatch):
    def hang_up():
        while hangs_up:
            server.accept()[0].close()

    monkeypatch.setattr(ring_links, "HELLO_TIMEOUT", 0.2)
    server = ring.closing(socket.create_server(("127.0.0.1", 0)))
    ring.callback(shutdown, server)
    ring.threads.submit(hang_up)
    ring.addresses[1] = join(*server.getsockname())
    with pytest.raises(LinkBroken, match="handshake timed out") as broken:
        ring.announce()[0].connect()
    assert (broken.value.side, broken.value.unmade) == ("next", True)


@pytest.mark.parametrize("awaited", ["connection", "authentication", "predecessor"])
def test_abort_interrupts_connecting(ring, awaited, monkeypatch):
    monkeypatch.setattr(ring_links, "HELLO_TIMEOUT", 1000)
    monkeypatch.setattr(ring_links, "CONNECT_TIMEOUT", 1000)
    server = ring.closing(socket.create_server(("127.0.0.1", 0), backlog=0))
    if awaited != "predecessor":
        ring.addresses[1] = join(*server.getsockname())
    if awaited == "connection":
        ring.closing(socket.create_connection(server.getsockname()))  # This fills the backlog.
    links, _ = ring.announce()
    connecting = ring.threads.submit(links.connect)
    assert not wait([connecting], 0.1).done
    links.abort()
    error = connecting.exception(TIMEOUT)
    assert (error.reason, error.unmade) == ("aborted", False)


def test_generations_use_descriptors_above_1024_and_leak_none(ring):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(hard, 4096), hard))
    with contextlib.ExitStack() as files:
        files.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        while files.enter_context(Path(os.devnull).open()).fileno() < 1100:
            pass
        kept = [ring.connect()]  # The garbage collector would hide a leak.
        before = psutil.Process().num_fds()
        for _ in range(5):
            kept.append(ring.connect())
            assert ring.run(lambda links: links.all_gather(int, links.rank)) == [[0, 1]] * 2
        assert psutil.Process().num_fds() <= before

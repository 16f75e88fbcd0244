"""Tests for the shared-memory transport between two workers on one host."""

from __future__ import annotations

import mmap
import os
import secrets
import shutil
import socket
import subprocess
import sys
import threading
from pathlib import Path

import numpy as np
import pytest
from reknit.network.links.frames import Header, Kind
from reknit.network.links.link import LinkBroken
from reknit.network.links.peer_authentication import Hello
from reknit.network.links.shared_memory import (
    CHUNK,
    CHUNKS,
    MIN_PAYLOAD,
    HandoffSocket,
    Incoming,
    Offer,
    Outgoing,
)

from reknit._utils import memfd
from reknit.network.links import peer_authentication, shared_memory
from reknit.network.links.listener import Listener
from support.ring.links import GENERATION, linked
from support.ring.rings import wait_until


@pytest.fixture
def ends():
    left, right = linked(share_memory=True)
    yield left, right
    left.close()
    right.close()


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


def pattern(number: int, size: int) -> bytes:
    return np.random.default_rng(number).bytes(size)


def test_chunk_is_not_overwritten_before_release(ends):
    left, right = ends
    sent = [pattern(n, CHUNK) for n in range(3 * CHUNKS)]
    for number, payload in enumerate(sent):
        left.send(Kind.REDUCE, 1, number, 1, payload)
    held = []
    for number in range(CHUNKS):  # Receive every chunk without releasing any.
        assert right.receive_header().piece == number
        held.append(right.borrow_payload(np.empty(CHUNK, np.uint8)))
        # Advance without releasing the chunk.
        right._incoming._next_chunk = (right._incoming._next_chunk + 1) % CHUNKS
    assert left.done == CHUNKS
    assert [bytes(view) for view in held] == sent[:CHUNKS]
    for _ in range(CHUNKS):
        right._payload_is_shared = True
        right.release()
    right._incoming._next_chunk = 0
    for number in range(CHUNKS, len(sent)):
        header = right.receive_header()
        assert (header.piece, header.shared) == (number, True)
        assert right.receive_payload(header) == sent[number]
    assert left.drain(10)
    assert left.done == left.issued


def test_reserved_payload_is_read_in_place(ends):
    left, right = ends
    for number in range(2 * CHUNKS):
        place = left.reserve(CHUNK)
        assert place is not None
        place[:] = number
        left.send_reserved(Kind.REDUCE, 1, number, 1, CHUNK)
        header = right.receive_header()
        elsewhere = np.full(CHUNK, 255, np.uint8)
        found = right.borrow_payload(elsewhere)
        assert header.shared
        assert (found == number).all()
        assert (elsewhere == 255).all()
        assert not found.flags.writeable
        right.release()


def test_reserve_fails_while_frames_are_queued(ends):
    left, right = ends
    for number in range(CHUNKS + 1):
        left.send(Kind.REDUCE, 1, number, 1, bytes(CHUNK))
    assert left.reserve(CHUNK) is None
    for number in range(CHUNKS + 1):
        header = right.receive_header()
        assert header.piece == number
        right.receive_payload(header)
    assert left.drain(10)
    assert left.reserve(CHUNK) is not None


@pytest.mark.parametrize("size", [1, MIN_PAYLOAD - 1, CHUNK + 1, 5 * CHUNK])
def test_small_and_huge_payloads_go_through_the_socket(ends, size):
    left, right = ends
    payload = pattern(size, size)
    left.send(Kind.TOKEN, 1, 0, 0, payload)
    header = right.receive_header()
    assert not header.shared
    assert right.receive_payload(header) == payload
    assert left.reserve(size) is None


@pytest.mark.parametrize("end", ["abort", "close-peer", "kill-peer"])
def test_sender_waiting_for_chunks_detects_closed_peer(end):
    left, right = linked(share_memory=True)
    failed = threading.Event()
    left._on_error = failed.set
    for number in range(2 * CHUNKS):
        left.send(Kind.REDUCE, 1, number, 1, bytes(CHUNK))
    assert left.done == CHUNKS
    if end == "abort":
        left.abort()
        left._sender.join(10)
        assert not left._sender.is_alive()
    else:
        # Simulate a killed process, whose unread data causes a connection reset.
        if end == "kill-peer":
            right._sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            right._sock.close()
        right.close()
        assert failed.wait(10)
        assert left.failure
    with pytest.raises(LinkBroken):
        left.send(Kind.REDUCE, 1, 0, 1, bytes(CHUNK))
    left.close()
    right.close()


def test_sent_payloads_remain_readable_after_sender_closes():
    left, right = linked(share_memory=True)
    sent = [pattern(n, CHUNK) for n in range(CHUNKS)]
    for number, payload in enumerate(sent):
        left.send(Kind.FINAL, 1, number, 1, payload)
    left.bye(2)
    left.close()
    for payload in sent:
        assert right.receive_payload(right.receive_header()) == payload
    with pytest.raises(LinkBroken) as broken:
        right.receive_header()
    assert broken.value.orderly
    right.close()


def test_header_with_invalid_shared_payload_is_rejected(ends):
    left, right = ends
    left._sock.sendall(Header(Kind.REDUCE, GENERATION, 1, 0, 1, CHUNK + 1, shared=True).pack())
    with pytest.raises(LinkBroken, match="shared memory"):
        right.receive_header()
    left, right = linked(share_memory=False)
    left._sock.sendall(Header(Kind.REDUCE, GENERATION, 1, 0, 1, CHUNK, shared=True).pack())
    with pytest.raises(LinkBroken, match="shared memory"):
        right.receive_header()
    left.close()
    right.close()


def test_closed_links_leak_no_descriptors_or_mappings():
    linked(share_memory=True)[0].close()
    before, mapped = descriptors(), Path("/proc/self/maps").read_text().count("reknit-link")
    for _ in range(20):
        left, right = linked(share_memory=True)
        left.send(Kind.REDUCE, 1, 0, 1, bytes(CHUNK))
        assert right.receive_payload(right.receive_header()) == bytes(CHUNK)
        left.close()
        right.close()
    del left, right
    assert descriptors() <= before
    assert Path("/proc/self/maps").read_text().count("reknit-link") <= mapped


def test_receiver_cannot_write_or_shrink_segment():
    outgoing = Outgoing()
    memory, back = outgoing.descriptors
    with pytest.raises(PermissionError):
        mmap.mmap(memory, shared_memory.CHUNK)
    with pytest.raises(PermissionError):
        os.ftruncate(memory, 0)
    incoming = Incoming(os.dup(memory), os.dup(back))
    incoming.close()
    outgoing.close()


def test_invalid_segment_is_rejected():
    unsealed = memfd.create("x", sealable=True)
    os.ftruncate(unsealed, shared_memory._SIZE)
    with pytest.raises(OSError, match="not a sealed segment"):
        Incoming(unsealed, os.eventfd(0))
    small = memfd.create("x", sealable=True)
    memfd.add_seals(small, shared_memory._SEALS)
    with pytest.raises(OSError, match="not a sealed segment"):
        Incoming(small, os.eventfd(0))
    with pytest.raises(OSError, match="failed to map"):
        Incoming(os.open(os.devnull, os.O_RDWR), os.eventfd(0))


def test_handoff_socket_discards_garbage_without_blocking_or_leaking():
    handoff = HandoffSocket()
    before = descriptors()
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as noise:
        noise.connect(f"\0{handoff.name}")
        for payload, fds in (
            (b"", []),
            (b"x" * 99, []),
            (secrets.token_bytes(16), [0, 1, 2, 0, 1]),
        ):
            socket.send_fds(noise, [payload], fds)
        offer = Offer()
        token = offer(handoff.name)
        assert handoff.take(secrets.token_bytes(16)) is None
        taken = handoff.take(token)
        assert taken is not None
        assert handoff.take(token) is None, "a segment can be claimed only once"
        kept = offer.settle(taken=True)
        for number in range(200):  # Fill the queue without reading from it.
            try:
                socket.send_fds(noise, [secrets.token_bytes(16)], [0, 1])
            except BlockingIOError:
                assert number, "the queue was empty"
                break
        assert Offer()(handoff.name) == b"", "an offer fails when the queue is full"
    taken.close()
    kept.close()
    handoff.close()
    assert descriptors() < before


def test_rejected_client_leaks_no_segment():
    listener = Listener("job", "b", "secret", "127.0.0.1", lambda: None)
    host, _, port = listener.address.rpartition(":")
    before = descriptors()
    with socket.create_connection((host, int(port)), timeout=5) as sock:
        offer = Offer()
        with pytest.raises((peer_authentication.Refused, OSError)):
            peer_authentication.initiate(sock, Hello("job", "ring", 3, "a", 1, "b"), "wrong", offer)
        assert offer.settle(taken=False) is None
    wait_until(lambda: bool(listener.refusals))
    wait_until(lambda: descriptors() <= before)
    listener.close()


_OFFER = """
import socket, sys
from reknit.network.links.shared_memory import Offer
from reknit.network.links import peer_authentication
print(Offer()(sys.argv[1]).hex() or "unreachable")
"""


@pytest.mark.skipif(shutil.which("unshare") is None, reason="no unshare")
@pytest.mark.parametrize("apart", [False, True])
def test_handoff_socket_is_reachable_only_within_its_network_namespace(apart):
    """Two namespaces count as two hosts, so shared memory must not bypass the network between
    them.
    """
    namespace = ["unshare", "--user", "--map-root-user", "--net"] if apart else []
    if apart and subprocess.run([*namespace, "true"], capture_output=True, check=False).returncode:
        pytest.skip("no network namespaces here")
    handoff = HandoffSocket()
    output = subprocess.run(
        [*namespace, sys.executable, "-c", _OFFER, handoff.name],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    ).stdout.strip()
    assert (output == "unreachable") == apart
    if not apart:
        taken = handoff.take(bytes.fromhex(output))
        assert taken is not None, "the segment outlives the client's process"
        taken.close()
    handoff.close()

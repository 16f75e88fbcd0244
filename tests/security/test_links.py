"""What is on the wire between two workers, and what becomes of it when somebody in between has a hand in it."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import threading
from collections.abc import Iterator

import pytest

from reknit.config.discovery.address import split
from reknit.gossip.packets.codec import Rejected
from reknit.gossip.packets.message import Packet
from reknit.runtime import msgpack_codec
from reknit.security import authority
from reknit.worker.agent.cluster.gossiping import Gossiping
from reknit.worker.links import listener
from reknit.worker.links.connect_neighbours import link_next, take_previous
from reknit.worker.links.encrypted_socket import RECORD, EncryptedSocket
from reknit.worker.links.frames import Kind
from reknit.worker.links.link import Link, LinkBroken
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.links.peer_authentication import Hello
from support.keys import JOB, Keys, Tap
from support.parsers import SEEDS

ONE, TWO = b"1" * 16, b"2" * 16
WORDS = b"the weights of the model "


@contextlib.contextmanager
def linked(a: MutualTls, b: MutualTls, *, lanes: bool = False, held: int = 0) -> Iterator[tuple[Link, Link, Tap]]:
    with contextlib.ExitStack() as stack:

        def closed(thing):
            return stack.enter_context(contextlib.closing(thing))

        arrived = threading.Event()
        door = closed(listener.Listener(JOB, "b", "s", "127.0.0.1", arrived.set, tls=b))
        for _ in range(held):
            closed(socket.create_connection(split(door.address)))
        tap, hello = closed(Tap(door.address)), Hello(JOB, "ring", 1, "a", 1, "b")
        left = closed(link_next(tap.address, hello, "s", lambda: None, lambda: False, lanes=lanes, tls=a))
        yield (
            left,
            closed(take_previous(door, 1, "a", on_error=lambda: None, wait=arrived.wait, moved=lambda: False)),
            tap,
        )


@pytest.mark.parametrize(("a", "b", "lanes"), [(1, 1, 0), (1, 1, 1), (1, 0, 0), (0, 1, 0), (0, 0, 0)])
def test_frames_arrive_and_can_be_read_on_the_wire_only_if_both_want_that(keys: Keys, a, b, lanes) -> None:
    # all are sent before one is read: more than the kernel takes, so sends stop in the middle of records
    payloads = [b"", WORDS, WORDS * 4000, *(os.urandom(size) for size in (RECORD - 40, RECORD + 1, 40 * RECORD, 1))]
    with linked(MutualTls(keys["node"], JOB, a), MutualTls(keys["any"], JOB, b), lanes=lanes) as (left, right, tap):
        for payload in payloads:
            left.send(Kind.TOKEN, 0, 0, 0, payload)
        assert all(right.receive_payload(right.receive_header()) == payload for payload in payloads)
        assert (WORDS in tap.sent) == (not a and not b)
        assert (right._incoming is not None) == lanes


def wire(*texts: bytes, key: bytes = ONE) -> list[bytes]:
    ours, theirs = socket.socketpair()
    with EncryptedSocket(ours, key, TWO) as sock, theirs:
        return [sock.sendall(text) or theirs.recv(999) for text in texts]


def test_a_record_that_is_changed_repeated_left_out_or_sent_back_does_not_open() -> None:
    first, second, third = wire(b"one", b"two", b"three")
    flipped = [(int.from_bytes(second) ^ 1 << bit).to_bytes(len(second)) for bit in range(8 * len(second))]
    for bad in (first, third, wire(b"one", b"two", key=TWO)[1], *flipped):
        ours, theirs = socket.socketpair()
        with EncryptedSocket(ours, TWO, ONE) as sock, theirs:
            theirs.sendall(first + bad + third)
            assert sock.recv(9) == b"one"
            for _ in range(2):
                with pytest.raises(OSError, match="forged"):
                    sock.recv(9)


def test_a_file_is_encrypted_too_and_may_come_byte_by_byte(tmp_path) -> None:
    (tmp_path / "file").write_bytes(WORDS)
    ours, theirs = socket.socketpair()
    with EncryptedSocket(ours, ONE, ONE) as sock, theirs, (tmp_path / "file").open("rb") as file:
        sock.sendfile(file)
        sent = theirs.recv(999)
        assert WORDS not in sent
        for byte in sent:
            with pytest.raises(BlockingIOError):
                sock.recv(1, socket.MSG_DONTWAIT)
            theirs.send(bytes([byte]))
        assert sock.recv(3) + sock.recv(99) == WORDS


@pytest.mark.parametrize("key", ["expired", "neighbour", "reader", "foreign", "revoked"])
def test_nothing_is_sent_to_a_listener_with_a_bad_key(keys: Keys, key: str) -> None:
    with pytest.raises(LinkBroken, match="the key"), linked(MutualTls(keys["node"], JOB), MutualTls(keys[key], JOB)):
        pass


def test_who_holds_connections_open_keeps_no_peer_out(keys: Keys, monkeypatch) -> None:
    monkeypatch.setattr(listener, "HELLO_SECONDS", 1000)
    with linked(MutualTls(keys["node"], JOB), MutualTls(keys["node"], JOB), held=100):
        pass


def test_nodes_half_a_rotation_apart_link_and_gossip_and_those_a_whole_one_apart_do_not(keys: Keys, tmp_path) -> None:
    files = [str(shutil.copy(keys["node"], tmp_path / "0"))]
    for half in (authority.Authority.rotate, authority.Authority.finish):
        with authority.editing(keys.folder) as changed:
            half(changed)
        files.append(str(shutil.copy(keys["any"], tmp_path / str(len(files)))))
    packet = msgpack_codec.decode(SEEDS["gossip"][0], Packet)
    for i, a in enumerate(files):
        for j, b in enumerate(files):
            expected = pytest.raises if abs(i - j) == 2 else contextlib.nullcontext
            with expected(LinkBroken), linked(MutualTls(a, JOB), MutualTls(b, JOB)):
                pass
            one, other = (Gossiping("n", None, secret="s", changed=print) for _ in "ab")
            one.use_key(a, JOB)
            other.use_key(b, JOB)
            with expected(Rejected):
                other._seal.open(one._seal.close(packet))

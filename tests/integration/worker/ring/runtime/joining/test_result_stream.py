"""Tests that catch-up streams deliver every result intact, and that slow or faulty clients never
delay training.
"""

from __future__ import annotations

import contextlib
import gc
import socket
import threading
import weakref

import pytest
from reknit.network.links.peer_authentication import Hello
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.joining.catch_up_server import BacklogLimit

from reknit._utils import msgpack_codec
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.runtime.joining import catch_up_server as feed_module
from support.ring.feeds import SECRET, FakeRun, ReferenceRun
from support.ring.rings import wait_until

BIG = 500_000
"""Number of floats in a result (2 MB) large enough that a few of them overflow the socket
buffers.
"""


@pytest.fixture
def fake_run():
    made = FakeRun(["m0", "m1", "m2"])
    yield made
    made.close()


@pytest.fixture
def big():
    made = FakeRun(["m0"], ReferenceRun(BIG), limit=BacklogLimit(8 << 20))
    yield made
    made.close()


def call(
    member: Member, worker: str = "c", purpose: str = "feed", generation: int = 1
) -> socket.socket:
    hello = Hello("job", purpose, generation, worker, 1, member.worker)
    return peer_connection.connect(member, hello, SECRET, cancelled=lambda: False)


def open_stream(member: Member, after: int | None = None) -> tuple[socket.socket, dict]:
    sock = call(member)
    peer_connection.send(sock, {"after": after})
    return sock, peer_connection.receive(sock)


def next_message(sock: socket.socket) -> dict:
    while "alive" in (message := peer_connection.receive(sock)):
        pass
    return message


def next_result(sock: socket.socket) -> tuple[Committed, bytearray]:
    message = next_message(sock)
    data = bytearray(message["bytes"])
    peer_connection.receive_into(sock, memoryview(data))
    return msgpack_codec.decode(message["result"], Committed), data


class BufferTracker:
    """Tracks which result buffers are still alive.

    Each leaked buffer is as large as the gradients.
    """

    def __init__(self, member) -> None:
        self._all: list[weakref.ref] = []
        self._results: list[Result] = []
        original = member.catch_up_server.stream_result

        def committed(result: Result) -> None:
            if not any(ref() is result.buffer for ref in self._all):
                self._all.append(weakref.ref(result.buffer))
            self._results.append(result)
            original(result)

        member.catch_up_server.stream_result = committed

    @property
    def held(self) -> int:
        return sum(result.holds for result in self._results)

    @property
    def buffers(self) -> int:
        """The number of buffers that stay alive after this tracker drops its references."""
        self._results.clear()
        gc.collect()
        return sum(ref() is not None for ref in self._all)


def test_stream_delivers_every_result_from_next_step(fake_run):
    fake_run.advance(2)
    sock, answer = open_stream(fake_run.members["m0"].member)
    with sock:
        assert answer == {"from": 2, "chain": fake_run.reference.chains[2]}
        fake_run.advance(3)
        for step in (2, 3, 4):
            committed, data = next_result(sock)
            assert committed == fake_run.reference.committed(step)
            assert bytes(data) == fake_run.reference.result(step).tobytes()
        assert peer_connection.receive(sock) == {"alive": 4}


@pytest.mark.parametrize(
    ("after", "first"), [(9, 10), (8, 9), (7, 10), (-1, 10), (12, 10), (-(10**15), 10)]
)
def test_stream_resumes_after_given_step_when_results_are_retained(fake_run, after, first):
    fake_run.advance(10)
    sock, answer = open_stream(fake_run.members["m0"].member, after)
    with sock:
        assert answer == {"from": first, "chain": fake_run.reference.chains[first]}
        fake_run.advance(1)
        assert [next_result(sock)[0].step for _ in range(first, 11)] == list(range(first, 11))


def test_stream_ends_at_last_result_before_client_is_admitted(fake_run):
    fake_run.advance(3)
    member = fake_run.members["m0"]
    sock, _ = open_stream(member.member)
    fake_run.advance(2)
    fake_run.generation = 7
    me = Member(worker="c", incarnation=1, node="c", pid=0, address="127.0.0.1:1")
    older = Member(worker="c", incarnation=0, node="c", pid=0, address="127.0.0.1:1")
    member.catch_up_server.set_world(
        fake_run.world(older)
    )  # An earlier incarnation of the client does not end the stream.
    member.catch_up_server.set_world(fake_run.world(me))
    fake_run.advance(1)
    with sock:
        assert [next_result(sock)[0].step for _ in range(2)] == [3, 4]
        assert next_message(sock) == {"end": 4, "generation": 7}
    wait_until(lambda: not member.catch_up_server.clients)
    # An admitted worker that lost its source before the end reconnects.
    sock, answer = open_stream(member.member, 4)
    with sock:
        assert answer["from"] == 5
        assert next_result(sock)[0].step == 5
        assert next_message(sock) == {"end": 5, "generation": 7}


def test_disconnect_without_bye_counts_as_interrupted(fake_run):
    """The client may reconnect soon, so the last worker that has the state must not leave yet."""
    fake_run.advance(3)
    member = fake_run.members["m0"]
    for number, goodbye in enumerate([True, False, True]):
        sock, _ = open_stream(member.member)
        before = member.catch_up_server.interrupted_streams
        with sock:
            if goodbye:
                peer_connection.send(sock, {"bye": True})
        wait_until(lambda: not member.catch_up_server.clients)
        assert member.catch_up_server.interrupted_streams == before + (not goodbye), number


def test_member_without_state_rejects_clients(fake_run):
    fake_run.members["m0"].driver.handle_event(ev.CatchUpRestarted(0, 0))
    with call(fake_run.members["m0"].member) as sock:
        peer_connection.send(sock, {"after": None})
        with pytest.raises(peer_connection.Broken):
            peer_connection.receive(sock)


def test_resyncing_member_disconnects_its_clients(fake_run):
    fake_run.advance(3)
    member = fake_run.members["m0"]
    sock, _ = open_stream(member.member)
    with sock:
        fake_run.reference.until(5)
        member.driver.handle_event(ev.CatchUpRestarted(5, fake_run.reference.chains[5]))
        result = Result(
            member.driver.pool.take(), fake_run.reference.committed(5), fake_run.reference.shape
        )
        member.driver.handle_event(ev.CatchUpResultReceived(result))
        member.catch_up_server.stream_result(result)
        assert next_message(sock) == {
            "cut": "the results are not consecutive: step 5 follows step 2"
        }


# Slow and faulty clients


def test_client_that_never_reads_is_disconnected_and_its_buffers_released(big, monkeypatch):
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 0.5)
    member = big.members["m0"]
    tracker = BufferTracker(member)
    sock, _ = open_stream(member.member)
    with sock:
        big.advance(30)  # This call would hang if commits waited for the client.
        assert member.driver.state.step == 30
        assert tracker.held <= 1  # Only the result being sent is still held.
        wait_until(lambda: not member.catch_up_server.clients, 60)
    assert tracker.held == 0
    big.advance(3)
    assert tracker.buffers <= 6


def test_client_that_reads_one_byte_at_a_time_is_disconnected(big, monkeypatch):
    monkeypatch.setattr(feed_module, "_CLOSE_TIMEOUT", 0.3)
    monkeypatch.setattr(peer_connection, "IDLE_TIMEOUT", 0.5)
    member = big.members["m0"]
    tracker = BufferTracker(member)
    sock, _ = open_stream(member.member)
    gone = threading.Event()

    def trickle() -> None:
        with contextlib.suppress(OSError):
            while not gone.wait(0.002) and sock.recv(1):
                pass

    reader = threading.Thread(target=trickle, daemon=True)
    reader.start()
    with sock:
        big.advance(30)
        wait_until(lambda: not member.catch_up_server.clients, 60)
        gone.set()
        reader.join(10)
    assert tracker.held == 0


def test_lagging_client_receives_disconnect_reason(big):
    member = big.members["m0"]
    sock, _ = open_stream(member.member)
    with sock:
        big.advance(30)
        read = []
        while "result" in (message := next_message(sock)):
            read.append(step := msgpack_codec.decode(message["result"], Committed).step)
            peer_connection.receive_into(sock, memoryview(data := bytearray(message["bytes"])))
            # The buffer was not reused before it was sent, although the ring had released the
            # result.
            assert data == big.reference.result(step).tobytes()
    # The results in flight arrive complete and in order, followed by the reason.
    assert read == list(range(len(read)))
    assert len(read) < 30
    assert "too far behind" in message["cut"]


def test_backlog_limit_always_allows_two_results():
    assert not BacklogLimit(10).exceeded(2, 1 << 40)
    assert BacklogLimit(10).exceeded(3, 4)
    assert not BacklogLimit(12).exceeded(3, 4)
    assert BacklogLimit(1 << 40, max_results=5).exceeded(6, 1)


def test_backlog_limit_grows_with_free_memory(monkeypatch):
    """A model with a billion parameters has results of 4 GiB, so a fixed size would allow only two
    of them.
    """
    monkeypatch.setattr(feed_module, "free_memory", lambda: 256 << 30)
    assert not feed_module.default_backlog_limit().exceeded(16, 4 << 30)
    assert feed_module.default_backlog_limit().exceeded(17, 4 << 30)


@pytest.mark.parametrize(
    "noise",
    [
        b"",
        b"\x00",
        b"GET / HTTP/1.1\r\n\r\n",
        b"\xff" * 64,
        b"\x01\x00\x00\x00\xc0",
        b"\x03\x00\x00\x00\x93\x01\x02",
        b"\x08\x00\x00\x00\x81\xa5after\xa1",
    ],
)
@pytest.mark.parametrize("purpose", ["feed", "state"])
def test_garbage_on_side_connection_is_harmless(fake_run, noise, purpose):
    member = fake_run.members["m0"]
    fake_run.advance(1)
    # The member may have closed the connection already.
    with call(member.member, purpose=purpose) as sock, contextlib.suppress(OSError):
        sock.sendall(noise)
        sock.shutdown(socket.SHUT_WR)
        while sock.recv(1 << 16):
            pass
    fake_run.advance(3)
    wait_until(lambda: not member.catch_up_server.clients and not member.state_server._served)
    sock, answer = open_stream(member.member)
    with sock:
        assert answer["from"] == 4


def test_buffers_are_released_when_client_dies_mid_read(big):
    member = big.members["m0"]
    tracker = BufferTracker(member)
    for _ in range(3):
        sock, _ = open_stream(member.member)
        big.advance(2)
        with sock:
            sock.recv(1000)
        big.advance(2)
        wait_until(lambda: not member.catch_up_server.clients)
    assert tracker.held == 0
    big.advance(3)
    assert tracker.buffers <= 6


def test_closing_member_closes_its_streams(fake_run):
    fake_run.advance(1)
    socks = [open_stream(fake_run.members["m0"].member)[0] for _ in range(3)]
    assert len(fake_run.members["m0"].catch_up_server.clients) == 3
    fake_run.members.pop("m0").close()
    for sock in socks:
        with sock, contextlib.suppress(OSError):
            while sock.recv(1 << 16):
                pass

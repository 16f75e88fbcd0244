"""Tests for peers that send garbage, stale handshakes or nothing, on a listening port or on an
established link.
"""

from __future__ import annotations

import contextlib
import random
import socket
import threading
import time
from collections.abc import Iterator

import msgspec
import pytest
from reknit.network.links.frames import Header, Kind
from reknit.network.links.peer_authentication import Hello

from reknit.events import RingBroken, WorldChanged
from reknit.network.links import connect_neighbors, frames, peer_authentication
from support.ring.breaks import Scenario, record
from support.ring.rings import FakeWorker, Rings, wait_until

# Invalid traffic on the listening port


def garbage(draw: random.Random) -> bytes:
    return draw.choice(
        [
            b"",
            b"GET / HTTP/1.1\r\n\r\n",
            draw.randbytes(draw.randrange(1, 200)),
            b"\xff\xff\xff\xff",
            b"\x10\x00\x00\x00" + draw.randbytes(16),
            Header(Kind.FINAL, 0, 1, 0, 8, 12000).pack() + draw.randbytes(500),
        ]
    )


@contextlib.contextmanager
def invalid_clients(scenario: Scenario) -> Iterator[list[int]]:
    """Continuously send garbage, partial handshakes and stale handshakes to every worker's port."""
    over, done = threading.Event(), [0, 0]

    def send_invalid_traffic(seed: int) -> None:
        draw = random.Random(seed)
        open_sockets: list[socket.socket] = []
        while not over.wait(0.002):
            workers = list(scenario.rings.workers.values())
            if not workers:
                continue
            worker = draw.choice(workers)
            host, _, port = worker.listener.address.rpartition(":")
            with contextlib.suppress(OSError, peer_authentication.Refused):
                sock = socket.create_connection((host, int(port)), timeout=1)
                open_sockets.append(sock)
                if draw.random() < 0.5:
                    sock.sendall(garbage(draw))
                    done[0] += 1
                else:
                    # A member of generation 0 knows the secret.
                    done[1] += 1
                    peer_authentication.initiate(
                        sock, Hello("job", "ring", 0, "b", 1, worker.name), "secret"
                    )
            while len(open_sockets) > 20:
                open_sockets.pop(0).close()
        for sock in open_sockets:
            sock.close()

    threads = [threading.Thread(target=send_invalid_traffic, args=(seed,)) for seed in range(3)]
    for thread in threads:
        thread.start()
    try:
        yield done
    finally:
        over.set()
        for thread in threads:
            thread.join()


@pytest.mark.parametrize("step", range(1, 5))
def test_ring_recovers_despite_garbage_and_stale_handshakes(step: int) -> None:
    with Scenario("abcd", total=8) as scenario, invalid_clients(scenario) as done:

        def follows(faults: int, generation: int) -> bool:
            # The flood can also cause a new generation, so the numbers of the generations are not
            # known in advance.
            return len(scenario.broke) == faults and generation > scenario.broke[-1][0].generation

        scenario.at(lambda m: m.what == "REDUCE" and m.step == step, scenario.kills("to"))
        scenario.at(lambda m: follows(1, m.generation) and m.what == "TOKEN", scenario.resets())
        scenario.at(
            lambda m: follows(2, m.generation) and m.what == "FINAL", scenario.silences("sender")
        )
        scenario.play()
    assert all(done)


# Invalid frames on an established link


def frame(
    kind: Kind, generation: int, step: int, piece: int, coverage: int, payload: bytes = b""
) -> bytes:
    check = frames.payload_checksum(memoryview(payload))
    return (
        Header(kind, generation, step, piece, coverage, len(payload), check=check).pack() + payload
    )


@pytest.mark.parametrize(
    "data",
    [
        frame(Kind.FINAL, 0, 2, 0, 8),
        frame(Kind.FINAL, 1, 2, 0, 8, bytes(12000)),
        frame(Kind.REDUCE, 1, 2, 3, 2, bytes(16)),
        frame(Kind.REDUCE, 1, 1, 0, 2, bytes(12000)),
        frame(Kind.REDUCE, 2, 2, 0, 2, bytes(12000)),
        frame(Kind.TOKEN, 1, 0, 1, 1, b"\x90"),
        frame(Kind.RESEND, 1, 1, 0, 0, b"abc"),
        bytes(frames.HEADER.size),
        b"\xff" * 7,
    ],
    ids=[
        "result of generation 0",
        "result of current step",
        "early control chunk",
        "gradients of previous step",
        "gradients of future generation",
        "a token",
        "unrequested result",
        "zeros",
        "a few bytes",
    ],
)
@pytest.mark.parametrize("to", "abd")
def test_unexpected_frame_breaks_link_and_is_discarded(data: bytes, to: str) -> None:
    with Scenario("abcd") as scenario:
        scenario.at(
            lambda m: m.step == 2 and m.to == to and m.what in ("REDUCE", "FINAL"),
            scenario.puts_in(data),
        )
        scenario.play()
        assert scenario.rings.generation > 1


# An unresponsive peer at a member's address


class UnresponsiveServer:
    """A server that accepts connections and either never replies or closes them immediately."""

    def __init__(self, *, hangs_up: bool) -> None:
        self._server = socket.create_server(("127.0.0.1", 0), backlog=64)
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self._hangs_up = hangs_up
        self.callers: list[socket.socket] = []
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while True:
            try:
                caller, _ = self._server.accept()
            except OSError:
                return
            if self._hangs_up:
                caller.close()
            self.callers.append(caller)

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self._thread.join(10)
        for caller in self.callers:
            caller.close()


def replace_address(rings: Rings, name: str, address: str, names: str) -> None:
    """Announce a new generation in which the member `name` has the address `address`."""
    rings.generation += 1
    members = tuple(
        msgspec.structs.replace(rings.workers[n].member, address=address)
        if n == name
        else rings.workers[n].member
        for n in names
    )
    rings.latest = WorldChanged(
        generation=rings.generation, run="run", status="running", members=members
    )
    for n in names:
        if n != name:
            rings.workers[n].ring_thread.on_world(rings.latest)


@pytest.mark.parametrize("hangs_up", [False, True])
@pytest.mark.parametrize("name", "abd")
def test_unresponsive_peer_is_reported_and_does_not_block_next_generation(
    name: str, hangs_up: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connect_neighbors, "HELLO_TIMEOUT", 0.3)
    rings, server = Rings(), UnresponsiveServer(hangs_up=hangs_up)
    names = "abcd"
    rest = [n for n in names if n != name]
    before = names[names.index(name) - 1]
    try:
        for n in names:
            rings.add(FakeWorker(n, slots=8, total=40))
        gate = rings.workers[rest[1]].pause_at(3)
        rings.world(names)
        wait_until(lambda: rings.workers[rest[1]].paused)
        rings.workers[name].kill()
        replace_address(rings, name, server.address, names)

        def reports() -> list[RingBroken]:
            events = rings.workers[before].sink.events
            return [
                e for e in events if isinstance(e, RingBroken) and e.generation == rings.generation
            ]

        wait_until(lambda: bool(reports()), what="the previous worker reports the broken link")
        assert (reports()[0].peer, reports()[0].side) == (name, "next")
        assert "handshake timed out" in reports()[0].error
        # Repeat the membership. This time the next generation arrives while the handshake is still
        # pending.
        calls = len(server.callers)
        replace_address(rings, name, server.address, names)
        wait_until(lambda: len(server.callers) > calls, what="the previous worker reconnects")
        start_time = time.monotonic()
        rings.world(rest)
        gate.set()
        wait_until(
            lambda: all(rings.workers[n].driver.state.generation == rings.generation for n in rest)
        )
        record(
            "unresponsive peer, time to connect the next generation",
            time.monotonic() - start_time,
            level="in one process",
        )
        assert len(set(rings.finish(rest))) == 1
    finally:
        rings.close()
        server.close()

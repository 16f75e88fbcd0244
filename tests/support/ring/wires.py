"""Protocol-aware TCP proxies for an in-process ring, which can inject a fault at any byte of any
message.

Example:

    wires = Wires()
    worker = Wired("b", wires, slots=8, total=6)  # Peers connect to this worker through its proxy.
    wires.rule = lambda m: Break(at=7, do=...) if m.what == "FINAL" and m.nth == 3 else None

A proxy parses the handshake messages and the frames that follow. Connections that are not ring
links, such as state transfers, are forwarded unchanged.
"""

from __future__ import annotations

import contextlib
import dataclasses
import select
import socket
import struct
import threading
from collections import Counter
from collections.abc import Callable

import msgspec

from reknit._utils import msgpack_codec
from reknit.events import Member
from reknit.network.links import frames
from support.ring.rings import FakeWorker

_LENGTH = struct.Struct("<I")
HANDSHAKE = ("hello", "nonce", "proof", "ok")
"""The handshake messages in order. The connecting worker sends `hello` and `proof`."""


@dataclasses.dataclass(frozen=True)
class Message:
    """A message passing through a proxy.

    Attributes:
        sender, to: Names of the sending and the receiving worker.
        generation: Generation of the connection.
        what: `hello`, `nonce`, `proof`, `ok`, or the kind of a frame.
        step, piece: Step and chunk index of a frame. For a token, `piece` is the lap.
        nth: Number of earlier messages of this kind in this generation, across all proxies.
        size: Size in bytes.
    """

    sender: str
    to: str
    generation: int
    what: str
    step: int
    piece: int
    nth: int
    size: int

    def __str__(self) -> str:
        return (
            f"g{self.generation} {self.sender}>{self.to} {self.what} {self.step}.{self.piece} "
            f"#{self.nth}"
        )


@dataclasses.dataclass(frozen=True)
class Break:
    """A fault to inject into a message.

    Attributes:
        at: Number of bytes to forward before the fault.
        do: Function to call at that point.
        how: `reset` and `end` close the connection. `silence` drops all further data. `pass`
            forwards the rest, and `late` forwards it once `Wires.release` is set.
        before: Bytes to insert before the message.
        flip: Offset of a byte in which to flip a bit, or -1.
    """

    at: int
    do: Callable[[], None]
    how: str = "reset"
    before: bytes = b""
    flip: int = -1


Rule = Callable[[Message], Break | None]


class Wires:
    """The proxies of a set of workers.

    Attributes:
        rule: Returns the fault for each message, if any. It is called under a lock, so it may keep
            state.
        passed: All messages seen, in order.
        release: Set this event to deliver delayed messages.
    """

    def __init__(self, rule: Rule = lambda _message: None) -> None:
        self.rule = rule
        self.passed: list[Message] = []
        self.release = threading.Event()
        self._counts: Counter[tuple[int, str]] = Counter()
        self._lock = threading.Lock()
        self._wires: list[Wire] = []

    def add_proxy(self, member: Member) -> Wire:
        """Create a proxy in front of a worker."""
        made = Wire(self, member)
        self._wires.append(made)
        return made

    def fault_for(
        self, sender: str, to: str, generation: int, what: str, step: int, piece: int, size: int
    ) -> Break | None:
        """Record a message and return the fault to inject, if any."""
        with self._lock:
            key = (generation, what)
            message = Message(sender, to, generation, what, step, piece, self._counts[key], size)
            self._counts[key] += 1
            self.passed.append(message)
            return self.rule(message)

    def close(self) -> None:
        for one in self._wires:
            one.close()


class Wire:
    """A proxy in front of one worker's listener."""

    def __init__(self, wires: Wires, member: Member) -> None:
        self.worker = member.worker
        self._wires = wires
        host, _, port = member.address.rpartition(":")
        self._target = (host, int(port))
        self._server = socket.create_server(("127.0.0.1", 0), backlog=128)
        self.address = f"127.0.0.1:{self._server.getsockname()[1]}"
        self._lock = threading.Lock()
        self._socks: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._closed = False
        self.closing = threading.Event()
        self._start(self._accept)

    def close(self) -> None:
        self._closed = True
        self.closing.set()
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        with self._lock:
            for sock in self._socks:
                _shut(sock)  # This is safe for sockets that are already closed.
        for thread in self._threads:
            thread.join(10)
            assert not thread.is_alive(), "a proxy thread did not exit"
        for sock in self._socks:
            sock.close()

    def _start(self, target: Callable[..., None], *args: object) -> None:
        thread = threading.Thread(target=target, args=args, name=f"wire-{self.worker}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while not self._closed:
            try:
                caller, _ = self._server.accept()
            except OSError:
                continue
            self._start(self._connect, caller)

    def _connect(self, caller: socket.socket) -> None:
        try:
            called = socket.create_connection(self._target)
        except OSError:
            reset(caller)  # The worker is no longer listening, so the client gets a reset.
            caller.close()
            return
        for sock in (caller, called):
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with self._lock:
            self._socks += [caller, called]
            closed = self._closed
        if closed:
            _shut(caller)
            _shut(called)
            return
        _Connection(self, self._wires, caller, called).run(self._start)


class _Connection:
    """One proxied connection.

    A ring link is served by a single thread, so that it can be closed with a reset.
    """

    def __init__(
        self, one: Wire, wires: Wires, caller: socket.socket, called: socket.socket
    ) -> None:
        self._wire, self._wires = one, wires
        self._caller, self._called = caller, called
        self._client, self._generation = "", 0

    def run(self, start: Callable[..., None]) -> None:
        how = "end"
        try:
            hello = self._message(self._caller)
            _, purpose, generation, client, *_ = msgpack_codec.unpack(hello[_LENGTH.size :])[
                "hello"
            ]
            if purpose != "ring":
                self._called.sendall(hello)
                start(self._pump, self._called, self._caller)
                self._pump(self._caller, self._called)
                return
            self._client, self._generation = str(client), int(generation)
            how = self._handshake(hello) or self._frames()
        except ConnectionResetError:
            how = "reset"
        except (OSError, EOFError):
            pass
        if how == "silence":
            self._wire.closing.wait()
        for sock in (self._caller, self._called):
            if how == "reset":
                reset(sock)
            sock.close()

    @staticmethod
    def _message(sock: socket.socket) -> bytes:
        head = _exactly(sock, _LENGTH.size)
        return head + _exactly(sock, _LENGTH.unpack(head)[0])

    def _handshake(self, data: bytes) -> str:
        """Forward the handshake.

        Return how the connection ended, or an empty string if it is still open.
        """
        for what in HANDSHAKE:
            from_client = what in ("hello", "proof")
            source, sink = (
                (self._caller, self._called) if from_client else (self._called, self._caller)
            )
            data = data or self._message(source)
            sender, to = (
                (self._client, self._wire.worker)
                if from_client
                else (self._wire.worker, self._client)
            )
            how = self._pass(data, what, sender, to, sink)
            if how:
                return how
            data = b""
        return ""

    def _frames(self) -> str:
        """Forward frames until the connection ends, and return how it ended.

        The receiver sends no data.
        """
        while True:
            if self._called in select.select([self._caller, self._called], [], [])[
                0
            ] and not self._called.recv(1):
                return "end"
            head = _exactly(self._caller, frames.HEADER.size)
            header = frames.unpack(head)
            # A payload in shared memory does not follow its header on the wire.
            data = head if header.shared else head + _exactly(self._caller, header.length)
            names = (header.kind.name, self._client, self._wire.worker, self._called)
            how = self._pass(data, *names, step=header.step, piece=header.piece)
            if how:
                return how

    def _pass(
        self,
        data: bytes,
        what: str,
        sender: str,
        to: str,
        sink: socket.socket,
        step: int = -1,
        piece: int = -1,
    ) -> str:
        found = self._wires.fault_for(sender, to, self._generation, what, step, piece, len(data))
        if found is None:
            sink.sendall(data)
            return ""
        if found.flip >= 0:
            data = bytes(b ^ (0x40 if i == found.flip else 0) for i, b in enumerate(data))
        sink.sendall(found.before + data[: found.at])
        found.do()
        if found.how == "late":
            self._wires.release.wait()
        elif found.how != "pass":
            return found.how
        sink.sendall(data[found.at :])
        return ""

    @staticmethod
    def _pump(source: socket.socket, sink: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                sink.sendall(data)
        for sock in (source, sink):
            _shut(sock)


class Wired(FakeWorker):
    """A fake worker that its peers can reach only through a proxy."""

    def __init__(self, name: str, wires: Wires, **fields: int) -> None:
        super().__init__(name, **fields)
        self.wire = wires.add_proxy(super().member)

    @property
    def member(self) -> Member:
        return msgspec.structs.replace(super().member, address=self.wire.address)


def reset(sock: socket.socket) -> None:
    """Make closing the socket send a TCP reset instead of a FIN."""
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


def _shut(sock: socket.socket) -> None:
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


def _exactly(sock: socket.socket, count: int) -> bytes:
    data = bytearray()
    while len(data) < count:
        part = sock.recv(count - len(data))
        if not part:
            raise EOFError
        data += part
    return bytes(data)

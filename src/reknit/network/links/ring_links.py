"""A worker's two connections in the ring of one generation, and the collectives on them.

Data flows in one direction, from the previous worker to the next one. The sockets never block, and
a worker that waits for input also sends its queued output. All workers can therefore send at the
same time, without a second thread.

No wait has a time limit, because a neighbor may compute for minutes. Its kernel still responds
during that time, which distinguishes it from a lost network path.
"""

from __future__ import annotations

import collections
import errno
import itertools
import os
import select
import socket
import struct
import threading
import time
import zlib
from collections.abc import Callable
from typing import TypeVar

import xxhash

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError, WireError
from reknit.config.child_process_env import WorkerContext, usable_cores
from reknit.config.hosts import split
from reknit.events import Member, WorldChanged

from .listener import RING, Identity, Listener, authenticate, connect
from .peer_connection import Broken, Hello, shutdown

T = TypeVar("T")

CONNECT_TIMEOUT = 1.5  # The kernel accepts even if the peer is busy, and retransmits after 1 s.
HELLO_TIMEOUT = 10.0  # Authentication needs the peer's process, which may be busy.
_RETRY_DELAY = 0.02

# A message starts with its length, the checksum of that length, and the checksum of its content.
# An unchecked length could block the receiver forever. The second checksum is seeded with the
# number of the message, so it also reveals a lost or repeated one.
HEADER = struct.Struct("<IIQ")
MAGIC = b"RKN4"
MAX_MESSAGE = 1 << 30
_SMALL = 16 << 10  # Smaller reads and writes share a system call.
_MAX_BUFFERS = 16  # The most queued buffers that one system call sends.

# Waking an idle CPU is slow, and workers usually reach a collective within this time of each other.
_SPIN_SECONDS = 0.002

# The receiver detects within 4 s that the network path is lost, even in one direction only. The
# sender does not probe, because a successor that has finished would answer with a reset.
# Unlike a number of probes, the timeout also covers an unacknowledged end of the authentication.
_KEEPALIVE = {socket.TCP_KEEPIDLE: 1, socket.TCP_KEEPINTVL: 1, socket.TCP_USER_TIMEOUT: 4000}
# The sender's kernel would retransmit for 15 minutes. TCP_USER_TIMEOUT cannot limit that, because
# it also expires while a healthy peer does not read. The sender therefore checks these fields of
# tcp_info: the unanswered retransmissions and window probes, and the age of the last ACK.
_TCP_INFO = struct.Struct("=2xBB52xI")
_MAX_UNANSWERED = 5
_MAX_SILENCE_MS = 5000
_CHECK_INTERVAL_MS = 1000


class LinkBroken(ReknitError):
    """The connection to a neighbor failed or was aborted, or the neighbor violated the protocol."""

    def __init__(
        self, side: str, reason: str, *, unmade: bool = False, diverged: bool = False
    ) -> None:
        super().__init__(f"link to the {side} worker: {reason}")
        self.side = side  # "previous" or "next"
        self.reason = reason
        self.unmade = unmade  # The connection could not be established, or delivers no data.
        self.diverged = diverged  # A digest did not match.


class RingLinks:
    """The links of one generation. One thread at a time uses them, but any thread may `abort`.

    Output is queued without a copy, so it must not change before `flush`. A ring of one worker
    needs no listener, and supports only the collectives.
    """

    _previous: socket.socket
    _next: socket.socket

    def __init__(
        self,
        context: WorkerContext,
        listener: Listener | None,
        world: WorldChanged,
        incarnation: int,
    ) -> None:
        self.world = world
        self.rank = [member.worker for member in world.members].index(context.worker)
        self.size = len(world.members)
        self.is_aborted = False
        self._listener = listener
        self._incarnation = incarnation
        self._sockets: list[socket.socket] = []
        # It keeps `abort` from shutting down a descriptor that was closed and reused.
        self._closing = threading.RLock()
        self._output: collections.deque[memoryview] = collections.deque()
        self._input = memoryview(b"")  # Bytes that were received ahead of their `read`.
        self._sent = itertools.count()
        self._received = itertools.count()
        self._spin_seconds = 0.0

    def connect(self) -> None:
        """Connect to the next worker, and wait without a limit for the previous one."""
        if self.size == 1:
            return
        assert self._listener is not None
        identity = self._listener.identity
        members = self.world.members
        try:
            self._next = self._own(self._connect_next(identity))
        except (OSError, Broken) as error:
            # The membership service decides whether the peer has failed or is only unreachable.
            raise self._broken("next", error, unmade=True) from error

        peer = members[self.rank - 1]
        hello = Hello(
            identity.job, RING, self.world.generation, peer.worker, peer.incarnation, identity.name
        )
        while (sock := self._listener.take_link(hello, _RETRY_DELAY)) is None:
            self._raise_if_aborted()
        self._previous = self._own(sock)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _KEEPALIVE.items():
            sock.setsockopt(socket.IPPROTO_TCP, option, value)
        hosts = [split(member.address)[0] for member in members]
        if hosts.count(hosts[self.rank]) <= usable_cores():
            self._spin_seconds = _SPIN_SECONDS

    def _connect_next(self, identity: Identity) -> socket.socket:
        peer = self.world.members[(self.rank + 1) % self.size]
        hello = Hello(
            identity.job, RING, self.world.generation, identity.name, self._incarnation, peer.worker
        )
        family, *_, target = socket.getaddrinfo(*split(peer.address), type=socket.SOCK_STREAM)[0]
        # Retries share one deadline, so a peer that repeatedly accepts and closes also times out.
        deadline = time.monotonic() + HELLO_TIMEOUT
        while time.monotonic() < deadline:
            sock = self._own(socket.socket(family))
            try:
                sock.settimeout(CONNECT_TIMEOUT)
                sock.connect(target)
                self._raise_if_aborted()
                try:
                    # TLS takes over the descriptor, and `abort` needs one in the meantime.
                    return authenticate(sock.dup(), identity, hello, HELLO_TIMEOUT)
                except OSError:
                    # The peer is overloaded, or it has died and the next attempt is refused.
                    time.sleep(_RETRY_DELAY)
            except TimeoutError:
                raise Broken(f"no response from {target[0]} within {CONNECT_TIMEOUT:g} s") from None
            finally:
                with self._closing:
                    sock.close()
        raise Broken(f"the handshake timed out after {HELLO_TIMEOUT:g} s")

    def can_reach(self, peer: Member) -> bool:
        """Return whether a handshake with `peer` succeeds. The links may be closed."""
        assert self._listener is not None
        try:
            connect(self._listener.identity, peer.worker, peer.address, "probe").close()
        except (OSError, Broken):
            return False
        return True

    def _own(self, sock: socket.socket) -> socket.socket:
        sock.setblocking(False)
        self._sockets.append(sock)
        self._raise_if_aborted()
        return sock

    def abort(self) -> None:
        """Make all current and later I/O raise `LinkBroken`, which also ends the neighbors'."""
        self.is_aborted = True
        with self._closing:
            for sock in self._sockets:
                shutdown(sock)

    def close(self) -> None:
        """Release the sockets. Output that was flushed still arrives."""
        with self._closing:
            self.abort()  # Closing alone has no effect while a forked child has the descriptors.
            for sock in self._sockets:
                sock.close()
        self._output.clear()

    # Collectives of msgspec values

    def fold(self, kind: type[T], update: Callable[[T | None], T]) -> T:
        """Pass a value through each rank's `update`, starting with None, and return the last."""
        value = update(_decode(self.receive(), kind) if self.rank else None)
        if self.size > 1:
            self.send(msgpack_codec.encode(value))
        if self.rank < self.size - 1:
            data = self.receive()
            if self.rank < self.size - 2:
                self.send(data)
            value = _decode(data, kind)
        self.flush()
        return value

    def all_gather(self, kind: type[T], item: T) -> list[T]:
        """Return the item of each rank."""
        items = [item] * self.size
        data = msgpack_codec.encode(item)
        for distance in range(1, self.size):
            self.send(data)
            data = self.receive()
            items[self.rank - distance] = _decode(data, kind)
        self.flush()
        return items

    # Messages with checksums

    def send(self, data: bytes | memoryview) -> None:
        """Send a message of up to `MAX_MESSAGE` bytes, and queue the part that would block."""
        view = memoryview(data)
        checksum = xxhash.xxh3_64_intdigest(view, next(self._sent))
        header = HEADER.pack(view.nbytes, zlib.crc32(MAGIC, view.nbytes), checksum)
        self._output.append(memoryview(header))
        if view.nbytes:
            self._output.append(view.cast("B"))
        self._send_queued()

    def receive(self) -> bytes:
        """Wait for the next message."""
        return bytes(self.receive_into(bytearray()))

    def receive_into(self, buffer: bytearray) -> memoryview:
        """Wait for the next message, which is a view of `buffer` if it fits."""
        header = memoryview(bytearray(HEADER.size))
        self.read(header)
        length, length_check, checksum = HEADER.unpack(header)
        if length_check != zlib.crc32(MAGIC, length) or length > MAX_MESSAGE:
            raise LinkBroken("previous", "the header of a ring frame was corrupted in transit")
        data = memoryview(buffer if length <= len(buffer) else bytearray(length))[:length]
        self.read(data)
        if checksum != xxhash.xxh3_64_intdigest(data, next(self._received)):
            raise LinkBroken("previous", "a payload was corrupted in transit")
        return data

    # Plain bytes, for a caller that knows their size and verifies them

    def write(self, view: memoryview) -> None:
        """Queue bytes. A small write is sent with the next large one, or before any wait."""
        if view:
            self._output.append(view)
        if len(view) >= _SMALL:
            self._send_queued()

    def read(self, view: memoryview) -> None:
        """Fill all of `view`."""
        while view:
            view = view[self.read_some(view) :]

    def read_some(self, view: memoryview, *, until_flushed: bool = False) -> int:
        """Wait for input, and return its size. With `until_flushed`, return 0 once all is sent."""
        self._raise_if_aborted()
        while not self._input:
            self._send_queued()
            try:
                if len(view) < _SMALL:
                    self._input = memoryview(self._previous.recv(_SMALL))
                elif count := self._previous.recv_into(view):
                    return count
                if not self._input:
                    raise self._broken("previous", "closed by the peer")
            except BlockingIOError:
                if until_flushed and not self._output:
                    return 0
                self._wait(for_input=True)
            except OSError as error:
                raise self._broken("previous", error) from error
        count = min(len(view), len(self._input))
        view[:count] = self._input[:count]
        self._input = self._input[count:]
        return count

    def flush(self) -> None:
        """Wait until the kernel has all queued output. This does not receive."""
        self._send_queued()
        while self._output:
            self._wait(for_input=False)
            self._send_queued()

    def _send_queued(self) -> None:
        output = self._output
        while output:
            self._raise_if_aborted()
            try:
                count = self._next.sendmsg(
                    itertools.islice(output, _MAX_BUFFERS), (), socket.MSG_NOSIGNAL
                )
            except BlockingIOError:
                return
            except OSError as error:
                raise self._broken("next", error) from error
            while output and count >= len(output[0]):
                count -= len(output.popleft())
            if count:
                output[0] = output[0][count:]
                return

    def _wait(self, *, for_input: bool) -> None:
        """Wait until a socket is ready, and raise `LinkBroken` if output cannot arrive."""
        poll = select.poll()
        if for_input:
            poll.register(self._previous, select.POLLIN)
        # A reset is always reported. An orderly close matters only while output remains, because
        # the next worker may finish the last collective before this one.
        poll.register(self._next, select.POLLOUT | select.POLLRDHUP if self._output else 0)
        spin_until = time.monotonic() + self._spin_seconds
        while time.monotonic() < spin_until and not poll.poll(0):
            os.sched_yield()  # The peer may be waiting for this CPU.
        while not (events := dict(poll.poll(_CHECK_INTERVAL_MS))):
            info = self._next.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
            retransmissions, probes, silence = _TCP_INFO.unpack(info)
            if max(retransmissions, probes) >= _MAX_UNANSWERED and silence >= _MAX_SILENCE_MS:
                raise self._broken("next", "the peer does not acknowledge any data", unmade=True)
        if events.get(self._next.fileno(), 0) & ~select.POLLOUT:
            raise self._broken("next", "closed by the peer")

    def check(self) -> None:
        """Raise `LinkBroken` if a neighbor has left a collective that does not use these links."""
        self._raise_if_aborted()
        if self.size > 1:
            for side, sock in (("previous", self._previous), ("next", self._next)):
                poll = select.poll()
                poll.register(sock, select.POLLRDHUP)
                if poll.poll(0):
                    raise self._broken(side, "closed by the peer")

    def _raise_if_aborted(self) -> None:
        if self.is_aborted:
            raise LinkBroken("previous", "aborted")

    def _broken(self, side: str, cause: Exception | str, *, unmade: bool = False) -> LinkBroken:
        if self.is_aborted:
            return LinkBroken(side, "aborted")
        if isinstance(cause, OSError):
            cause = f"{errno.errorcode.get(cause.errno or 0, cause.strerror)} (errno {cause.errno})"
        return LinkBroken(side, str(cause), unmade=unmade)


def _decode(data: bytes, kind: type[T]) -> T:
    try:
        return msgpack_codec.decode(data, kind)
    except WireError as error:
        raise LinkBroken("previous", f"protocol error: {error}") from error

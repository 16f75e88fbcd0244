"""The client and server for all peer-to-peer connections other than those of the all-reduce ring.

These connections carry training state and gradients for joining workers, cached files, snapshots,
and failure notifications from agents. Each connection uses a blocking socket and its own thread. A
message is a u32 length followed by a msgpack dict, and optionally by raw bytes. Every blocking call
returns when the socket's timeout expires, when the connection closes, or when another thread calls
`shutdown`.
"""

from __future__ import annotations

import contextlib
import select
import socket
import struct
import threading
import zlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from reknit._utils import msgpack_codec
from reknit._utils.errors import ReknitError, WireError
from reknit.events import Member

from . import peer_authentication, tcp
from .mutual_tls import MutualTls, TlsSocket
from .peer_authentication import Hello

if TYPE_CHECKING:  # Agents import this module and must not load NumPy.
    from .listener import Listener

# The timeout, in seconds, of a send or receive that makes no progress.
IDLE_TIMEOUT = 5.0
# Seconds between the keepalive messages of a peer that has nothing else to send.
KEEPALIVE_INTERVAL = 0.5
# Maximum number of bytes that one socket call sends or receives.
SLICE_BYTES = 1 << 20
_LENGTH = struct.Struct("<I")
_MAX_MESSAGE = 64 << 20
# Maximum number of concurrent connections per server. Further clients are disconnected and try
# another worker.
_MAX_CONNECTIONS = 256
# Messages have the same framing as those of the handshake.
send = peer_authentication.send_message


class Broken(ReknitError):
    """A peer connection was closed or cancelled, or the peer sent an invalid message."""


def spread(members: Sequence[Member], worker: str, turn: int = 0) -> list[Member]:
    """Rotate `members` depending on `worker` and `turn`, to spread the load across peers."""
    first = (zlib.crc32(worker.encode()) + turn) % max(1, len(members))
    return [*members[first:], *members[:first]]


def connect(
    peer: Member,
    greeting: Hello,
    secret: str,
    *,
    cancelled: Callable[[], bool],  # Polled while connecting. Returning True cancels the attempt.
    # Receives each new socket, so that another thread can shut it down.
    on_socket: Callable[[socket.socket], object] = lambda _sock: None,
    tls: MutualTls | None = None,
) -> socket.socket:
    """Connect to a peer's listener and authenticate.

    Raises:
        Broken: `cancelled` returned True.
        Refused: One end rejected the other.
        OSError: The connection failed or timed out.
    """

    def raise_if_cancelled() -> None:
        if cancelled():
            raise Broken("the connection attempt was cancelled")

    sock = tcp.connect(peer.address, IDLE_TIMEOUT, raise_if_cancelled, on_socket)
    try:
        raise_if_cancelled()
        sock.settimeout(IDLE_TIMEOUT)
        if tls is not None:
            sock = tls.connect(sock, sock)
            on_socket(sock)
            raise_if_cancelled()
        peer_authentication.initiate(sock, greeting, secret)
    except BaseException:
        sock.close()
        raise
    return sock


def send_bytes(
    sock: socket.socket, view: memoryview, cancelled: Callable[[], bool] = lambda: False
) -> None:
    """Send a buffer over a peer connection.

    The socket's timeout applies to each send call separately.

    Raises:
        OSError: The connection failed, or the peer stopped reading.
        Broken: `cancelled`, which is called before each send, returned True.
    """
    while view.nbytes:
        if cancelled():
            raise Broken("the transfer was interrupted")
        view = view[sock.send(view[:SLICE_BYTES]) :]


def receive(sock: socket.socket, max_size: int = _MAX_MESSAGE) -> dict[str, Any]:
    """Receive a length-prefixed msgpack message from a peer. `max_size` is the size limit in bytes.

    Raises:
        Broken: The peer closed the connection or sent an invalid message.
        OSError: The connection failed or timed out.
    """
    head = bytearray(_LENGTH.size)
    receive_into(sock, memoryview(head))
    (length,) = _LENGTH.unpack(head)
    if length > max_size:
        raise Broken(f"received a message of {length} bytes, but the limit is {max_size}")

    data = bytearray(length)
    receive_into(sock, memoryview(data))
    try:
        message = msgpack_codec.unpack(bytes(data))
    except WireError as error:
        raise Broken(str(error)) from error
    if not isinstance(message, dict):
        raise Broken("received an invalid message")
    return message


def receive_into(
    sock: socket.socket, view: memoryview, on_chunk: Callable[[memoryview], object] | None = None
) -> None:
    """Fill `view` from a socket, and call `on_chunk` on every received chunk.

    Raises:
        Broken: The peer closed the connection before all bytes arrived.
        OSError: The connection failed or timed out.
    """
    while view.nbytes:
        count = sock.recv_into(view[:SLICE_BYTES])
        if not count:
            raise Broken("closed by the peer")
        if on_chunk is not None:
            on_chunk(view[:count])
        view = view[count:]


def pending(sock: socket.socket) -> bool:
    """Return, without blocking, whether the peer has sent data or closed the connection."""
    if isinstance(sock, TlsSocket) and sock.has_buffered_input:
        return True
    # On a socket with a timeout, `recv` blocks even with MSG_DONTWAIT.
    return tcp.ready(sock, select.POLLIN, 0)


def shutdown(sock: socket.socket | None) -> None:
    """Interrupt all calls that are blocked on the connection. Any thread may call this."""
    if sock is not None:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


class SideServer:
    """Serves one kind of peer connection, such as file transfers, with a thread per connection."""

    def __init__(
        self, purpose: str, serve: Callable[[socket.socket], None], *, limit: int = _MAX_CONNECTIONS
    ) -> None:
        self._purpose = purpose
        self._serve = serve
        self._limit = limit
        self._lock = threading.Lock()
        self._served: dict[threading.Thread, socket.socket] = {}
        self._closed = False

    def arrived(self, listener: Listener) -> None:
        """Start a thread for each connection to this server that `listener` has accepted."""
        while (taken := listener.take_any(self._purpose)) is not None:
            _hello, sock = taken
            thread = threading.Thread(
                target=self._run, args=(sock,), name=f"ring-{self._purpose}", daemon=True
            )
            with self._lock:
                if self._closed or len(self._served) >= self._limit:
                    sock.close()
                    continue
                thread.start()  # If this fails, `close` must not join the thread.
                self._served[thread] = sock

    def close(self) -> None:
        """Shut down all connections and wait for their threads."""
        with self._lock:
            self._closed = True
            served = dict(self._served)
        for sock in served.values():
            shutdown(sock)
        for thread in served:
            thread.join()

    def _run(self, sock: socket.socket) -> None:
        """Serve one connection. A network error or malformed request only closes it."""
        try:
            with sock, contextlib.suppress(OSError, Broken, KeyError, TypeError, ValueError):
                sock.settimeout(IDLE_TIMEOUT)
                self._serve(sock)
        finally:
            with self._lock:
                self._served.pop(threading.current_thread(), None)

"""The shared-memory transport for all-reduce payloads between two workers on the same host.

The sender creates a segment (`Outgoing`) and passes two file descriptors to the receiver
(`Incoming`). The first is the memory, which is sealed so that no other process can resize or write
it. The second is an eventfd on which the receiver counts the chunks that it has released. The
sender writes a chunk and then sends the frame header over TCP, so the TCP socket still orders the
frames and detects a lost peer. A chunk is reused only after the receiver has released it.

The descriptors are passed through an abstract Unix datagram socket (`HandoffSocket`), whose random
name the server sends during the authentication handshake. The name is reachable only within one
network namespace, which proves that the client is on the same host. The client (`Offer`) sends the
descriptors with a random token, and sends the token again when it authenticates. The server only
uses descriptors whose token it has received from an authenticated client.
"""

from __future__ import annotations

import contextlib
import errno
import mmap
import os
import secrets
import select
import socket
import struct
import threading

import numpy as np

from reknit._utils import memfd
from reknit._utils.large_buffers import Buffer

from .frames import LARGE_PIECE

# A segment is a circular buffer of `CHUNKS` chunks with `CHUNK` bytes each.
CHUNK = LARGE_PIECE
CHUNKS = 16
# Minimum size in bytes of a payload that is sent through shared memory instead of the socket.
MIN_PAYLOAD = 16 << 10
# The number of chunks that the receiver releases together, because each release may wake the
# sender's thread.
BATCH = 4

_SEALS = memfd.SEAL_SHRINK | memfd.SEAL_GROW | memfd.SEAL_FUTURE_WRITE | memfd.SEAL_SEAL
_SIZE = CHUNK * CHUNKS
_UNMAPPED: Buffer = np.empty(0, np.uint8)
# The value of a closed file descriptor, as in `socket.fileno`.
_CLOSED = -1
_FD = struct.Struct("i")
_TOKEN_SIZE = 16
# Maximum number of received shared-memory segments that are kept while their senders authenticate.
_MAX_UNCLAIMED = 32


def fits(size: int) -> bool:
    """Return whether a payload of `size` bytes can go through shared memory."""
    return MIN_PAYLOAD <= size <= CHUNK


class Outgoing:
    """The sender's end of a shared-memory buffer between two workers on the same host.

    Not thread-safe.

    Raises `OSError` if shared memory is unavailable.
    """

    def __init__(self) -> None:
        self._memory = _UNMAPPED
        self._memory_fd = memfd.create("reknit-link", sealable=True)
        self._release_fd = _CLOSED
        try:
            os.ftruncate(self._memory_fd, _SIZE)
            # The memory is mapped before it is sealed, so this is the only writable mapping.
            self._memory = np.frombuffer(mmap.mmap(self._memory_fd, _SIZE), np.uint8)
            memfd.add_seals(self._memory_fd, _SEALS)
            self._release_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        except (OSError, ValueError) as error:
            self.close()
            raise OSError(f"failed to create shared memory: {error}") from error
        self._free_chunks = CHUNKS
        self._next_chunk = 0

    @property
    def descriptors(self) -> list[int]:
        """The file descriptors that give the receiver access to the shared memory.

        Valid until `close_memory_fd`.
        """
        return [self._memory_fd, self._release_fd]

    def close_memory_fd(self) -> None:
        """Close the file descriptor of the shared memory after the receiver has mapped it."""
        os.close(self._memory_fd)
        self._memory_fd = _CLOSED

    def chunk(self, size: int) -> Buffer | None:
        """Return a buffer of `size` bytes for the next payload, or None if all are in use."""
        if not self._free_chunks:
            with contextlib.suppress(BlockingIOError):
                self._free_chunks += os.eventfd_read(self._release_fd)
        if not self._free_chunks:
            return None
        offset = self._next_chunk * CHUNK
        return self._memory[offset : offset + size]

    def filled(self) -> None:
        """Mark the buffer that `chunk` returned as written, and advance to the next one."""
        self._free_chunks -= 1
        self._next_chunk = (self._next_chunk + 1) % CHUNKS

    def wait(self, sock: socket.socket) -> None:
        """Block until the receiver releases a shared-memory buffer.

        Raises `OSError` if the connection closes.
        """
        poll = select.poll()
        poll.register(self._release_fd, select.POLLIN)
        # The receiver never sends on this socket, so it becomes readable only when it is closed.
        poll.register(sock, select.POLLIN | select.POLLRDHUP)
        if any(fd != self._release_fd for fd, _ in poll.poll()):
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            raise ConnectionResetError(code or errno.ECONNRESET, "closed by the peer")

    def close(self) -> None:
        """Close the sender's file descriptors.

        The shared memory is unmapped when its last view is released.
        """
        for fd in (self._memory_fd, self._release_fd):
            if fd != _CLOSED:
                os.close(fd)
        self._memory_fd = _CLOSED
        self._release_fd = _CLOSED
        self._memory = _UNMAPPED  # The mapping holds a duplicate of the descriptor.


class Incoming:
    """The receiver's end of a shared-memory buffer between two workers on the same host.

    It takes ownership of both file descriptors, and raises `OSError` if they are invalid.
    """

    def __init__(self, memory_fd: int, release_fd: int) -> None:
        self._memory = _UNMAPPED
        self._release_fd = release_fd
        try:
            seals = memfd.get_seals(memory_fd)
            if seals & _SEALS != _SEALS or os.fstat(memory_fd).st_size != _SIZE:
                raise OSError("not a sealed segment of the expected size")
            self._memory = np.frombuffer(
                mmap.mmap(memory_fd, _SIZE, mmap.MAP_SHARED, mmap.PROT_READ), np.uint8
            )
        except (OSError, ValueError) as error:
            self.close()
            raise OSError(f"failed to map the peer's shared memory: {error}") from error
        finally:
            os.close(memory_fd)
        self._next_chunk = 0
        self._unreported_releases = 0

    def payload(self, size: int) -> Buffer:
        """Return a read-only view of the next payload in shared memory.

        It is valid until `release` is called.
        """
        offset = self._next_chunk * CHUNK
        return self._memory[offset : offset + size]

    def release(self) -> None:
        """Allow the sender to reuse the shared-memory buffer that holds the current payload."""
        self._next_chunk = (self._next_chunk + 1) % CHUNKS
        self._unreported_releases += 1
        if self._unreported_releases == BATCH:
            self._unreported_releases = 0
            os.eventfd_write(self._release_fd, BATCH)

    def close(self) -> None:
        """Close the receiver's file descriptor.

        The shared memory is unmapped when its last view is released.
        """
        if self._release_fd != _CLOSED:
            os.close(self._release_fd)
        self._release_fd = _CLOSED
        self._memory = _UNMAPPED


class HandoffSocket:
    """The Unix socket on which a worker receives shared memory from peers on the same host."""

    def __init__(self) -> None:
        self.name = ""  # Empty after `close`, and on systems without abstract sockets.
        self._lock = threading.Lock()
        self._unclaimed: dict[bytes, list[int]] = {}
        self._sock: socket.socket | None = None
        name = f"reknit-{secrets.token_hex(12)}"
        with contextlib.suppress(OSError, AttributeError):
            self._sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            self._sock.bind(f"\0{name}")
            self.name = name

    def take(self, token: bytes) -> Incoming | None:
        """Return the segment that a peer sent with `token`, or None if there is no valid one."""
        with self._lock:
            self._receive_pending()
            descriptors = self._unclaimed.pop(token, [])
        if len(descriptors) != 2:
            _close(descriptors)
            return None
        try:
            return Incoming(*descriptors)
        except OSError:
            return None

    def close(self) -> None:
        """Close the Unix socket and all file descriptors that were received but never used."""
        with self._lock:
            self.name = ""
            if self._sock is not None:
                self._receive_pending()
                self._sock.close()
                self._sock = None
            for descriptors in self._unclaimed.values():
                _close(descriptors)
            self._unclaimed.clear()

    def _receive_pending(self) -> None:
        """Move the queued offers from the socket to `_unclaimed`. The caller holds `_lock`.

        The senders are not yet authenticated, so the descriptors of invalid and excess offers are
        closed.
        """
        while self._sock is not None:
            try:
                token, ancillary, _, _ = self._sock.recvmsg(
                    _TOKEN_SIZE, socket.CMSG_SPACE(2 * _FD.size), socket.MSG_CMSG_CLOEXEC
                )
            except OSError:
                return

            descriptors: list[int] = []
            for _level, _type, data in ancillary:
                complete_size = len(data) - len(data) % _FD.size  # The data may be truncated.
                descriptors.extend(fd for (fd,) in _FD.iter_unpack(data[:complete_size]))

            if len(token) == _TOKEN_SIZE and descriptors:
                _close(self._unclaimed.pop(token, []))
                self._unclaimed[token] = descriptors
            else:
                _close(descriptors)
            while len(self._unclaimed) > _MAX_UNCLAIMED:
                oldest = next(iter(self._unclaimed))
                _close(self._unclaimed.pop(oldest))


class Offer:
    """The shared-memory segment that a connecting worker offers to a peer on the same host."""

    def __init__(self) -> None:
        self.segment: Outgoing | None = None  # Held until the server has accepted or declined it.

    def __call__(self, name: str) -> bytes:
        """Create a shared-memory segment and send it to the peer's Unix socket `name`.

        Returns the random token that identifies the segment, or `b""` if sending fails.
        """
        if not name:
            return b""
        token = secrets.token_bytes(_TOKEN_SIZE)
        try:
            with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
                sock.connect(f"\0{name}")
                self.segment = Outgoing()
                socket.send_fds(sock, [token], self.segment.descriptors)
        except OSError:
            self.settle(taken=False)
            return b""
        return token

    def settle(self, *, taken: bool) -> Outgoing | None:
        """Return the offered shared-memory segment if the peer accepted it.

        Otherwise close it and return None.
        """
        segment = self.segment
        self.segment = None
        if segment is None:
            return None
        if not taken:
            segment.close()
            return None
        segment.close_memory_fd()
        return segment


def _close(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)

"""A connection to a ring neighbor, with ordered sends that never block and abortable receives.

`Link.send` returns a sequence number (a ticket), and the caller must not modify the payload until
`link.done >= ticket`. Any thread may call `Link.abort`, which shuts down the socket and thereby
interrupts all blocked calls.

Between workers on the same host, large payloads are sent through shared memory, while headers and
small payloads still use the socket. To avoid copies, the sender can compute a payload in place
(`reserve`, `send_reserved`), and the receiver can read it in place (`borrow_payload`, `release`).
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import os
import select
import socket
import threading
import time
from collections.abc import Callable, Iterator

import numpy as np

from reknit._utils.errors import ReknitError, WireError
from reknit._utils.large_buffers import Buffer

from . import frames, shared_memory, tcp
from .frames import Header, Kind
from .mutual_tls import TlsSocket

_BYE_TIMEOUT = 5.0  # Seconds for which `Link.bye` waits until the queued frames are sent.
SOCKET_BUFFER = 4 << 20
KEEPALIVE = {"TCP_KEEPIDLE": 1, "TCP_KEEPINTVL": 1, "TCP_KEEPCNT": 3}
"""The idle seconds before the first TCP keepalive probe, the seconds between probes, and the number
of probes.

With these values, the receiver detects within 4 s that the network path is lost, even in one
direction only. The sender has unacknowledged data and would retransmit for about 15 minutes. It has
no timeout, because data also remains unsent while a healthy peer is computing and does not read.
"""


class LinkBroken(ReknitError):
    """The connection to a neighbor failed, or the neighbor violated the protocol."""

    def __init__(
        self,
        side: str,
        reason: str,
        *,
        orderly: bool = False,
        unmade: bool = False,
        diverged: bool = False,
    ) -> None:
        super().__init__(f"link to the {side} worker: {reason}")
        self.side = side  # "previous" or "next"
        self.reason = reason
        self.orderly = orderly  # The peer sent BYE before it closed the connection.
        self.unmade = unmade  # The connection could not be established.
        self.diverged = diverged  # This worker closes the link because a digest did not match.


class Link:
    """A connection to the previous or the next worker in the all-reduce ring.

    A link lasts for one membership generation. A send is first attempted on the calling thread. If
    it would block, a sender thread, which is started on demand, completes it. A slow peer therefore
    never blocks the caller.

    Only one thread at a time may send, and only one may receive. `_cv` protects the queue that the
    caller shares with the sender thread. After `receive_header`, consume the payload with
    `receive_into`, `receive_payload`, or `borrow_payload` and `release`, before reading the next
    header.

    The link owns the socket and the shared-memory segments that it is given. `abort` makes the
    link permanently unusable, and `close` also frees these resources.
    """

    def __init__(
        self,
        sock: socket.socket,
        side: str,  # "previous" or "next"
        generation: int,
        on_error: Callable[[], None],  # Called on the sender thread when the connection fails.
        *,
        outgoing: shared_memory.Outgoing | None = None,
        incoming: shared_memory.Incoming | None = None,
    ) -> None:
        _configure(sock)
        self.side = side
        self.generation = generation
        # The ticket of the latest frame.
        self.issued = 0
        # The ticket of the latest frame that was sent completely.
        self.done = 0
        self._sock = sock
        self._on_error = on_error
        self._aborted = False
        # Whether some thread has started to close the descriptors.
        self._freed = False
        self._outgoing = outgoing
        self._incoming = incoming
        # These two fields describe the frame whose header was received last.
        self._payload_is_shared = False
        self._payload_checksum = 0
        # The frames from `send_with_next`.
        self._deferred = b""
        self._queue: collections.deque[_QueuedFrame] = collections.deque()
        self._cv = threading.Condition()
        self._sender: threading.Thread | None = None
        self.closed = False
        # The error that ended the sender thread, if any.
        self.failure = ""
        self._header = bytearray(frames.HEADER.size)
        self._spin_seconds = 0.0

    @property
    def aborted(self) -> bool:
        """Whether the link has been aborted."""
        return self._aborted

    @property
    def has_buffered_input(self) -> bool:
        """Whether TLS has buffered received data, which polling `fileno()` does not report."""
        return isinstance(self._sock, TlsSocket) and self._sock.has_buffered_input

    def uses_shared_memory(self, size: int) -> bool:
        """Return whether a payload of `size` bytes is passed through shared memory.

        Both ends give the same answer.
        """
        has_segment = self._outgoing is not None or self._incoming is not None
        return has_segment and shared_memory.fits(size)

    # Sending

    def send(
        self, kind: Kind, step: int, piece: int, coverage: int, payload: memoryview | bytes = b""
    ) -> int:
        """Send a frame without blocking, and return its sequence number (a ticket).

        The payload must not be modified until `done` reaches that number. The other arguments are
        the fields of `frames.Header`: `piece` is the index of a chunk, and `coverage` is the number
        of micro-batches in its sum.
        """
        view = memoryview(payload).cast("B") if len(payload) else memoryview(b"")
        shared = self._outgoing is not None and shared_memory.fits(view.nbytes)
        check = 0 if shared else frames.payload_checksum(view)
        header = Header(
            kind=kind,
            generation=self.generation,
            step=step,
            piece=piece,
            coverage=coverage,
            length=view.nbytes,
            shared=shared,
            check=check,
        )

        frame = _QueuedFrame([memoryview(header.pack())])
        if shared:
            frame.shared_payload = view
        elif view.nbytes:
            frame.parts.append(view)
        return self._issue(frame)

    def send_with_next(
        self, kind: Kind, step: int, piece: int, coverage: int, payload: memoryview
    ) -> None:
        """Copy a small frame and send it with the next one, so that the peer wakes only once.

        The payload always uses the socket, so `uses_shared_memory` must be false for its size.
        """
        check = frames.payload_checksum(payload)
        header = Header(
            kind=kind,
            generation=self.generation,
            step=step,
            piece=piece,
            coverage=coverage,
            length=payload.nbytes,
            check=check,
        )
        self._deferred += header.pack() + payload

    def reserve(self, size: int) -> Buffer | None:
        """Return a shared-memory buffer that the caller fills and sends with `send_reserved`.

        Returns None if shared memory is unavailable or full, or if frames are queued. The caller
        then uses `send`. Do not send another shared-memory payload while a buffer is reserved.
        """
        if self._outgoing is None or not shared_memory.fits(size) or self.done != self.issued:
            return None
        return self._outgoing.chunk(size)

    def send_reserved(self, kind: Kind, step: int, piece: int, coverage: int, size: int) -> int:
        """Send the payload in the buffer from `reserve`, and return the frame's ticket."""
        assert self._outgoing is not None
        self._outgoing.filled()
        header = Header(
            kind=kind,
            generation=self.generation,
            step=step,
            piece=piece,
            coverage=coverage,
            length=size,
            shared=True,
        )
        return self._issue(_QueuedFrame([memoryview(header.pack())]))

    def _issue(self, frame: _QueuedFrame) -> int:
        """Assign the next ticket to a frame, and send it now or queue it for the sender thread."""
        if self._deferred:
            frame.parts.insert(0, memoryview(self._deferred))
            self._deferred = b""
        self.issued += 1
        frame.ticket = self.issued

        with self._cv:
            if self._aborted:
                raise LinkBroken(self.side, "aborted")
            is_idle = not self._queue and self.done == frame.ticket - 1
            if is_idle and self._try_send(frame):
                self.done = frame.ticket
                return frame.ticket
            self._queue.append(frame)
            if self._sender is None:
                sender = threading.Thread(
                    target=self._run, name=f"ring-send-{self.side}", daemon=True
                )
                sender.start()
                self._sender = sender  # `close` cannot join a thread that has failed to start.
            self._cv.notify_all()
        return frame.ticket

    def _try_send(self, frame: _QueuedFrame) -> bool:
        """Send what fits without blocking, and return whether the whole frame was sent."""
        if not self._copy_to_shared_memory(frame):
            return False
        try:
            sent = self._sock.sendmsg(frame.parts, (), socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError as error:
            raise LinkBroken(self.side, _format_error(error)) from error
        frame.parts = _skip(frame.parts, sent)
        return not frame.parts

    def _copy_to_shared_memory(self, frame: _QueuedFrame) -> bool:
        """Copy the frame's shared-memory payload, if it has one, to a free chunk.

        Return False if no chunk is free.
        """
        if frame.shared_payload is None:
            return True
        assert self._outgoing is not None
        place = self._outgoing.chunk(frame.shared_payload.nbytes)
        if place is None:
            return False
        place[:] = np.frombuffer(frame.shared_payload, np.uint8)
        self._outgoing.filled()
        frame.shared_payload = None
        return True

    def _run(self) -> None:
        """Send the queued frames on the sender thread until the link is aborted or fails."""
        while True:
            with self._cv:
                while not self._queue and not self._aborted:
                    self._cv.wait()
                if self._aborted:
                    return
                frame = self._queue[0]

            try:
                while not self._copy_to_shared_memory(frame):
                    assert self._outgoing is not None
                    self._outgoing.wait(self._sock)
                while frame.parts:
                    frame.parts = _skip(frame.parts, self._sock.sendmsg(frame.parts))
            except OSError as error:
                if not self._aborted:
                    self.failure = _format_error(error)
                self.abort()
                self._on_error()
                return

            with self._cv:
                if not self._queue:  # The link was aborted during the send.
                    return
                self._queue.popleft()
                self.done = frame.ticket
                self._cv.notify_all()

    # Receiving

    @contextlib.contextmanager
    def spinning(self, seconds: float) -> Iterator[None]:
        """Poll for up to `seconds` before sleeping, because waking an idle CPU is slow."""
        self._spin_seconds = seconds
        try:
            yield
        finally:
            self._spin_seconds = 0.0

    def _spin(self) -> None:
        if self._aborted or self.has_buffered_input:
            return
        poll = select.poll()
        deadline = time.monotonic() + self._spin_seconds
        poll.register(self._sock, select.POLLIN)
        while not poll.poll(0) and time.monotonic() < deadline:
            os.sched_yield()  # The peer may be waiting for this CPU.

    def receive_header(self) -> Header:
        """Receive the next frame header from the ring neighbor.

        Raises `LinkBroken` if the neighbor has finished.
        """
        if self._spin_seconds:
            self._spin()
        self._receive(memoryview(self._header))
        try:
            header = frames.unpack(self._header)
        except WireError as error:
            raise LinkBroken(self.side, str(error)) from error

        if header.generation != self.generation:
            raise LinkBroken(
                self.side,
                f"received a frame of generation {header.generation} in generation "
                f"{self.generation}",
            )
        if header.kind is Kind.BYE:
            raise LinkBroken(self.side, "finished", orderly=True)
        if header.shared:
            can_share = self._incoming is not None and shared_memory.fits(header.length)
            if not can_share:
                raise LinkBroken(self.side, f"protocol: {header} is invalid for shared memory")

        self._payload_is_shared = header.shared
        self._payload_checksum = header.check
        return header

    def receive_into(self, view: memoryview) -> None:
        """Receive the current frame's payload into `view`, which must have the payload's size."""
        if not self._payload_is_shared:
            self._receive_checked(view)
            return
        assert self._incoming is not None
        np.frombuffer(view, np.uint8)[:] = self._incoming.payload(view.nbytes)
        self.release()

    def receive_payload(self, header: Header) -> bytes:
        """Receive the current frame's payload and return a copy."""
        data = bytearray(header.length)
        self.receive_into(memoryview(data))
        return bytes(data)

    def borrow_payload(self, fallback: Buffer) -> Buffer:
        """Receive the payload into `fallback`, or borrow it from shared memory.

        A borrowed payload is read-only, and is valid until `release`.
        """
        if self._incoming is not None and self._payload_is_shared:
            return self._incoming.payload(fallback.nbytes)
        self._receive_checked(fallback.data)
        return fallback

    def release(self) -> None:
        """Release the shared-memory buffer from `borrow_payload`, for the sender to reuse."""
        if self._incoming is not None and self._payload_is_shared:
            self._payload_is_shared = False
            self._incoming.release()

    def _receive_checked(self, view: memoryview) -> None:
        self._receive(view)
        if frames.payload_checksum(view) != self._payload_checksum:
            raise LinkBroken(self.side, "a payload was corrupted in transit")

    def _receive(self, view: memoryview) -> None:
        while view.nbytes:
            try:
                count = self._sock.recv_into(view, view.nbytes, socket.MSG_WAITALL)
            except OSError as error:
                raise self._receive_error(_format_error(error)) from error
            if count == 0:
                raise self._receive_error("closed by the peer")
            view = view[count:]

    def _receive_error(self, reason: str) -> LinkBroken:
        if self._aborted:
            return LinkBroken(self.side, "aborted")
        return LinkBroken(self.side, reason)

    # Closing

    def bye(self, step: int) -> None:
        """Notify the ring neighbor, after all queued frames, that this worker has finished.

        Errors are ignored.
        """
        with contextlib.suppress(LinkBroken):
            self.send(Kind.BYE, step, 0, 0)
            self.drain(_BYE_TIMEOUT)

    def fileno(self) -> int:
        """Return the socket's descriptor, or -1 after `close`.

        Check `has_buffered_input` before polling for input.
        """
        return self._sock.fileno()

    def interrupt(self) -> None:
        """Interrupt a blocked receive without notifying the peer."""
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RD)

    def drain(self, seconds: float) -> bool:
        """Wait until all queued frames are written to the socket.

        Returns False on timeout or after `abort`.
        """
        with self._cv:
            in_time = self._cv.wait_for(lambda: self._aborted or not self._queue, seconds)
            return in_time and not self._aborted

    def abort(self) -> None:
        """Shut down the link, so that blocked calls raise `LinkBroken`.

        This method is thread-safe and idempotent.
        """
        self._aborted = True
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        with self._cv:
            self._queue.clear()
            self._cv.notify_all()

    def close(self) -> None:
        """Abort the link, join the sender thread and close the descriptors.

        Thread-safe and idempotent.
        """
        self.abort()
        with self._cv:
            if self._freed:
                # Closing a descriptor twice could close an unrelated file that has reused its
                # number.
                return
            self._freed = True

        if self._sender is not None and self._sender is not threading.current_thread():
            self._sender.join()
        self._sock.close()
        for end in (self._outgoing, self._incoming):
            if end is not None:
                end.close()
        self.closed = True


@dataclasses.dataclass(slots=True)
class _QueuedFrame:
    """A queued frame: its unsent buffers, and any payload to copy to shared memory first."""

    parts: list[memoryview]
    shared_payload: memoryview | None = None
    ticket: int = 0


def _configure(sock: socket.socket) -> None:
    sock.settimeout(None)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    # Setting a buffer size disables autotuning, and most systems cap it at 208 KiB, too little for
    # high latency.
    if not tcp.has_high_latency(sock):
        for option in (socket.SO_SNDBUF, socket.SO_RCVBUF):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, option, SOCKET_BUFFER)

    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in KEEPALIVE.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _skip(parts: list[memoryview], count: int) -> list[memoryview]:
    """Return the buffers without their first `count` bytes."""
    rest = []
    for part in parts:
        if count >= part.nbytes:
            count -= part.nbytes
        else:
            rest.append(part[count:])
            count = 0
    return rest


def _format_error(error: OSError) -> str:
    return f"{error.strerror or type(error).__name__} (errno {error.errno})"

"""A threaded TCP proxy that resets, stalls or corrupts the data that a member sends to its
clients.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading

import msgspec

from reknit.events import Member


class FaultProxy:
    """Forwards connections to one member and injects faults into the member's replies.

    Attributes:
        member: The member with the proxy's address. Give this to clients.
        flip_at: Offset of a reply byte to corrupt once, or -1. The handshake takes fewer than 400
            bytes.
        stop_at: Number of reply bytes after which forwarding stalls, or -1 for no limit.
        passed: Largest number of reply bytes forwarded on any connection.
        flipped: Whether a byte has been corrupted.
        calls: Number of accepted connections.
    """

    def __init__(self, member: Member) -> None:
        self._target = member.address.rpartition(":")
        self._server = socket.create_server(("127.0.0.1", 0))
        self.member = msgspec.structs.replace(
            member, address=f"127.0.0.1:{self._server.getsockname()[1]}"
        )
        self.flip_at = -1
        self.stop_at = -1
        self.passed = 0
        self.flipped = False
        self.calls = 0
        self._unblocked = threading.Event()
        self._socks: list[socket.socket] = []
        self._threads: list[threading.Thread] = []
        self._closed = False
        self._start(self._accept)

    def cut(self) -> None:
        """Reset all connections."""
        for sock in list(self._socks):
            with contextlib.suppress(OSError):
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
        self._unblocked.set()

    def close(self) -> None:
        self._closed = True
        with contextlib.suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)
        self._server.close()
        self._threads[0].join(10)
        self.cut()
        for thread in self._threads:
            thread.join(10)
        for sock in self._socks:
            sock.close()

    def _start(self, target, *args) -> None:
        thread = threading.Thread(target=target, args=args, daemon=True)
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while not self._closed:
            try:
                caller, _ = self._server.accept()
                member = socket.create_connection((self._target[0], int(self._target[2])))
            except OSError:
                continue
            self.calls += 1
            self._socks += [caller, member]
            self._start(self._forward, caller, member, False)
            self._start(self._forward, member, caller, True)

    def _forward(self, source: socket.socket, sink: socket.socket, inject_faults: bool) -> None:
        at = 0
        with contextlib.suppress(OSError):
            while data := bytearray(source.recv(1 << 16)):
                if inject_faults:
                    if 0 <= self.stop_at < at + len(data):
                        sink.sendall(data[: max(0, self.stop_at - at)])
                        self.passed = max(self.passed, self.stop_at)
                        self._unblocked.wait()
                        break
                    if 0 <= self.flip_at - at < len(data) and not self.flipped:
                        data[self.flip_at - at] ^= 4
                        self.flipped = True
                sink.sendall(data)
                at += len(data)
                if inject_faults:
                    self.passed = max(self.passed, at)
        for sock in (source, sink):
            with contextlib.suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)

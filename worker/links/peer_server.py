"""A member's side of connections beside the ring: one thread each, until it is closed."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING

from . import peer_connection

if TYPE_CHECKING:  # agents use this file too, and do without numpy
    from .listener import Listener

_MOST = 256
"""Connections of one purpose at a time: who comes then asks another member."""


class SideServer:
    """Serves all connections of one purpose; `serve` gets each on a thread of its own."""

    def __init__(self, purpose: str, serve: Callable[[socket.socket], None]) -> None:
        self._purpose, self._serve = purpose, serve
        self._lock = threading.Lock()
        self._served: dict[threading.Thread, socket.socket] = {}
        self._closed = False

    def arrived(self, listener: Listener) -> None:
        """Serve every such connection that waits at the listener."""
        while (taken := listener.take_any(self._purpose)) is not None:
            thread = threading.Thread(target=self._run, args=(taken[1],), name=f"ring-{self._purpose}", daemon=True)
            with self._lock:
                if self._closed or len(self._served) >= _MOST:
                    taken[1].close()
                    continue
                self._served[thread] = taken[1]
                thread.start()

    def close(self) -> None:
        """End all connections and their threads."""
        with self._lock:
            self._closed = True
            served = dict(self._served)
        for sock in served.values():
            peer_connection.shutdown(sock)
        for thread in served:
            thread.join()

    def _run(self, sock: socket.socket) -> None:
        try:
            with sock, contextlib.suppress(OSError, peer_connection.Broken, KeyError, TypeError, ValueError):
                sock.settimeout(peer_connection.SILENCE)
                self._serve(sock)
        finally:
            with self._lock:
                self._served.pop(threading.current_thread(), None)

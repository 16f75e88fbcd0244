"""Answers learners that ask for the state: one thread a connection, the copy itself is made by the main thread.

    learner -> {at_least}                                the state at the beginning of this step, or of a later one
    member  -> {at}, twice a second until it is there
            -> {cannot}                                  why not
            or {never}                                   why nobody can: the state does not travel
            or {step, chain, layout, ledger, script, size}, the bytes, {hash}

`hash` is xxh3-128 over the encoded layout and the bytes. A copy is kept while anyone fetches it, so who asks meanwhile
gets the same one.
"""

from __future__ import annotations

import socket
import time
import weakref
from collections.abc import Callable

import xxhash

from reknit.worker.links import peer_connection
from reknit.worker.links.peer_connection import SideServer
from reknit.worker.process.cpu_priority import stand_back
from reknit.worker.ring.copy_requests import CopyWanted, StateCopy
from reknit.worker.ring.thread_exchange import Exchange


class _Cannot(Exception):
    """There will be no copy here; its only argument is what the learner is told."""


class StateServer(SideServer):
    """Serves the state to learners.

    `ready` is called, on a serving thread, before a copy is asked for, to touch memory for it; what it returns is kept
    until the learner is served.
    """

    def __init__(self, shared: Exchange, ready: Callable[[], object] = lambda: None) -> None:
        super().__init__("state", self._teach)
        self._shared = shared
        self._ready = ready
        self._kept: weakref.WeakSet[StateCopy] = weakref.WeakSet()

    def _teach(self, sock: socket.socket) -> None:
        stand_back()
        at_least = int(peer_connection.receive(sock, 4096)["at_least"])
        try:
            copy = self._find(at_least) or self._made(sock, at_least)
        except _Cannot as error:
            peer_connection.send(sock, error.args[0])
        else:
            _send(sock, copy)

    def _find(self, at_least: int) -> StateCopy | None:
        with self._lock:
            return next((copy for copy in self._kept if copy.step >= at_least), None)

    def _made(self, sock: socket.socket, at_least: int) -> StateCopy:
        """Wait until the main thread has made a copy."""
        shared, wanted = self._shared, CopyWanted(at_least)
        memory = self._ready()  # noqa: F841 - held, not read
        said = time.monotonic()
        shared.copies.ask(wanted)
        try:
            while True:
                with shared.cv:
                    if wanted.done is not None:
                        break
                    self._check(wanted)
                    shared.cv.wait(max(0.0, said + peer_connection.ALIVE - time.monotonic()))
                if time.monotonic() >= said + peer_connection.ALIVE:
                    if peer_connection.pending(sock):
                        raise peer_connection.Broken("the learner has gone on")
                    peer_connection.send(sock, {"at": shared.main_step or 0})
                    said = time.monotonic()
        finally:
            shared.copies.withdraw(wanted)
        with self._lock:
            self._kept.add(wanted.done)
        return wanted.done

    def _check(self, wanted: CopyWanted) -> None:
        """Raise `_Cannot` if the copy will never be there."""
        shared = self._shared
        if shared.closed:
            raise _Cannot({"cannot": "the session is over"})
        if wanted.failed:
            raise _Cannot({"never" if wanted.never else "cannot": wanted.failed})
        if wanted.begun:
            return
        if shared.main_step is None or shared.learning:
            raise _Cannot({"cannot": "has no state itself"})
        if shared.main_step >= shared.total and shared.main_step < wanted.at_least:
            raise _Cannot({"cannot": f"has ended at step {shared.main_step}"})


def _send(sock: socket.socket, copy: StateCopy) -> None:
    head = {"step": copy.step, "chain": copy.chain, "layout": copy.layout, "ledger": copy.ledger, "script": copy.script}
    peer_connection.send(sock, head | {"size": len(copy.memory)})
    digest = xxhash.xxh3_128(copy.layout)
    for at in range(0, len(copy.memory), peer_connection.SLICE):
        piece = copy.memory[at : at + peer_connection.SLICE]
        peer_connection.send_bytes(sock, piece)
        digest.update(piece)
    peer_connection.send(sock, {"hash": digest.digest()})

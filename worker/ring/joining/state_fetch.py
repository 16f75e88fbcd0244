"""How a learner gets the state while the run goes on: from one member, then another, until a copy fits."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Sequence

import xxhash

from reknit.events import Member
from reknit.runtime import log
from reknit.runtime.errors import WireError
from reknit.runtime.large_buffers import anonymous
from reknit.worker.links import peer_connection
from reknit.worker.links.mutual_tls import MutualTls
from reknit.worker.links.peer_authentication import Hello, Refused
from reknit.worker.links.peer_connection import Broken
from reknit.worker.process.cpu_priority import stand_back
from reknit.worker.ring.copy_requests import StateCopy
from reknit.worker.ring.thread_exchange import Exchange

_RETRY = 0.1
_MOST_HEAD = 1 << 31  # bytes; the script's variables are in it, and may hold a copy of the model
_PATIENCE = 20.0
"""Seconds that a member may take to come to the step; then another one is asked."""
_log = log.get("learning")


class NoStateTravels(Broken):
    """The state of this run cannot be sent, by nobody."""


class Fetcher:
    """Fetches the state in the background, until a copy has been taken in.

    `unfit` is called, with locks held, when a copy does not fit the chain of the results: it must only make a note.
    """

    def __init__(self, shared: Exchange, *, unfit: Callable[[], object] = lambda: None) -> None:
        self._shared = shared
        self._unfit = unfit
        self._cv = threading.Condition()
        self._members: tuple[Member, ...] = ()
        self._generation = 0
        self._wanted: int | None = None
        self._chains: dict[int, int] = {}
        self._ahead: StateCopy | None = None
        self._sock: socket.socket | None = None
        self._thread: threading.Thread | None = None
        self._closed = False
        self.failures: list[str] = []  # what went wrong lately, for logs and tests

    def teachers(self, members: Sequence[Member], generation: int) -> None:
        """Who has the state now; a transfer under way goes on."""
        with self._cv:
            self._members, self._generation = tuple(members), generation
            self._cv.notify_all()

    def fetch(self, at_least: int, chain: int | None = None) -> None:
        """Get the state of this step or a later one; `chain`, if known, is the result chain before it."""
        with self._cv:
            self._closed = False
            self._wanted = at_least
            self._chains = {} if chain is None else {at_least: chain}
            self._ahead = None
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="ring-learn", daemon=True)
                self._thread.start()
            self._cv.notify_all()

    def forget(self) -> None:
        """What was to be fetched is not needed any more."""
        with self._cv:
            self._wanted = self._ahead = None
            self._chains = {}
            peer_connection.shutdown(self._sock)
            self._cv.notify_all()

    def chain_after(self, step: int, chain: int) -> None:
        """The result of `step` has come, and this is the result chain after it: a copy must fit it."""
        with self._cv:
            if self._wanted is None:
                return
            self._chains[step + 1] = chain
            if self._ahead is not None and self._ahead.step <= step + 1:
                copy, self._ahead = self._ahead, None
                self._accept(copy)

    def stop(self) -> None:
        """End the thread and its connection; `fetch` may begin again."""
        with self._cv:
            self._closed = True
            thread, self._thread = self._thread, None
            self.forget()
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    # ------------------------------------------------------------------------------------- the fetcher's thread

    def _run(self) -> None:
        stand_back()
        turn = 1  # beside the member whose feed a candidate reads
        while True:
            with self._cv:
                while not self._closed and (self._wanted is None or self._ahead is not None or not self._members):
                    self._cv.wait()
                if self._closed or self._wanted is None:
                    return
                teacher = peer_connection.spread(self._members, self._shared.worker, turn)[0]
                at_least, generation = self._wanted, self._generation
            try:
                self._receive(teacher, generation, at_least)
            except NoStateTravels as error:
                self._shared.refuse(f"the run's state cannot be taken over: {error}")
                return
            except (Refused, OSError, Broken, WireError, KeyError, TypeError, ValueError, OverflowError) as error:
                turn += 1
                self._note(f"{teacher.worker}: {type(error).__name__}: {error}")
                with self._cv:
                    if not self._given_up():
                        self._cv.wait(_RETRY)

    def _receive(self, teacher: Member, generation: int, at_least: int) -> None:
        copy = self._ask(teacher, generation, at_least)
        with self._cv:
            self._accept(copy)

    def _ask(self, teacher: Member, generation: int, at_least: int) -> StateCopy:
        """One transfer, as `state_server` answers it."""
        shared, context = self._shared, self._shared.context
        greeting = Hello(context.job, "state", generation, shared.worker, shared.incarnation, teacher.worker)
        with peer_connection.connect(
            teacher, greeting, context.secret, given_up=self._given_up, made=self._made, tls=MutualTls.of(context)
        ) as sock:
            peer_connection.send(sock, {"at_least": at_least})
            asked = time.monotonic()
            while "at" in (answer := peer_connection.receive(sock, _MOST_HEAD)):
                if time.monotonic() > asked + _PATIENCE:  # a paused run, whose last result others may have
                    raise Broken(f"stands at step {answer['at']}, {at_least} was asked for")
            if "never" in answer:
                raise NoStateTravels(str(answer["never"]))
            if "cannot" in answer:
                raise Broken(str(answer["cannot"]))
            layout, size = b"" + answer["layout"], int(answer["size"])
            memory = memoryview(anonymous(size))[:size]
            digest = xxhash.xxh3_128(layout)
            peer_connection.receive_into(sock, memory, digest.update)
            if peer_connection.receive(sock)["hash"] != digest.digest():
                raise Broken("the bytes do not fit their hash")
            ledger, script = b"" + answer["ledger"], b"" + answer["script"]
            return StateCopy(int(answer["step"]), int(answer["chain"]), layout, memory, ledger, script)

    def _given_up(self) -> bool:
        return self._closed or self._wanted is None

    def _made(self, sock: socket.socket) -> None:
        with self._cv:
            self._sock = sock
            if self._given_up():
                peer_connection.shutdown(sock)

    def _accept(self, copy: StateCopy) -> None:
        """Take a copy in if it is late enough and fits the result chain; with the lock."""
        if self._wanted is None or copy.step < self._wanted:
            return
        chain = self._chains.get(copy.step)
        if self._chains and chain is None:
            self._ahead = copy  # the feed has yet to come so far
        elif chain is not None and chain != copy.chain:
            self._note(f"result chain {copy.chain:016x} before step {copy.step}, {chain:016x} was due")
            self._unfit()
        elif self._shared.take_in(copy):
            self._wanted, self._chains = None, {}
            _log.debug("state received", step=copy.step, mb=len(copy.memory) // 10**6)

    def _note(self, why: str) -> None:
        self.failures = [*self.failures[-15:], why]
        _log.debug("state not received", why=why)

"""Transfers a copy of the state from a member to a syncing worker while the run continues.

    client -> {at_least}    Send the state at the start of this step or of a later one.
    server -> {at}          The server's current step, sent twice a second until the copy is ready.
    server -> {cannot}      The reason why this member cannot provide a copy.
           or {never}       The reason why no member can, because the state cannot be serialized.
           or {step, chain, layout, ledger, script, size}, the bytes, {hash}

`chain` is the rolling hash of all results before `step`. `hash` is the xxh3-128 of the encoded
layout and the bytes. `ledger` holds the ledger records that may not be stored yet, and `script` is
the position in a data stream. Concurrent requests share one copy.
"""

from __future__ import annotations

import dataclasses
import socket
import threading
import time
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import xxhash
from reknit.network.links.peer_authentication import Hello, Refused

from reknit._utils import log
from reknit._utils.errors import WireError
from reknit._utils.large_buffers import anonymous
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_connection import Broken, SideServer
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import CopyRequest, StateCopy
from reknit.worker.ring.runtime.driver import RingDriver

# The size limit of a message that carries no state.
MAX_REQUEST_BYTES = 4096
# The number of errors that a client keeps for diagnostics.
MAX_FAILURES_KEPT = 16
_RETRY_DELAY = 0.1
# The header includes serialized values, which may be as large as the model.
_MAX_HEADER_BYTES = 1 << 31
# Seconds that a source has to provide a copy before the next source is tried. For sources that have
# reached the requested step, the limit doubles each time that one of them exceeds it.
_SOURCE_TIMEOUT = 20.0

# After these errors, the client tries the next source.
_CONNECTION_ERRORS = (Refused, OSError, Broken)
_MALFORMED_REPLY_ERRORS = (WireError, KeyError, TypeError, ValueError, OverflowError)
_SOURCE_ERRORS = _CONNECTION_ERRORS + _MALFORMED_REPLY_ERRORS

_log = log.get("learning")


class _Unavailable(Exception):
    """Raised when this worker cannot provide its training state.

    Attributes:
        reason: The explanation for the requester.
        is_permanent: Whether no other worker can provide the state either.
    """

    def __init__(self, reason: str, *, is_permanent: bool = False) -> None:
        super().__init__(reason)
        self.reason = reason
        self.is_permanent = is_permanent


class StateServer(SideServer):
    """Sends copies of the training state to syncing workers, with one thread for each connection.

    Args:
        prepare: Called on the serving thread to map the memory for a copy. Its result is kept until
            the copy is made.
    """

    def __init__(self, driver: RingDriver, prepare: Callable[[], object] = lambda: None) -> None:
        super().__init__("state", self._serve_copy)
        self._driver = driver
        self._prepare = prepare
        # The copies that are still in use, which further clients can share.
        self._copies: weakref.WeakSet[StateCopy] = weakref.WeakSet()
        self._copies_lock = threading.Lock()

    def _serve_copy(self, sock: socket.socket) -> None:
        lower_thread_priority()
        min_step = int(peer_connection.receive(sock, MAX_REQUEST_BYTES)["at_least"])
        try:
            copy = self._find(min_step)
            if copy is None:
                copy = self._wait_for_copy(sock, min_step)
        except _Unavailable as error:
            kind = "never" if error.is_permanent else "cannot"
            peer_connection.send(sock, {kind: error.reason})
        else:
            _send_copy(sock, copy)

    def _find(self, min_step: int) -> StateCopy | None:
        with self._copies_lock:
            return next((copy for copy in self._copies if copy.step >= min_step), None)

    def _wait_for_copy(self, sock: socket.socket, min_step: int) -> StateCopy:
        """Request a copy from the training thread, and send keepalives until it is ready."""
        driver = self._driver
        request = CopyRequest(min_step)
        memory = self._prepare()  # noqa: F841 - The reference keeps the memory mapped.
        last_sent = time.monotonic()
        driver.handle_event(ev.CopyRequested(request))
        try:
            while True:
                with driver.lock:
                    if request.copy is not None:
                        break
                    self._raise_if_unavailable(request)
                    driver.wait(
                        max(0.0, last_sent + peer_connection.KEEPALIVE_INTERVAL - time.monotonic())
                    )
                if time.monotonic() >= last_sent + peer_connection.KEEPALIVE_INTERVAL:
                    if peer_connection.pending(sock):
                        raise peer_connection.Broken("the joining worker no longer needs the state")
                    peer_connection.send(sock, {"at": driver.state.training_step or 0})
                    last_sent = time.monotonic()
        finally:
            driver.handle_event(ev.CopyRequestWithdrawn(request))
        with self._copies_lock:
            self._copies.add(request.copy)
        return request.copy

    def _raise_if_unavailable(self, request: CopyRequest) -> None:
        """Raise `_Unavailable` if the copy cannot be provided. The driver's lock must be held."""
        driver = self._driver
        if driver.state.closed:
            raise _Unavailable("this worker is shutting down")
        if request.error:
            raise _Unavailable(request.error, is_permanent=request.permanent)
        if request.started:
            return
        if driver.state.training_step is None or driver.state.syncing:
            raise _Unavailable("this worker has no training state to send")
        has_finished = driver.state.training_step >= driver.state.total
        is_too_old = driver.state.training_step < request.min_step
        if has_finished and is_too_old:
            raise _Unavailable(f"stopped training at step {driver.state.training_step}")


def _send_copy(sock: socket.socket, copy: StateCopy) -> None:
    header = {
        "step": copy.step,
        "chain": copy.chain,
        "layout": copy.layout,
        "ledger": copy.ledger,
        "script": copy.script,
    }
    peer_connection.send(sock, header | {"size": len(copy.memory)})
    digest = xxhash.xxh3_128(copy.layout)
    for offset in range(0, len(copy.memory), peer_connection.SLICE_BYTES):
        part = copy.memory[offset : offset + peer_connection.SLICE_BYTES]
        peer_connection.send_bytes(sock, part)
        digest.update(part)
    peer_connection.send(sock, {"hash": digest.digest()})


def _receive_copy(sock: socket.socket, header: dict[str, Any]) -> StateCopy:
    """Receive the bytes that follow the header of a copy, and verify their hash."""
    layout = _require_bytes(header["layout"])
    size = int(header["size"])
    memory = memoryview(anonymous(size))[:size]

    digest = xxhash.xxh3_128(layout)
    peer_connection.receive_into(sock, memory, digest.update)
    if peer_connection.receive(sock)["hash"] != digest.digest():
        raise Broken("the received state does not match its hash")

    return StateCopy(
        step=int(header["step"]),
        chain=int(header["chain"]),
        layout=layout,
        memory=memory,
        ledger=_require_bytes(header["ledger"]),
        script=_require_bytes(header["script"]),
    )


def _require_bytes(value: object) -> bytes:
    if not isinstance(value, bytes):
        raise TypeError(f"expected bytes, got {type(value).__name__}")
    return value


class StateNotSerializable(Broken):
    """Raised when the training state cannot be serialized, so that no worker can send it."""


@dataclasses.dataclass(slots=True)
class _FetchRequest:
    """The state that a `StateFetcher` is looking for."""

    min_step: int
    verify: bool  # Whether a copy must match `chains`.
    chains: dict[int, int]  # The expected rolling hash before each step.
    early_copy: StateCopy | None = None  # A copy that is ahead of `chains`.


class StateFetcher:
    """Fetches the training state in the background, trying each peer until a copy is accepted.

    Call `set_sources` and `fetch`. The thread then works until a copy is accepted or `cancel` is
    called, and exits in `stop`.

    A worker that is catching up passes a rolling hash to `fetch`, to verify that the copy belongs
    to the same history as its stream of results. The two arrive independently. For example, the
    state before step 105 may arrive when the stream has only reached step 102. That copy is kept
    as `early_copy` until `record_chain_after` supplies the hash after step 104. No outcome
    requires waking the thread:

    * The protocol accepts the copy, which completes the request.
    * The hashes differ, so `on_mismatch` is called.
    * The protocol declines the copy, because the catch-up has ended or restarted. The caller must
      call `fetch` for each restart.

    `_condition` guards changes to the request, the sources, the socket and the thread, and is
    acquired before the driver's lock. `_cancelled` polls without it. Only the fetcher thread uses
    `_slow_copies`, and `failures` is replaced instead of mutated.

    Args:
        on_mismatch: Called if a copy does not match the rolling hash. It must cause a new `fetch`
            or a `cancel`. Locks are held, so it must not block.
    """

    def __init__(
        self, driver: RingDriver, *, on_mismatch: Callable[[], object] = lambda: None
    ) -> None:
        self._driver = driver
        self._on_mismatch = on_mismatch
        self._condition = threading.Condition()
        self._sources: tuple[Member, ...] = ()
        self._generation = 0
        self._request: _FetchRequest | None = None  # None while no state is needed.
        self._sock: socket.socket | None = None
        self._thread: threading.Thread | None = None
        self._is_stopped = False
        # The number of sources that had reached the step, but did not finish their copy in time.
        self._slow_copies = 0
        self.failures: list[str] = []  # The latest errors, for diagnostics.

    def set_sources(self, members: Sequence[Member], generation: int) -> None:
        """Set the workers from which the training state can be fetched.

        A transfer in progress continues.
        """
        with self._condition:
            self._sources = tuple(members)
            self._generation = generation
            self._condition.notify_all()

    def fetch(self, min_step: int, chain: int | None = None) -> None:
        """Start fetching the state of `min_step` or later.

        `chain` is the rolling hash before that step, if known.
        """
        with self._condition:
            self._is_stopped = False
            chains = {} if chain is None else {min_step: chain}
            self._request = _FetchRequest(min_step, verify=chain is not None, chains=chains)
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="state-fetch", daemon=True)
                self._thread.start()
            self._condition.notify_all()

    def cancel(self) -> None:
        """Cancel the transfer of the training state that is in progress, if any."""
        with self._condition:
            self._request = None
            peer_connection.shutdown(self._sock)
            self._condition.notify_all()

    def record_chain_after(self, step: int, chain: int) -> None:
        """Record the rolling hash after `step`, against which a fetched state is verified."""
        with self._condition:
            request = self._request
            if request is None:
                return
            request.chains[step + 1] = chain
            copy = request.early_copy
            if copy is not None and copy.step <= step + 1:
                # The thread is not notified, because only a new `fetch` needs another download.
                request.early_copy = None
                self._verify_and_offer(copy)

    def stop(self) -> None:
        """Stop the thread that fetches the training state.

        `fetch` can be called again afterwards.
        """
        with self._condition:
            self._is_stopped = True
            thread = self._thread
            self._thread = None
            self.cancel()
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    # ------------------------------------------------------------------------------- Fetcher thread

    def _run(self) -> None:
        lower_thread_priority()
        turn = 1  # Start with another member than the one that serves the catch-up stream.
        while True:
            with self._condition:
                while not self._is_stopped and self._is_idle():
                    self._condition.wait()
                if self._is_stopped or self._request is None:
                    return
                source = peer_connection.spread(self._sources, self._driver.worker, turn)[0]
                min_step = self._request.min_step
                generation = self._generation
            try:
                self._try_source(source, generation, min_step)
            except StateNotSerializable as error:
                self._driver.refuse(f"failed to fetch the training state: {error}")
                return  # The refusal ends this worker, so no further fetch is needed.
            except _SOURCE_ERRORS as error:
                turn += 1
                self._record_failure(f"{source.worker}: {type(error).__name__}: {error}")
                with self._condition:
                    if not self._cancelled():
                        self._condition.wait(_RETRY_DELAY)

    def _is_idle(self) -> bool:
        return self._request is None or self._request.early_copy is not None or not self._sources

    def _try_source(self, source: Member, generation: int, min_step: int) -> None:
        copy = self._download(source, generation, min_step)
        with self._condition:
            self._verify_and_offer(copy)

    def _download(self, source: Member, generation: int, min_step: int) -> StateCopy:
        """Download a copy of the training state from one peer, verify its hash, and return it."""
        driver = self._driver
        context = self._driver.context
        hello = Hello(
            context.job, "state", generation, driver.worker, driver.state.incarnation, source.worker
        )
        with peer_connection.connect(
            source,
            hello,
            context.secret,
            cancelled=self._cancelled,
            on_socket=self._on_connected,
            tls=MutualTls.of(context),
        ) as sock:
            peer_connection.send(sock, {"at_least": min_step})
            requested_at = time.monotonic()
            while "at" in (reply := peer_connection.receive(sock, _MAX_HEADER_BYTES)):
                self._check_progress(int(reply["at"]), min_step, time.monotonic() - requested_at)
            if "never" in reply:
                raise StateNotSerializable(str(reply["never"]))
            if "cannot" in reply:
                raise Broken(str(reply["cannot"]))
            return _receive_copy(sock, reply)

    def _check_progress(self, source_step: int, min_step: int, waited: float) -> None:
        """Raise `Broken` if a different source should be tried after `waited` seconds."""
        if source_step < min_step:
            if waited > _SOURCE_TIMEOUT:  # In a paused run, other members may be further ahead.
                raise Broken(f"is at step {source_step}, but step {min_step} was requested")
        elif waited > _SOURCE_TIMEOUT * 2**self._slow_copies:
            # The source may be stuck, or the state may be large, so the next source gets more time.
            self._slow_copies += 1
            raise Broken(f"did not copy its state within {waited:.0f} s")

    def _cancelled(self) -> bool:
        return self._is_stopped or self._request is None

    def _on_connected(self, sock: socket.socket) -> None:
        with self._condition:
            self._sock = sock
            if self._cancelled():
                peer_connection.shutdown(sock)

    def _verify_and_offer(self, copy: StateCopy) -> None:
        """Drop, defer, reject or deliver a fetched state. `_condition` must be held.

        A copy is dropped if it is unwanted or too old, deferred if its expected rolling hash is not
        known yet, and rejected if that hash differs. Otherwise it is offered to the protocol.
        The request stays open unless the protocol accepts the copy.
        """
        request = self._request
        if request is None or copy.step < request.min_step:
            return

        chain = request.chains.get(copy.step)
        if request.verify and chain is None:
            request.early_copy = copy  # The catch-up stream has not reached that step yet.
        elif chain is not None and chain != copy.chain:
            self._record_failure(
                f"the rolling hash before step {copy.step} is {copy.chain:016x}, expected "
                f"{chain:016x}"
            )
            self._on_mismatch()
        elif self._driver.offer_state(copy):
            self._request = None
            _log.debug("state received", step=copy.step, mb=len(copy.memory) // 10**6)

    def _record_failure(self, reason: str) -> None:
        self.failures = [*self.failures, reason][-MAX_FAILURES_KEPT:]
        _log.debug("failed to receive the training state", why=reason)

"""Lets a worker outside the ring catch up with a run, from a stream of its results and a copy of its state.

One thread reads the catch-up stream of one member. Another thread fetches the state of a step that
is not earlier than the first streamed result. If the source fails, the stream of another member
continues after the last result. If that would leave a gap, or if too many results wait to be
applied, the client starts over with a new copy of the state.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from reknit._utils import log, msgpack_codec
from reknit._utils.errors import WireError
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.network.links.mutual_tls import MutualTls
from reknit.network.links.peer_authentication import Hello, Refused
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.step_agreement import Committed
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.driver import RingDriver

from .catch_up_server import BacklogLimit, client_backlog_limit
from .state_transfer import StateFetcher

_RETRY_DELAY = 0.1
_MAX_GAPS = 4
"""The number of workers that are asked to resume the stream of results before the client starts
over.
"""
_MAX_BACKOFF = 30.0
_BACKOFF_RESET = 60.0
"""Seconds after which a restart of the catch-up no longer increases the backoff delay."""
_POLL_INTERVAL = 0.05
_log = log.get("candidate")


class _Gap(peer_connection.Broken):
    """Raised when a peer cannot resume the stream of results at the step that this worker needs next."""


class _Behind(peer_connection.Broken):
    """Raised when a joining worker has queued too many all-reduce results that it has not applied yet."""


class CatchUpClient:
    """Lets a joining worker catch up, by receiving a peer's training state and later all-reduce results.

    Only `invalidate_state` may be called while the driver's lock is held.

    Args:
        limit: Limits the results that wait to be applied. By default it depends on the free memory
            at each restart.
    """

    def __init__(self, driver: RingDriver, *, limit: BacklogLimit | None = None) -> None:
        self._driver = driver
        self._given_limit = limit
        self._limit = limit or BacklogLimit(0)
        self._condition = threading.Condition()
        self._members: tuple[Member, ...] = ()
        self._generation = 0
        self._last_step: int | None = None
        self._shape = driver.state.shape
        self._chain = 0
        self._first = 0
        self._running = False
        self._source: Member | None = None
        self._streaming = False
        self._sock: socket.socket | None = None
        self._thread: threading.Thread | None = None
        self._ended = 0
        self._ending = 0
        self._abandoned = 0
        self._turn = 0
        self._restart_times: list[float] = []
        self.failures: list[str] = []  # The latest errors, for diagnostics.
        self.restarts = 0  # How often the client has started with a new copy of the state.
        self._state_invalid = False
        self._fetcher = StateFetcher(driver, on_mismatch=self.invalidate_state)

    # ----------------------------------------------------------------------------------- Called from the ring thread

    def follow(self, members: Sequence[Member], generation: int, last_step: int | None) -> None:
        """Start or continue catching up with the run.

        Call this for each membership that excludes this worker.

        Args:
            members: The members of that generation.
            last_step: The latest result that this worker has without a gap, -1 if its initial state
                is valid, or None if it needs a copy. This is ignored if the client is already
                running.
        """
        with self._condition:
            self._generation = generation
            self._ending = 0
            if not self._running:
                self._running = True
                self._last_step, self._chain = last_step, self._driver.state.chain
                self._first = 0 if last_step is None else last_step + 1
                self._limit = self._given_limit or client_backlog_limit()
                self._ended = self._abandoned = self._turn = 0
                self._restart_times, self._state_invalid = [], False
                self._thread = threading.Thread(target=self._run, name="candidate", daemon=True)
                self._thread.start()
            self._set_members(members)
            self._fetcher.set_sources(self._members, generation)

    def wait_for_end(
        self, members: Sequence[Member], generation: int, interrupted: Callable[[], bool]
    ) -> bool:
        """Wait until this joining worker has received all results from before the generation that admits it.

        The peer that sends the results must belong to that generation, because otherwise it cannot
        know which result is the last one.

        Returns:
            False if some results are unavailable or the wait was interrupted.
        """
        with self._condition:
            self._ending = generation
            self._set_members(members)
            while self._running and self._ended < generation and self._abandoned < generation:
                if interrupted():
                    return False
                self._condition.wait(_POLL_INTERVAL)
            return self._ended >= generation

    def stop(self) -> None:
        """Stop catching up, and close all connections to peers.

        `follow` can be called again afterwards.
        """
        with self._condition:
            self._running = False
            # Otherwise a leaving source would wait for a reconnect.
            if self._streaming and self._sock is not None:
                with contextlib.suppress(OSError):
                    peer_connection.send(self._sock, {"bye": True})
            peer_connection.shutdown(self._sock)
            thread, self._thread = self._thread, None
            self._condition.notify_all()
        self._fetcher.stop()
        if thread is not None and thread is not threading.current_thread():
            thread.join()

    @property
    def source(self) -> str:
        """The ID of the peer that is streaming all-reduce results to this worker, or "" if there is none."""
        source = self._source
        return source.worker if source is not None and self._streaming else ""

    def _set_members(self, members: Sequence[Member]) -> None:
        self._members = tuple(m for m in members if m.worker != self._driver.worker)
        if self._source is not None and not self._is_member(self._source):
            peer_connection.shutdown(self._sock)
        self._condition.notify_all()

    def _is_member(self, source: Member) -> bool:
        return any(
            (m.worker, m.incarnation, m.address)
            == (source.worker, source.incarnation, source.address)
            for m in self._members
        )

    # ------------------------------------------------------------------------------------------------- Client thread

    def _run(self) -> None:
        lower_thread_priority()
        failed = gaps = 0
        while (task := self._next_task(failed)) is not None:
            order, generation, ending = task
            if not order:
                failed = 0
                continue
            try:
                self._read(order[0], generation, ending=ending)
                failed = gaps = 0
            except _Behind as error:
                self._record_failure(order[0], error)
                self._restart(str(error))
            except _Gap as error:
                self._record_failure(order[0], error)
                failed, gaps, self._turn = failed + 1, gaps + 1, self._turn + 1
                if gaps >= min(len(order), _MAX_GAPS) and not ending:
                    self._restart(str(error))
                    gaps = 0
            except (
                Refused,
                OSError,
                peer_connection.Broken,
                WireError,
                KeyError,
                TypeError,
                ValueError,
            ) as error:
                self._record_failure(order[0], error)
                failed, self._turn = failed + 1, self._turn + 1
                if self._state_invalid:
                    self._restart(
                        "the received state does not match the results from the catch-up source"
                    )
                elif failed % len(order) == 0:
                    self._pause(_RETRY_DELAY)

    def _next_task(self, failed: int) -> tuple[list[Member], int, bool] | None:
        """Wait until this worker needs to request all-reduce results from a peer in order to catch up.

        Returns:
            The peers to contact in order of preference, the generation, and whether this worker has
            already been admitted to the ring; or None if the client was stopped.
        """
        with self._condition:
            while self._running and self._idle():
                self._condition.wait()
            if not self._running:
                return None
            ending = self._ending
            if ending and (failed >= len(self._members) or self._last_step is None):
                self._abandoned = ending
                self._condition.notify_all()
                self._condition.wait_for(lambda: self._stopped() or self._ending != ending)
                return [], 0, False
            return (
                peer_connection.spread(self._members, self._driver.worker, self._turn),
                self._generation,
                bool(ending),
            )

    def _idle(self) -> bool:
        over = self._ended > 0 and self._ended >= max(self._generation, self._ending)
        return over or not (self._members or self._ending)

    def _stopped(self) -> bool:
        return not self._running

    def _read(self, source: Member, generation: int, *, ending: bool) -> None:
        """Connect to a peer and receive its all-reduce results until the stream ends.

        Raises an error if it breaks.
        """
        driver = self._driver
        context = self._driver.context
        greeting = Hello(
            context.job, "feed", generation, driver.worker, driver.state.incarnation, source.worker
        )
        with peer_connection.connect(
            source,
            greeting,
            context.secret,
            cancelled=lambda: not self._running,
            made=self._on_connected,
            tls=MutualTls.of(context),
        ) as sock:
            with self._condition:
                if not self._is_member(source):
                    raise peer_connection.Broken("is no longer a member")
                self._source = source
            try:
                peer_connection.send(sock, {"after": self._last_step})
                answer = peer_connection.receive(sock, 4096)
                first, chain = int(answer["from"]), int(answer["chain"])
                if self._last_step is None and not ending:
                    self._start_over(first, chain)
                elif (
                    self._last_step is None or first != self._last_step + 1 or chain != self._chain
                ):
                    raise _Gap(
                        f"continues at step {first} with rolling hash {chain:016x}, which does "
                        f"not follow step {self._last_step} of this worker"
                    )
                self._streaming = True
                while self._take(sock, peer_connection.receive(sock)):
                    pass
            finally:
                with self._condition:
                    self._source = self._sock = None
                    self._streaming = False

    def _on_connected(self, sock: socket.socket) -> None:
        with self._condition:
            self._sock = sock
            if self._state_invalid or not self._running:
                peer_connection.shutdown(sock)

    def _start_over(self, first: int, chain: int) -> None:
        with self._condition:
            self._last_step, self._chain, self._first = first - 1, chain, first
            self._limit = self._given_limit or client_backlog_limit()
            self.restarts += 1
        _log.debug("catching up with the run", step=first, times=self.restarts)
        self._fetcher.cancel()
        self._driver.send(ev.CatchUpRestarted(first, chain))
        self._fetcher.fetch(first, chain)

    def _take(self, sock: socket.socket, message: dict[str, Any]) -> bool:
        """Handle one message from the peer that this worker catches up from.

        Return False after the last one.
        """
        if "result" in message:
            self._take_result(sock, message)
        elif "end" in message:
            if int(message["end"]) != self._last_step:
                raise peer_connection.Broken(
                    f"ended after step {message['end']}, but the last received step is "
                    f"{self._last_step}"
                )
            with self._condition:
                self._ended = int(message["generation"])
                self._condition.notify_all()
            return False
        elif "cut" in message:
            raise peer_connection.Broken(
                f"the peer terminated the catch-up stream: {message['cut']}"
            )
        return True

    def _take_result(self, sock: socket.socket, message: dict[str, Any]) -> None:
        committed: Committed = msgpack_codec.decode(message["result"], Committed)
        if "shape" in message:
            self._shape = Shape.decode(bytes(message["shape"]))
        size = self._shape.nbytes
        if (
            self._last_step is None
            or committed.step != self._last_step + 1
            or int(message["bytes"]) != size
        ):
            raise peer_connection.Broken(
                f"received {message['bytes']} bytes for step {committed.step}, expected {size} "
                f"bytes for the step after {self._last_step}"
            )
        buffer = self._driver.pool.take(self._shape)
        try:
            peer_connection.receive_into(sock, buffer.data)
            if (
                committed.decision.chain != self._chain
                or self._driver.rolling_hash(self._chain, self._shape, buffer) != committed.chain
            ):
                raise peer_connection.Broken(
                    f"the result of step {committed.step} does not match the rolling hash"
                )
        except BaseException:
            self._driver.pool.give(buffer)
            raise
        with self._condition:
            self._last_step, self._chain = committed.step, committed.chain
        self._fetcher.chain_after(committed.step, committed.chain)
        self._driver.send(ev.CatchUpResultReceived(Result(buffer, committed, self._shape)))
        self._check_backlog(size)

    def _check_backlog(self, size: int) -> None:
        driver = self._driver
        with driver.lock:
            applied = (
                self._first
                if driver.state.syncing or driver.state.training_step is None
                else driver.state.training_step
            )
            waiting = driver.state.step - max(self._first, applied)
            learning = driver.state.syncing
        if self._limit.exceeded(waiting, size):
            doing = (
                "the state has not arrived yet"
                if learning
                else "this worker applies results more slowly than the run produces them"
            )
            raise _Behind(f"{waiting} results are queued ({waiting * size / 1e6:.1f} MB): {doing}")

    # ------------------------------------------------------------------------------------------------ Error handling

    def _restart(self, why: str) -> None:
        """Restart the catch-up with a new copy of the training state, with exponential backoff if this recurs."""
        self._fetcher.cancel()
        now = time.monotonic()
        self._restart_times = [t for t in self._restart_times if t > now - _BACKOFF_RESET] + [now]
        seconds = (
            min(_MAX_BACKOFF, 0.5 * 2 ** (len(self._restart_times) - 2))
            if len(self._restart_times) > 1
            else 0.0
        )
        if seconds:
            _log.warning(
                "cannot keep up with the run",
                why=why,
                times=len(self._restart_times),
                again_in=seconds,
            )
        with self._condition:
            self._last_step, self._state_invalid = None, False
        # This releases the queued results.
        self._driver.send(ev.CatchUpRestarted(self._driver.state.step, self._driver.state.chain))
        self._pause(seconds)

    def _pause(self, seconds: float) -> None:
        def changed(at: tuple[int, int]) -> bool:
            return not self._running or (self._generation, self._ending) != at

        with self._condition:
            at = self._generation, self._ending
            self._condition.wait_for(lambda: changed(at), seconds)

    def invalidate_state(self) -> None:
        """Restart the catch-up because this worker's weights are wrong.

        This is thread-safe and takes no lock.
        """
        self._state_invalid = True
        peer_connection.shutdown(self._sock)

    def _record_failure(self, source: Member, error: Exception) -> None:
        self.failures = [*self.failures[-15:], f"{source.worker}: {error}"]
        _log.debug("catch-up stream ended", source=source.worker, reason=str(error))

"""Lets a worker outside the ring catch up, from a stream of results and a copy of the state.

One thread reads the catch-up stream of one member. Another thread fetches the state of a step that
is not earlier than the first streamed result. If the source fails, the stream of another member
continues after the last result. If that would leave a gap, or if too many results wait to be
applied, the client starts over with a new copy of the state.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from typing import NamedTuple

from reknit.network.links.peer_authentication import Refused

from reknit._utils import log
from reknit._utils.errors import WireError
from reknit.events import Member
from reknit.network.links import peer_connection
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.reduction import flat_layout
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.driver import RingDriver

from .admission import Admission, AdmissionPhase
from .catch_up_connection import CatchUpConnection, StreamStart
from .catch_up_server import BacklogLimit, default_backlog_limit
from .result_reader import ResultReader, RollingHash
from .state_transfer import MAX_FAILURES_KEPT, StateFetcher

_RETRY_DELAY = 0.1
# The number of members that may fail to resume the stream before the client starts over. The gap
# grows with each attempt, so trying every member of a large ring would only delay the restart.
_MAX_GAPS = 4

_MIN_BACKOFF = 0.5
_MAX_BACKOFF = 30.0
# Seconds after which a restart of the catch-up no longer increases the backoff delay.
_BACKOFF_RESET_SECONDS = 60.0

_POLL_INTERVAL = 0.05
_log = log.get("candidate")


class _StreamGap(peer_connection.Broken):
    """Raised when a peer cannot resume the stream at the step that this worker needs next."""


class _BacklogExceeded(peer_connection.Broken):
    """Raised when a joining worker has queued too many results that it has not applied yet."""


# `ValueError` covers a member's address that cannot be parsed.
_STREAM_ERRORS = (Refused, OSError, peer_connection.Broken, WireError, ValueError)


class _StreamTask(NamedTuple):
    """The parameters of the next attempt to read a catch-up stream."""

    sources: list[Member]  # In order of preference.
    generation: int  # The latest generation at the start, whether or not it admits this worker.
    is_admitted: bool  # This worker is already a member, and only needs the remaining results.


class _Retries:
    """The client thread's record of failed attempts, which selects the next source and delay."""

    def __init__(self) -> None:
        self.rotation = 0  # Rotates the order in which the members are contacted.
        self._failures = 0  # The failed attempts since a stream last ended normally.
        self._gaps = 0
        self._restart_times: list[float] = []

    def record_success(self) -> None:
        """Record that a stream has ended normally."""
        self._failures = 0
        self._gaps = 0

    def record_failure(self) -> None:
        """Count a failed attempt, and move on to the next member."""
        self._failures += 1
        self.rotation += 1

    def has_tried_all(self, num_sources: int) -> bool:
        """Return whether the latest failure has completed a pass over all sources."""
        return self._failures % num_sources == 0

    def record_gap(self, num_sources: int) -> bool:
        """Count a member that cannot resume the stream, and return whether to start over."""
        self._gaps += 1
        if self._gaps < min(num_sources, _MAX_GAPS):
            return False
        self._gaps = 0
        return True

    def record_restart(self, reason: str) -> float:
        """Count a restart, warn if it is a repeated one, and return the seconds to wait."""
        now = time.monotonic()
        recent = [moment for moment in self._restart_times if moment > now - _BACKOFF_RESET_SECONDS]
        self._restart_times = [*recent, now]
        seconds = 0.0
        if recent:
            seconds = min(_MAX_BACKOFF, _MIN_BACKOFF * 2 ** (len(recent) - 1))
            _log.warning(
                "cannot keep up with the run",
                why=reason,
                times=len(self._restart_times),
                again_in=seconds,
            )
        return seconds


class CatchUpClient:
    """Receives a peer's training state and the later all-reduce results for a joining worker.

    Only `invalidate_state` may be called while the driver's lock is held.

    The ring thread calls `follow` for each generation that excludes this worker, which starts the
    client thread. Once a generation admits the worker, it may call `wait_for_end`, and then calls
    `stop`.

    This class selects the source, and decides when to retry or to start over. `CatchUpConnection`
    owns the socket, and `StateFetcher` copies the state. The client thread acts on the phase:

        AdmissionPhase   Meaning                                  The client thread
        FOLLOWING        The ring trains without this worker.     reads, and retries indefinitely.
        ADMITTED         It is a member, but may lack results.    tries each member once.
        COMPLETE         It has all earlier results.              waits for a new generation.
        UNAVAILABLE      No member can send the missing results.  waits for a new generation.
        STOPPED          It is not catching up.                   exits.

    The `*_locked` methods require `_condition`.

    Args:
        limit: Limits the results that wait to be applied. By default it depends on the free memory
            at each restart.
        rolling_hash: The transport's function that extends the rolling hash with a result.
    """

    def __init__(
        self,
        driver: RingDriver,
        *,
        limit: BacklogLimit | None = None,
        rolling_hash: RollingHash = flat_layout.rolling_hash,
    ) -> None:
        self._driver = driver
        self._given_limit = limit

        # Both threads modify these attributes only while they hold `_condition`.
        self._condition = threading.Condition()
        self._admission = Admission()
        self._members: tuple[Member, ...] = ()
        self._followed_generation = 0  # The latest generation that excludes this worker.
        self._thread: threading.Thread | None = None

        # While the client thread runs, only that thread modifies these attributes.
        self._reader = ResultReader(driver, rolling_hash)
        self._retries = _Retries()
        self._limit = BacklogLimit(0)  # `_update_limit` replaces this before the first result.
        # The step of the first result since the latest restart.
        self._first_step = 0
        # The latest errors, for diagnostics.
        self.failures: list[str] = []
        # The number of copies of the state that were requested, including the first.
        self.state_fetches = 0

        # Any thread sets this in `invalidate_state`, and the resulting restart clears it.
        self._state_invalid = False
        self._fetcher = StateFetcher(driver, on_mismatch=self.invalidate_state)
        self._connection = CatchUpConnection(driver, self._reader, self._is_attempt_cancelled)

    # ------------------------------------------------------------------ Called from the ring thread

    def follow(self, members: Sequence[Member], generation: int, next_step: int | None) -> None:
        """Start or continue catching up with the run.

        Call this for each membership that excludes this worker.

        Args:
            members: The members of that generation.
            next_step: The first step whose result this worker lacks, or None if it needs a copy of
                the state. This is ignored if the client is already running.
        """
        with self._condition:
            was_stopped = self._is_stopped()
            self._followed_generation = generation
            self._admission.follow(generation)
            if was_stopped:
                self._start_locked(next_step)
            self._set_members_locked(members)
            self._fetcher.set_sources(self._members, generation)

    def _start_locked(self, next_step: int | None) -> None:
        self._first_step = next_step or 0
        if next_step is None:
            self._reader.forget_position()
        else:
            self._reader.move_to(next_step, self._driver.state.chain)
        self._update_limit()
        self._retries = _Retries()
        self._state_invalid = False

        self._thread = threading.Thread(target=self._run, name="candidate", daemon=True)
        self._thread.start()

    def _update_limit(self) -> None:
        self._limit = self._given_limit or default_backlog_limit()

    def wait_for_end(
        self, members: Sequence[Member], generation: int, interrupted: Callable[[], bool]
    ) -> bool:
        """Wait for all results from before the generation that admits this worker.

        The peer that sends the results must belong to that generation, because otherwise it cannot
        know which result is the last one.

        Returns:
            False if some results are unavailable or the wait was interrupted.
        """
        with self._condition:
            self._admission.admit(generation)
            self._set_members_locked(members)
            while self._admission.phase is AdmissionPhase.ADMITTED:
                if interrupted():
                    return False
                self._condition.wait(_POLL_INTERVAL)
            return self._admission.has_results_before(generation)

    def stop(self) -> None:
        """Stop catching up, and close all connections to peers.

        `follow` can be called again afterwards.
        """
        with self._condition:
            self._admission.stop()
            self._connection.leave()
            thread = self._thread
            self._thread = None
            self._condition.notify_all()
        self._fetcher.cancel()
        if thread is not None and thread is not threading.current_thread():
            thread.join()
        self._fetcher.stop()  # The client thread may have started a fetch after `cancel`.

    @property
    def source(self) -> str:
        """The ID of the peer that is streaming results to this worker, or "" if there is none."""
        source = self._connection.streaming_source
        return "" if source is None else source.worker

    def _set_members_locked(self, members: Sequence[Member]) -> None:
        self._members = tuple(member for member in members if member.worker != self._driver.worker)
        self._connection.abort_unless(self._is_member_locked)
        self._condition.notify_all()

    def _is_member_locked(self, source: Member) -> bool:
        return any(
            (member.worker, member.incarnation, member.address)
            == (source.worker, source.incarnation, source.address)
            for member in self._members
        )

    # -------------------------------------------------------------------------------- Client thread

    def _run(self) -> None:
        try:
            lower_thread_priority()
            self._read_streams()
        except Exception as error:  # noqa: BLE001 - The training thread raises it.
            self._driver.handle_event(ev.Failed(error))
            with self._condition:
                self._admission.stop()  # This releases `wait_for_end`.
                self._condition.notify_all()

    def _read_streams(self) -> None:
        """Read streams until the client is stopped, trying the next member after a failure.

        The client restarts with a new copy of the state if its backlog is too large, if its state
        is invalid, or if several members cannot continue the stream before this worker is admitted.
        """
        while (task := self._wait_for_task_or_give_up()) is not None:
            try:
                self._read_stream(task.sources[0], is_admitted=task.is_admitted)
            except _STREAM_ERRORS as error:
                self._recover_from_error(task, error)
            else:
                self._retries.record_success()

    def _recover_from_error(self, task: _StreamTask, error: Exception) -> None:
        """Record a failed attempt, and restart or pause if its error requires that."""
        self._log_error(task.sources[0], error)
        if isinstance(error, _BacklogExceeded):  # The source is not at fault.
            self._restart(str(error))
        else:
            self._handle_source_failure(task, error)

        # `invalidate_state` interrupts this thread by shutting down the socket. That error was
        # counted above like a failure of the source, so the restart also selects the next member.
        if self._state_invalid:
            self._restart("the received state does not match the results from the catch-up source")

    def _handle_source_failure(self, task: _StreamTask, error: Exception) -> None:
        """Select the next member. Restart after repeated gaps, or pause if all members failed."""
        self._retries.record_failure()
        with self._condition:
            self._admission.record_failure(task.generation)
        if isinstance(error, _StreamGap):
            if not task.is_admitted and self._retries.record_gap(len(task.sources)):
                self._restart(str(error))
        elif self._retries.has_tried_all(len(task.sources)) and not self._state_invalid:
            self._pause(_RETRY_DELAY)

    def _wait_for_task_or_give_up(self) -> _StreamTask | None:
        """Wait until this worker needs results from a peer. Return None if the client stops.

        If no member can complete the stream after the admission, this makes `wait_for_end` fail.
        """
        with self._condition:
            while True:
                match self._admission.phase:
                    case AdmissionPhase.STOPPED:
                        return None
                    case AdmissionPhase.FOLLOWING if self._members:
                        return self._make_task_locked(is_admitted=False)
                    case AdmissionPhase.ADMITTED if self._can_resume_locked():
                        return self._make_task_locked(is_admitted=True)
                    case AdmissionPhase.ADMITTED:
                        self._admission.give_up()
                        self._condition.notify_all()
                    case _:  # Only a new generation can create further work.
                        self._condition.wait()

    def _make_task_locked(self, *, is_admitted: bool) -> _StreamTask:
        sources = peer_connection.spread(self._members, self._driver.worker, self._retries.rotation)
        return _StreamTask(sources, self._admission.generation, is_admitted)

    def _can_resume_locked(self) -> bool:
        """Return whether a member that was not tried since the admission could continue."""
        has_untried_member = self._admission.failed_attempts < len(self._members)
        return has_untried_member and self._reader.next_step is not None

    def _is_stopped(self) -> bool:
        return self._admission.phase is AdmissionPhase.STOPPED

    def _is_attempt_cancelled(self) -> bool:
        return self._state_invalid or self._is_stopped()

    def _read_stream(self, source: Member, *, is_admitted: bool) -> None:
        """Connect to a peer and receive its all-reduce results until the stream ends.

        Raises an error if the connection breaks.
        """
        with self._connection.open(source, self._followed_generation):
            with self._condition:
                if not self._is_member_locked(source):
                    raise peer_connection.Broken("is no longer a member")
            self._accept_start(self._connection.request_stream(), is_admitted=is_admitted)
            end = self._connection.receive_results(self._on_result)
            with self._condition:
                self._admission.record_stream_end(end.generation)
                self._condition.notify_all()

    def _accept_start(self, start: StreamStart, *, is_admitted: bool) -> None:
        """Adopt a new stream, or raise `_StreamGap` unless it continues the previous one.

        An admitted worker never adopts a new stream, because the ring is waiting for it. If it
        cannot continue its stream, it syncs after the ring's handshake instead.
        """
        first = start.first_step
        chain = start.chain

        if self._reader.next_step is None and not is_admitted:
            self._adopt_new_stream(first, chain)
        elif first != self._reader.next_step or chain != self._reader.chain:
            raise _StreamGap(
                f"continues at step {first} with rolling hash {chain:016x}, which does "
                f"not follow step {self._reader.last_step} of this worker"
            )

    def _adopt_new_stream(self, first: int, chain: int) -> None:
        """Adopt the start of a new stream, and fetch a state from step `first` or later."""
        with self._condition:
            self._reader.move_to(first, chain)
            self._first_step = first
            self._update_limit()
            self.state_fetches += 1

        _log.debug("catching up with the run", step=first, times=self.state_fetches)
        self._fetcher.cancel()
        self._driver.handle_event(ev.CatchUpRestarted(first, chain))
        self._fetcher.fetch(first, chain)

    def _on_result(self, result: Result) -> None:
        self._fetcher.record_chain_after(result.commit.step, result.commit.chain)
        self._driver.handle_event(ev.CatchUpResultReceived(result))
        self._check_backlog(result.shape.nbytes)

    def _check_backlog(self, size: int) -> None:
        """Raise `_BacklogExceeded` if too many results of `size` bytes wait to be applied."""
        driver = self._driver
        with driver.lock:
            is_syncing = driver.state.syncing
            next_to_receive = driver.state.step
            next_to_apply = self._first_step  # No result is applied before the state has arrived.
            if not is_syncing and driver.state.training_step is not None:
                next_to_apply = max(next_to_apply, driver.state.training_step)
            waiting = next_to_receive - next_to_apply
        if not self._limit.exceeded(waiting, size):
            return

        if is_syncing:
            cause = "the state has not arrived yet"
        else:
            cause = "this worker applies results more slowly than the run produces them"
        raise _BacklogExceeded(
            f"{waiting} results are queued ({waiting * size / 1e6:.1f} MB): {cause}"
        )

    # ------------------------------------------------------------------------------- Error handling

    def _restart(self, reason: str) -> None:
        """Discard the queued results and the stream position, with backoff if this recurs.

        Without a position, the next stream leads to `_adopt_new_stream`, which reports the new
        position to the driver and fetches the state.
        """
        self._fetcher.cancel()
        seconds = self._retries.record_restart(reason)
        with self._condition:
            self._reader.forget_position()
            self._state_invalid = False
        # This releases the queued results.
        self._driver.handle_event(
            ev.CatchUpRestarted(self._driver.state.step, self._driver.state.chain)
        )
        self._pause(seconds)

    def _pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until the client is stopped or the membership changes."""
        with self._condition:
            admission = self._admission
            before = (admission.phase, admission.generation)

            def has_changed() -> bool:
                return self._is_stopped() or (admission.phase, admission.generation) != before

            self._condition.wait_for(has_changed, seconds)

    def invalidate_state(self) -> None:
        """Restart the catch-up because this worker's weights are wrong.

        This is thread-safe and takes no lock. It sets a flag that is checked after a failed
        attempt, and shuts down the socket to end the current attempt. If the stream has already
        ended, this worker has been admitted, and the ring's handshake makes it sync instead.
        """
        self._state_invalid = True
        self._connection.abort()

    def _log_error(self, source: Member, error: Exception) -> None:
        self.failures = [*self.failures, f"{source.worker}: {error}"][-MAX_FAILURES_KEPT:]
        _log.debug("catch-up stream ended", source=source.worker, reason=str(error))

"""Streams every committed result to the workers that are catching up outside the ring.

    client -> {after}              Continue after this step, or from the next step if it is null.
    server -> {from, chain}        The first step of the stream, and the rolling hash before it.
    server -> {result, bytes}      A `Committed` and its `shape` if that is new, then the bytes.
           or {alive}              The latest step, sent while no step commits.
           or {end, generation}    That generation admits the client. `end` was the last result.
           or {cut}                The reason why the server terminates the stream.
    client -> {bye}                The client leaves or has become a member, and will not reconnect.

A stream never delays the ring. The ring thread only queues the results, and a thread of the stream
sends them. A client that falls too far behind is disconnected. Result buffers are not copied, but
are held until they are sent.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import enum
import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from reknit.network.links.peer_authentication import Hello

from reknit._utils import msgpack_codec
from reknit.events import WorldChanged
from reknit.network.links import peer_connection
from reknit.network.links.listener import Listener
from reknit.worker.process.cpu_priority import lower_thread_priority
from reknit.worker.process.memory import free_memory
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.runtime.buffer_pool import host_buffer
from reknit.worker.ring.runtime.driver import RingDriver

from .state_transfer import MAX_REQUEST_BYTES

_MEMORY_DIVISOR = 4  # A backlog must leave most of the free memory to the training.
_MAX_RESULTS = 4096  # Bounds the backlog of a small model, which would not reach the byte limit.


@dataclasses.dataclass(frozen=True, slots=True)
class BacklogLimit:
    """Limits the number and total size of the results that are queued for a joining worker."""

    max_bytes: int  # The total size of the results.
    max_results: int = _MAX_RESULTS  # The number of results, however small they are.
    min_results: int = 2  # This many results are always allowed, however large they are.

    def exceeded(self, results: int, result_bytes: int) -> bool:
        """Return whether a queue of `results` results of `result_bytes` each exceeds the limit."""
        if results <= self.min_results:
            return False
        return results > self.max_results or results * result_bytes > self.max_bytes


def default_backlog_limit() -> BacklogLimit:
    """Return the limit on the results queued at either end of a stream: a part of free memory."""
    return BacklogLimit(free_memory() // _MEMORY_DIVISOR)


_CLOSE_TIMEOUT = 5.0
"""Seconds that a joining worker has to finish reading the current result after its stream was
terminated.
"""
_PREALLOCATE_INTERVAL = 0.02
"""Seconds between refills of the buffer pool."""
_MAX_STREAMS = 64
"""Further connections are closed, because each stream needs a thread."""
_MAX_RESUME_RESULTS = 64
"""A client that has missed this many results cannot resume its stream.

This only bounds the search. The effective limit is the number of stored results, normally two.
"""


class CatchUpServer:
    """Streams this worker's committed results to the joining workers that catch up from it.

    Args:
        limit: Limits each stream's backlog. By default it depends on the free memory when the
            stream starts.
    """

    def __init__(self, driver: RingDriver, *, limit: BacklogLimit | None = None) -> None:
        self._driver = driver
        self._limit = limit
        self._interrupted_count = 0
        self._streams: list[_Stream] = []
        self._world: WorldChanged | None = None
        self._closed = False
        self._preallocator: threading.Thread | None = None

    def arrived(self, listener: Listener) -> None:
        """Accept the pending connections of joining workers, and start streaming results to each.

        Thread-safe.
        """
        while (taken := listener.take_any("feed")) is not None:
            hello, sock = taken
            limit = self._limit or default_backlog_limit()
            stream = _Stream(
                self._driver, hello, sock, limit, world=lambda: self._world, on_end=self._remove
            )
            with self._driver.lock:
                if self._closed or len(self._streams) >= _MAX_STREAMS:
                    sock.close()
                    continue
                self._streams.append(stream)
                if self._preallocator is None:
                    self._preallocator = threading.Thread(
                        target=self._preallocate, name="feed-memory", daemon=True
                    )
                    self._preallocator.start()
                stream.start()

    def stream_result(self, result: Result) -> None:
        """Queue a committed all-reduce result for all connected joining workers.

        This does not block.
        """
        if not self._streams:
            return
        with self._driver.lock:
            for stream in self._streams:
                stream.offer(result)

    def set_world(self, world: WorldChanged) -> None:
        """Switch to a new membership, and end the streams of the joining workers that it admits."""
        with self._driver.lock:
            self._world = world
            for stream in self._streams:
                stream.end_if_member(world)

    def close(self) -> None:
        """Disconnect all joining workers and stop their threads.

        The caller must not hold the driver's lock.
        """
        with self._driver.lock:
            self._closed = True
            streams = list(self._streams)
            preallocator = self._preallocator
            for stream in streams:
                stream.terminate("this worker is leaving", immediately=True)

        for stream in streams:
            stream.join()
        if preallocator is not None:
            preallocator.join()

    @property
    def interrupted_streams(self) -> int:
        """The total number of streams that ended prematurely, and whose clients may reconnect."""
        with self._driver.lock:
            closing = [stream for stream in self._streams if stream.was_interrupted]
            return self._interrupted_count + len(closing)

    @property
    def clients(self) -> tuple[str, ...]:
        """The IDs of the joining workers to which this worker is currently streaming results."""
        with self._driver.lock:
            return tuple(stream.worker for stream in self._streams)

    def _preallocate(self) -> None:
        """Keep free buffers ready while streams are open, so that results cause no page faults."""
        lower_thread_priority()
        while True:
            with self._driver.lock:
                if self._closed or not self._streams:
                    self._preallocator = None
                    return
            try:
                self._driver.pool.preallocate()
            except MemoryError:
                # The backlog is bounded. The training thread gets its own error if it needs a
                # buffer.
                with self._driver.lock:
                    self._preallocator = None  # The next stream tries again.
                return
            time.sleep(_PREALLOCATE_INTERVAL)

    def _remove(self, stream: _Stream) -> None:
        with self._driver.lock:
            if stream.was_interrupted:
                self._interrupted_count += 1
            self._streams.remove(stream)


class _Phase(enum.Enum):
    """The life cycle of a stream. `terminate` leads to `TERMINATED` from any phase."""

    OPENING = enum.auto()  # `_start_streaming` has not run yet.
    STREAMING = enum.auto()  # New results are queued.
    ENDING = enum.auto()  # The client was admitted. The queued results are still sent.
    TERMINATED = enum.auto()  # The queued results were dropped.


class _Stream:
    """The stream of all-reduce results to one joining worker.

    The driver's lock guards the queue and the end of the stream. Only the stream's thread sends.

    The buffer pool holds each queued result until it is sent or dropped.

    Args:
        world: Returns the server's current membership.
        on_end: Called by the stream's thread when it exits.
    """

    def __init__(
        self,
        driver: RingDriver,
        hello: Hello,
        sock: socket.socket,
        limit: BacklogLimit,
        *,
        world: Callable[[], WorldChanged | None],
        on_end: Callable[[_Stream], None],
    ) -> None:
        self.worker = hello.worker
        self._incarnation = hello.incarnation
        self._driver = driver
        self._sock = sock
        self._limit = limit
        self._current_world = world
        self._thread = threading.Thread(
            target=self._run, args=(on_end,), name=f"feed-{self.worker}", daemon=True
        )
        self._changed = threading.Event()

        # These attributes change under the driver's lock.
        self._phase = _Phase.OPENING
        self._queue: collections.deque[Result] = collections.deque()
        self._next_step = 0  # The step of the next result to queue.
        self._last_queued: Result | None = None  # Makes `offer` idempotent.
        self._final_message: dict[str, Any] | None = None  # Set by `_end_with`.
        # After a termination, the time at which a send in progress is abandoned.
        self._send_deadline = float("inf")

        # Only the stream's thread changes these attributes.
        self._sent_shape: Shape | None = None
        # The end of the stream was sent, or the client has announced that it will not reconnect.
        self._ended_cleanly = False

    def start(self) -> None:
        """Start the thread that sends results to the joining worker."""
        self._thread.start()

    @property
    def was_interrupted(self) -> bool:
        """Whether the stream ended prematurely, so that the joining worker may reconnect."""
        return self._phase is _Phase.TERMINATED and not self._ended_cleanly

    def join(self) -> None:
        """Wait until the thread that sends results to the joining worker has exited."""
        self._thread.join()

    # ----------------------------------------------------------- Called with the driver's lock held

    def offer(self, result: Result) -> None:
        """Queue a result for the joining worker, or disconnect it if it is too far behind."""
        step = result.commit.step
        if self._phase is not _Phase.STREAMING or result is self._last_queued:
            return
        if step != self._next_step:
            self.terminate(
                f"the results are not consecutive: step {step} follows step {self._next_step - 1}"
            )
            return
        if self._driver.state.results.get(step) is not result:  # Its buffer may have been reused.
            self.terminate(f"the result of step {step} is no longer available")
            return

        self._enqueue(result)
        if self._limit.exceeded(len(self._queue), result.buffer.nbytes):
            waiting = len(self._queue) * result.buffer.nbytes
            self.terminate(
                f"the joining worker is too far behind: {len(self._queue)} results are queued "
                f"({waiting / 1e6:.1f} MB)"
            )

    def end_if_member(self, world: WorldChanged) -> None:
        """End the stream after the queued results if a membership admits the joining worker."""
        # The same process may have registered a later incarnation while the stream was open.
        is_member = any(
            member.worker == self.worker and member.incarnation >= self._incarnation
            for member in world.members
        )
        if is_member and self._phase is _Phase.STREAMING:
            message = {"end": self._next_step - 1, "generation": world.generation}
            self._end_with(_Phase.ENDING, message)

    def terminate(self, reason: str, *, immediately: bool = False) -> None:
        """Stop sending, and release the queued results. This also cleans up after a normal end."""
        if self._phase is not _Phase.TERMINATED:
            self._end_with(_Phase.TERMINATED, {"cut": reason})
            self._send_deadline = time.monotonic() + _CLOSE_TIMEOUT
            while self._queue:
                self._driver.pool.drop_hold(self._queue.pop())
        if immediately:
            peer_connection.shutdown(self._sock)

    def _end_with(self, phase: _Phase, final_message: dict[str, Any]) -> None:
        """Enter `ENDING` or `TERMINATED`. The thread sends the message once the queue is empty."""
        self._phase = phase
        self._final_message = final_message
        self._changed.set()

    def _enqueue(self, result: Result) -> None:
        """Queue a result that the protocol still stores, and pin its buffer."""
        self._driver.pool.hold(result)
        self._queue.append(result)
        self._last_queued = result
        self._next_step = result.commit.step + 1
        self._changed.set()

    # -------------------------------------------------------------------------------- Stream thread

    def _run(self, on_end: Callable[[_Stream], None]) -> None:
        lower_thread_priority()
        try:
            with self._sock:
                with contextlib.suppress(OSError, peer_connection.Broken):
                    self._sock.settimeout(peer_connection.IDLE_TIMEOUT)
                    after = self._receive_request()
                    peer_connection.send(self._sock, self._start_streaming(after))
                    while self._send_next():
                        pass
                if not self._ended_cleanly:
                    self._ended_cleanly = self._receive_goodbye()
        finally:
            with self._driver.lock:
                self.terminate("the stream has ended")
                on_end(self)

    def _receive_request(self) -> int | None:
        """Return the step after which the client wants to continue, if it names one."""
        try:
            after = peer_connection.receive(self._sock, MAX_REQUEST_BYTES)["after"]
            return None if after is None else int(after)
        except (KeyError, TypeError, ValueError) as error:
            raise peer_connection.Broken("the request is malformed") from error

    def _receive_goodbye(self) -> bool:
        """Return whether the joining worker has announced that it will not reconnect."""
        with contextlib.suppress(OSError, peer_connection.Broken):
            if peer_connection.pending(self._sock):
                return "bye" in peer_connection.receive(self._sock, MAX_REQUEST_BYTES)
        return False

    def _start_streaming(self, after: int | None) -> dict[str, Any]:
        """Choose the first step, queue the stored results from it on, and return the reply."""
        driver = self._driver
        with driver.lock:
            if not driver.state.can_serve_catch_up or self._phase is _Phase.TERMINATED:
                raise peer_connection.Broken("this worker has no state")

            missed = self._stored_results_after(after)
            if missed:
                self._next_step = missed[0].commit.step
                chain = missed[0].commit.decision.chain
            else:
                self._next_step = driver.state.step
                chain = driver.state.chain
            self._phase = _Phase.STREAMING
            reply = {"from": self._next_step, "chain": chain}

            for result in missed:
                self._enqueue(result)
            # The current generation may already include this client.
            if (world := self._current_world()) is not None:
                self.end_if_member(world)
            return reply

    def _stored_results_after(self, after: int | None) -> list[Result]:
        """Return the results of all steps after `after`, or none if any of them is missing."""
        if after is None:
            return []
        state = self._driver.state
        first = after + 1
        if state.step - first >= _MAX_RESUME_RESULTS:
            return []

        steps = range(first, state.step)
        if any(step not in state.results for step in steps):
            return []
        return [state.results[step] for step in steps]

    def _send_next(self) -> bool:
        """Send the next result or a keepalive to the joining worker.

        Return False when the stream has ended.
        """
        sock = self._sock
        driver = self._driver
        changed = self._changed.wait(peer_connection.KEEPALIVE_INTERVAL)
        with driver.lock:
            result = self._queue.popleft() if self._queue else None
            phase = self._phase
            final_message = self._final_message
            latest = self._next_step - 1
            if result is None:
                self._changed.clear()

        if result is not None:
            try:
                self._send_result(result)
            finally:
                with driver.lock:
                    self._driver.pool.drop_hold(result)
            return True
        if final_message is not None:
            peer_connection.send(sock, final_message)
            self._ended_cleanly = phase is _Phase.ENDING
            return False
        if not changed:
            # A readable socket means that the client has sent `bye` or has disconnected.
            if peer_connection.pending(sock):
                return False
            peer_connection.send(sock, {"alive": latest})
        return True

    def _send_result(self, result: Result) -> None:
        header = {"result": msgpack_codec.encode(result.commit), "bytes": result.buffer.nbytes}
        if self._sent_shape is None or not result.shape.matches(self._sent_shape):
            self._sent_shape = result.shape
            header["shape"] = result.shape.encode()
        peer_connection.send(self._sock, header)
        peer_connection.send_bytes(
            self._sock, host_buffer(result).data, lambda: time.monotonic() > self._send_deadline
        )

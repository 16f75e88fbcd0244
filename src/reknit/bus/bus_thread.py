"""A synchronous wrapper that runs a `Bus` on a background thread with its own event loop.

Example::

    bus = BusThread(endpoint, "w1")
    bus.start()
    bus.post(job, event)
    latest = bus.call(lambda bus: bus.last(job, WorldChanged))  # Any other `Bus` method.
    bus.close(flush_seconds=2.0)

Once `start` has returned, all methods are thread-safe. Blocking methods must not be called from
callbacks, which run on the bus thread. Create the object after forking, because threads and
connections do not survive a fork.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import threading
import time
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, TypeVar

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, until_next_period
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError
from reknit.config.child_process_env import Endpoint
from reknit.events import Event, Heartbeat

from .bus import Bus, FollowFrom, Received
from .follow import LogSubscription

# Extra seconds to wait beyond a call's own timeout before the bus thread is considered hung.
_TIMEOUT_MARGIN = 5.0
_CLOSE_TIMEOUT = 5.0
_log = log.get("bus")
T = TypeVar("T")


class BusThread:
    """A synchronous, thread-safe client that runs a `Bus` on a background thread."""

    def __init__(self, endpoint: Endpoint, source: str) -> None:
        """Initialize the NATS client without connecting. Call `start` to connect to the broker."""
        self.source = source
        self._endpoint = endpoint
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._bus: Bus | None = None
        self._tasks = Tasks()

    def start(self, timeout: float = 10.0) -> None:
        """Start the background thread and connect to the NATS broker within `timeout` seconds."""
        if self._thread is not None:
            raise ReknitError("the bus thread has already been started")

        ready = threading.Event()
        self._thread = threading.Thread(target=self._run, args=(ready,), name="bus", daemon=True)
        self._thread.start()
        ready.wait()

        try:
            self._bus = self._wait(
                Bus.connect(self._endpoint, source=self.source, timeout=timeout), timeout
            )
        except BaseException:
            self._stop_thread()
            raise

    @property
    def client_id(self) -> int:
        """The ID that the broker assigned to this connection. It changes on every reconnect."""
        return self._bus.client_id if self._bus is not None else 0

    @property
    def event_log_id(self) -> str:
        """The `Bus.event_log_id` of the latest connection.

        It remains available while the broker is unreachable.
        """
        return self._bus.event_log_id if self._bus is not None else ""

    @property
    def connected(self) -> bool:
        """Whether the client is currently connected to the broker."""
        return self._bus is not None and self._bus.connected

    # Non-blocking methods

    def post(self, job: str, event: Event, *, id: str | None = None, trace: str = "") -> None:  # noqa: A002
        """Queue an event for publishing in the background.

        Events from the same thread keep their order.
        """
        self._call_soon(lambda bus: bus.post(job, event, id=id, trace=trace))

    def send_heartbeat(self, job: str, heartbeat: Heartbeat) -> None:
        """Send a heartbeat, or drop it if the client is disconnected."""
        self._call_soon(lambda bus: self._tasks.start(bus.send_heartbeat(job, heartbeat)))

    def every(self, seconds: float, call: Callable[[], None]) -> Callable[[], None]:
        """Call a function periodically on the NATS client's background thread, starting now.

        The function must not block. Its exceptions are logged, and missed calls are skipped.

        Returns:
            A function that cancels the periodic calls.
        """
        stopped = threading.Event()

        async def repeat() -> None:
            while not stopped.is_set():
                try:
                    call()
                except Exception as error:  # noqa: BLE001 - one failed heartbeat must not stop later ones
                    _log.error("periodic callback failed", exc_info=error)
                await asyncio.sleep(until_next_period(time.monotonic(), seconds))

        self._call_soon(lambda _bus: self._tasks.start(repeat()))
        return stopped.set

    # Blocking methods

    def publish(
        self,
        job: str,
        event: Event,
        *,
        id: str | None = None,  # noqa: A002 - the CloudEvents attribute name
        expect_last: int | None = None,
        trace: str = "",
        timeout: float = 10.0,
    ) -> int:
        """Append an event to the event log and return its sequence number.

        See `Bus.publish` for details.
        """
        return self.call(
            lambda bus: bus.publish(
                job, event, id=id, expect_last=expect_last, trace=trace, timeout=timeout
            ),
            timeout=timeout,
        )

    def follow(
        self,
        callback: Callable[[Received], None],
        *,
        job: str = "*",
        areas: Sequence[str] | None = None,
        from_seq: FollowFrom | int = FollowFrom.BEGINNING,
    ) -> LogSubscription:
        """Subscribe to events, and return once `callback` has received all stored events.

        The callback also receives new events. It runs on the background thread and must not block.
        """
        return self.call(lambda bus: bus.follow(callback, job=job, areas=areas, from_seq=from_seq))

    def call(
        self, make_coroutine: Callable[[Bus], Coroutine[Any, Any, T]], timeout: float | None = None
    ) -> T:
        """Run the coroutine `make_coroutine(bus)` on the background thread, and return its result.

        Exceptions are propagated to the caller. The call waits for `timeout` seconds plus a small
        margin, or indefinitely if `timeout` is None.
        """
        if self._bus is None:
            raise ControlPlaneUnreachable("the bus thread is not running")
        return self._wait(make_coroutine(self._bus), timeout)

    def close(self, flush_seconds: float = 2.0) -> bool:
        """Publish queued events for up to `flush_seconds`, then disconnect and stop the thread.

        Returns:
            True if the broker has stored all queued events.
        """
        bus = self._bus
        self._bus = None
        if bus is None:
            self._stop_thread()
            return True

        stored = False
        try:
            stored = self._wait(bus.flush(flush_seconds), flush_seconds)
            self._wait(bus.close(), _CLOSE_TIMEOUT)
        except ControlPlaneUnreachable as error:
            _log.warning("failed to close the broker connection gracefully", reason=str(error))
        self._stop_thread()
        return stored

    # Internals

    def _run(self, ready: threading.Event) -> None:
        loop = asyncio.new_event_loop()
        self._loop = loop
        asyncio.set_event_loop(loop)
        loop.call_soon(ready.set)
        try:
            loop.run_forever()
        finally:
            tasks = asyncio.all_tasks(loop)
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            loop.close()

    def _wait(self, coroutine: Coroutine[Any, Any, T], timeout: float | None) -> T:
        loop = self._loop
        if loop is None:  # Another thread has called `close`.
            coroutine.close()
            raise ControlPlaneUnreachable("the bus thread has stopped")
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise ReknitError(
                "blocking BusThread methods cannot be called from the bus thread; use a "
                "non-blocking method"
            )

        try:
            future = asyncio.run_coroutine_threadsafe(coroutine, loop)
        except RuntimeError:  # The event loop is closed.
            coroutine.close()
            raise ControlPlaneUnreachable("the bus thread has stopped") from None

        limit = None if timeout is None else timeout + _TIMEOUT_MARGIN
        try:
            return future.result(limit)
        except concurrent.futures.CancelledError:
            raise ControlPlaneUnreachable("the bus thread has stopped") from None
        except concurrent.futures.TimeoutError:
            future.cancel()
            raise ControlPlaneUnreachable(
                f"the bus thread did not respond within {timeout} s"
            ) from None

    def _call_soon(self, call: Callable[[Bus], object]) -> None:
        loop = self._loop
        bus = self._bus
        if loop is None or bus is None:
            _log.debug("ignored a call because the bus thread is not running")
            return
        # The event loop is closed because the process is exiting.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(call, bus)

    def _stop_thread(self) -> None:
        loop = self._loop
        thread = self._thread
        if loop is not None and thread is not None and thread.is_alive():
            with contextlib.suppress(RuntimeError):
                loop.call_soon_threadsafe(loop.stop)
            if threading.current_thread() is not thread:
                thread.join(_TIMEOUT_MARGIN)
        self._loop = None

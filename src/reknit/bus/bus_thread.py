"""A synchronous client that runs a `Bus` on a background thread with its own event loop.

Example::

    bus = BusThread(endpoint, "w1")
    bus.start()
    bus.post(job, event)
    latest = bus.call(lambda bus: bus.last(job, WorldChanged))  # Any other `Bus` method.
    bus.close(flush_seconds=2.0)

Once `start` has returned, all methods are thread-safe. Callbacks run on the bus thread, and must
not block. Start the client after forking, because threads and connections do not survive a fork.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from typing import Any, TypeVar

from reknit._utils import log
from reknit._utils.background_tasks import Tasks, until_next_period
from reknit._utils.errors import ControlPlaneUnreachable, ReknitError
from reknit.config.child_process_env import Endpoint
from reknit.events import Event, Heartbeat

from .bus import Bus, Received
from .follow import LogSubscription

# Extra seconds to wait beyond a call's own timeout before the bus thread is considered hung.
_TIMEOUT_MARGIN = 5.0

_log = log.get("bus")
T = TypeVar("T")


class BusThread:
    """A thread-safe `Bus`, which is connected from `start` until `close`."""

    def __init__(self, endpoint: Endpoint, source: str) -> None:
        self.source = source
        self._endpoint = endpoint
        self._thread = threading.Thread(target=self._run, name="bus", daemon=True)
        self._bus: Bus | None = None
        self._tasks = Tasks()

    def start(self, timeout: float = 10.0) -> None:
        """Start the thread, and connect to the broker within `timeout` seconds."""
        if self._thread.ident:
            raise ReknitError("the bus thread has already been started")
        self._loop = asyncio.new_event_loop()
        self._thread.start()
        try:
            connect = Bus.connect(self._endpoint, source=self.source, timeout=timeout)
            self._bus = self._wait(connect, timeout)
        except BaseException:
            self._stop_thread()
            raise

    def close(self, flush_seconds: float = 2.0) -> bool:
        """Disconnect, and return whether all queued events were stored within `flush_seconds`."""
        bus = self._bus
        if bus is None:
            return True
        self._bus = None
        is_flushed = False
        try:
            is_flushed = self._wait(bus.flush(flush_seconds), flush_seconds)
            self._wait(bus.close(), timeout=5.0)
        except ControlPlaneUnreachable as error:
            _log.warning("failed to close the broker connection gracefully", reason=str(error))
        self._stop_thread()
        return is_flushed

    @property
    def client_id(self) -> int:
        """See `Bus.client_id`."""
        return self._bus.client_id if self._bus else 0

    @property
    def connected(self) -> bool:
        """See `Bus.connected`."""
        return self._bus is not None and self._bus.connected

    # Methods that do not block

    def post(self, job: str, event: Event, *, id: str | None = None, trace: str = "") -> None:  # noqa: A002
        """See `Bus.post`. Events from the same thread keep their order."""
        self._call_soon(lambda bus: bus.post(job, event, id=id, trace=trace))

    def post_and_report(self, job: str, event: Event, report: Callable[[str], Event]) -> None:
        """See `Bus.post_and_report`."""
        self._call_soon(lambda bus: bus.post_and_report(job, event, report))

    def send_heartbeat(self, job: str, heartbeat: Heartbeat) -> None:
        """See `Bus.send_heartbeat`."""
        self._call_soon(lambda bus: self._tasks.start(bus.send_heartbeat(job, heartbeat)))

    def every(self, seconds: float, call: Callable[[], None]) -> Callable[[], None]:
        """Call a function now and periodically, and return a function that ends the calls."""
        stopped = threading.Event()

        async def repeat() -> None:
            while not stopped.is_set():
                try:
                    call()
                except Exception as error:  # noqa: BLE001 - must not stop later heartbeats
                    _log.error("periodic callback failed", exc_info=error)
                await asyncio.sleep(until_next_period(time.monotonic(), seconds))

        self._call_soon(lambda _bus: self._tasks.start(repeat()))
        return stopped.set

    def _call_soon(self, call: Callable[[Bus], object]) -> None:
        if bus := self._bus:
            with suppress(RuntimeError):  # The event loop is closed.
                self._loop.call_soon_threadsafe(call, bus)

    # Methods that block

    def publish(self, job: str, event: Event, *, timeout: float = 10.0, **options: Any) -> int:
        """See `Bus.publish`."""
        return self.call(lambda bus: bus.publish(job, event, timeout=timeout, **options), timeout)

    def follow(self, callback: Callable[[Received], None], **options: Any) -> LogSubscription:
        """See `Bus.follow`."""
        return self.call(lambda bus: bus.follow(callback, **options))

    def call(
        self, make_coroutine: Callable[[Bus], Coroutine[Any, Any, T]], timeout: float | None = None
    ) -> T:
        """Run `make_coroutine(bus)`, and wait for its result for `timeout` plus a margin."""
        if bus := self._bus:
            return self._wait(make_coroutine(bus), timeout)
        raise ControlPlaneUnreachable("the bus thread is not running")

    def _wait(self, coroutine: Coroutine[Any, Any, T], timeout: float | None) -> T:
        if threading.current_thread() is self._thread:
            coroutine.close()
            raise ReknitError(
                "blocking BusThread methods cannot be called from the bus thread; use a "
                "non-blocking method"
            )
        try:
            future = asyncio.run_coroutine_threadsafe(coroutine, self._loop)
        except RuntimeError:  # Another thread has called `close`.
            coroutine.close()
            raise ControlPlaneUnreachable("the bus thread has stopped") from None
        try:
            return future.result(None if timeout is None else timeout + _TIMEOUT_MARGIN)
        except CancelledError:
            raise ControlPlaneUnreachable("the bus thread has stopped") from None
        except TimeoutError:
            future.cancel()
            raise ControlPlaneUnreachable(
                f"the bus thread did not respond within {timeout} s"
            ) from None

    def _run(self) -> None:
        loop = self._loop
        asyncio.set_event_loop(loop)
        try:
            loop.run_forever()
        finally:
            # `asyncio.Runner` would also start a thread, which fails while the interpreter exits.
            tasks = asyncio.all_tasks(loop)
            for task in tasks:
                task.cancel()
            loop.run_until_complete(asyncio.gather(*tasks, return_exceptions=True))
            loop.close()

    def _stop_thread(self) -> None:
        with suppress(RuntimeError):
            self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join(_TIMEOUT_MARGIN)

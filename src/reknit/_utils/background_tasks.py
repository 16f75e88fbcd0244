"""Helpers for asyncio tasks and for periodic work."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Coroutine
from typing import Any, Self


class Tasks:
    """A set of running asyncio tasks that can be cancelled together.

    It also keeps them from being garbage collected. Each task handles its own exceptions, unless
    the owner passes a future as `outcome`, which then receives the first one.
    """

    def __init__(self, outcome: asyncio.Future[Any] | None = None) -> None:
        self._outcome = outcome
        self._running: set[asyncio.Task[Any]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.stop()

    def start(self, work: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
        """Start a coroutine as a task on the running event loop."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._on_done)
        return task

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        self._running.discard(task)
        outcome = self._outcome
        if outcome and not outcome.done() and not task.cancelled() and (error := task.exception()):
            outcome.set_exception(error)

    def cancel(self) -> None:
        """Request cancellation of all running tasks."""
        for task in self._running:
            task.cancel()

    async def stop(self) -> None:
        """Cancel all running tasks and wait for them to finish."""
        self.cancel()
        await asyncio.gather(*self._running, return_exceptions=True)


async def readable(connection: socket.socket | int) -> None:
    """Wait until a socket has data or a new connection, or has been closed by its peer."""
    loop = asyncio.get_running_loop()
    event = asyncio.Event()
    loop.add_reader(connection, event.set)
    try:
        await event.wait()
    finally:
        loop.remove_reader(connection)


def until_next_period(now: float, interval: float) -> float:
    """Return the seconds from the monotonic time `now` to the next multiple of `interval`.

    This aligns the periodic work of a host's processes, so that it rarely interrupts the training.
    A multiple that is less than half an interval away is skipped.
    """
    return 1.5 * interval - (now + interval / 2) % interval


async def wait_for_event(event: asyncio.Event, timeout: float) -> bool:
    """Return whether an event is set within `timeout` seconds."""
    try:
        async with asyncio.timeout(timeout):
            return await event.wait()
    except TimeoutError:
        return False


async def wait_for_first(*futures: asyncio.Future[Any], timeout: float | None = None) -> None:
    """Wait until one of the futures is done, or for `timeout` seconds."""
    await asyncio.wait(futures, timeout=timeout, return_when=asyncio.FIRST_COMPLETED)


def resolve(future: asyncio.Future[Any], result: object = None) -> None:
    """Set the result of a future, unless it is done."""
    if not future.done():
        future.set_result(result)

"""What is done by the clock is done at common moments, so that a process wakes up once for all of it.

Beside a training each wake-up finds the caches cold and takes half a millisecond, however little there is to do.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections.abc import Coroutine
from typing import Any, TypeVar

from reknit.events.heartbeats import INTERVAL

T = TypeVar("T")
WINDOW = 0.015
"""Seconds after a multiple of `INTERVAL` within which a machine's heartbeats have mostly arrived."""


async def sleep_to_multiple(seconds: float) -> None:
    """Sleep until the machine's clock shows the next multiple of so many seconds."""
    await asyncio.sleep(seconds - time.monotonic() % seconds)


def delay(idle_since: float, now: float) -> float:
    """Seconds for which a process that is woken waits for more heartbeats: `WINDOW` at most, and none if it is busy."""
    return max(0.0, WINDOW - now % INTERVAL) if now - idle_since > WINDOW else 0.0


def run(listener: Coroutine[Any, Any, T]) -> T:
    """As `asyncio.run`, for a process that hears heartbeats and sends none."""
    with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(_Selector())) as runner:
        return runner.run(listener)


class _Selector(selectors.DefaultSelector):
    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        idle_since = time.monotonic()
        ready = super().select(timeout)
        if seconds := delay(idle_since, time.monotonic()):
            time.sleep(seconds)
            return super().select(0)
        return ready

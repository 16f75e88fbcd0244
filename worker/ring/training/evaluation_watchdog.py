"""Ends a worker that hangs in an evaluation after the last step."""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from typing import NamedTuple, NoReturn

from reknit._compat import stdlib_internals
from reknit.bus.bus_thread import BusThread
from reknit.events import WorkerFailed
from reknit.worker.ring.runtime.driver import RingDriver

_FLUSH_TIMEOUT = 3.0


class _RunningBatch(NamedTuple):
    batch_index: int
    started_at: float


class HangWatchdog:
    """Detects a hang in an evaluation after the last step.

    During training, the membership service detects a hung worker because its peers wait for it in
    the next step. After the last step the other workers exit, and the run would never end.

    Args:
        limit: The time in seconds that a micro-batch may take.
        is_scored: Returns whether another worker has scored a micro-batch. Only then does the limit
            apply.
        on_hang: Called with the index of the micro-batch, on the watchdog's thread.
    """

    def __init__(
        self, limit: float, is_scored: Callable[[int], bool], on_hang: Callable[[int], object]
    ) -> None:
        self._limit = limit
        self._is_scored = is_scored
        self._on_hang = on_hang
        self._current: _RunningBatch | None = None
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="overdue", daemon=True)
        self._thread.start()

    def start_batch(self, batch_index: int) -> None:
        """Start timing a micro-batch."""
        self._current = _RunningBatch(batch_index, time.monotonic())

    def end_batch(self) -> None:
        """Stop timing the micro-batch."""
        self._current = None

    def close(self) -> None:
        """Stop the watchdog's thread."""
        self._closed.set()
        self._thread.join()

    def _run(self) -> None:
        while not self._closed.wait(min(1.0, self._limit / 4)):
            current = self._current
            if current is None:
                continue
            is_overdue = time.monotonic() - current.started_at > self._limit
            if is_overdue and self._is_scored(current.batch_index):
                self._on_hang(current.batch_index)
                return


def exit_after_hang(bus: BusThread, driver: RingDriver, step: int, reason: str) -> NoReturn:
    """Print and publish the stack of the training thread, and exit with status 1."""
    frames = stdlib_internals.thread_stack(threading.main_thread().ident or 0)
    stack = "".join(traceback.StackSummary.extract(reversed(frames)).format())
    print(  # noqa: T201
        f"Traceback of the main thread (most recent call last):\n{stack}reknit: {reason}",
        file=sys.stderr,
        flush=True,
    )
    failed = WorkerFailed(
        worker=driver.worker,
        incarnation=driver.state.incarnation,
        error=reason,
        traceback=f"{stack}{reason}",
        step=step,
    )
    bus.post(driver.context.job, failed)
    bus.close(_FLUSH_TIMEOUT)
    os._exit(1)

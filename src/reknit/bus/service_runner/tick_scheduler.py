"""Schedules the timer ticks of a service, at a lower rate while all of its jobs are quiet."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from reknit._utils.background_tasks import until_next_period

# The part of the quiet interval after which any input triggers the tick, which saves a wakeup.
_EARLY_TICK_FRACTION = 0.75


class TickScheduler:
    """Holds at most one pending tick on the running event loop. Times are monotonic seconds.

    Args:
        on_tick: Called when the tick is due. It must schedule the next one.
        busy_interval: The time between ticks while any job is busy.
        quiet_interval: The time between ticks while all jobs are quiet, or None for no ticks.
    """

    def __init__(
        self, on_tick: Callable[[], None], busy_interval: float, quiet_interval: float | None
    ) -> None:
        self._on_tick = on_tick
        self._busy_interval = busy_interval
        self._quiet_interval = quiet_interval
        self._timer: asyncio.TimerHandle | None = None
        # The time of the latest tick, if all jobs have been quiet since then.
        self._quiet_since: float | None = None
        # Set by the first `schedule_busy`, and never cleared.
        self.has_been_busy = asyncio.Event()

    @property
    def is_quiet(self) -> bool:
        """Whether the service is in a quiet interval."""
        return self._quiet_since is not None

    def schedule_busy(self) -> None:
        """Replace the pending tick with one at the next multiple of the busy interval."""
        self.cancel()
        self.has_been_busy.set()
        self._start_timer(until_next_period(time.monotonic(), self._busy_interval))

    def schedule_quiet(self, now: float) -> None:
        """Replace the pending tick with a quiet interval."""
        self.cancel()
        self._quiet_since = now
        if self._quiet_interval is not None:
            self._start_timer(self._quiet_interval)

    def advance_if_almost_due(self, now: float) -> None:
        """Tick immediately if most of the quiet interval has passed."""
        if self._quiet_since is None or self._quiet_interval is None:
            return
        if now - self._quiet_since > _EARLY_TICK_FRACTION * self._quiet_interval:
            self.cancel()
            self._start_timer(0.0)

    def cancel(self) -> None:
        """Cancel the pending tick, and end any quiet interval."""
        self._quiet_since = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_timer(self, seconds: float) -> None:
        self._timer = asyncio.get_running_loop().call_later(seconds, self._on_tick)

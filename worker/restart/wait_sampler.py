"""Estimates a rank's share of time in collectives from samples of its collective counters.

The monitor compares these estimates to find stragglers. All durations come from the rank's own
monotonic clock.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Hashable, Sequence
from dataclasses import dataclass

from reknit.events import Waits, WaitWindow
from reknit.events.heartbeats import WAIT_WINDOW_SECONDS, WAIT_WINDOWS

# Mean seconds between two samples. torch updates the counters of NCCL no more often.
SAMPLE_INTERVAL = 0.1
# A gap between two collectives is a pause if it exceeds this multiple of the median gap.
PAUSE_FACTOR = 1.5
# The samples are too far apart to measure shorter gaps.
MIN_PAUSE_SECONDS = 0.25
# The number of recent gaps from which the median is computed.
_GAPS = 32


@dataclass(slots=True)
class _OpenWindow:
    """The totals of the window that is being measured."""

    seconds: float = 0.0
    waiting_seconds: float = 0.0
    paused_seconds: float = 0.0
    is_active: bool = False  # Whether a collective has started or completed.


class WaitSampler:
    """Divides a rank's time into windows, and sums the time in collectives and pauses in each.

    A *gap* is the time between two collectives. An unusually long gap, such as an evaluation, is a
    *pause*. Once a gap has become a pause, its whole duration counts as paused. The part that
    precedes the current window is added to that window too, so its paused share can exceed 1.

    For example, a rank alternates between 0.8 s of computation and 0.2 s in an all-reduce, so it
    waits for 20% of each window. A straggler waits less than its peers, because it reaches each
    collective last. A single gap of 5 s is far above the median of 0.8 s, and counts as a pause.

    Attributes:
        waits: The latest windows, or ``None`` until there are enough of them.
    """

    def __init__(self) -> None:
        self.waits: Waits | None = None
        self._windows: deque[WaitWindow] = deque(maxlen=WAIT_WINDOWS)
        # How often each stack was seen outside a collective, for each recent window.
        self._stacks: deque[Counter[str]] = deque([Counter()], maxlen=WAIT_WINDOWS)
        self._gaps: deque[float] = deque(maxlen=_GAPS)
        self._sampled_at: float | None = None
        self._counters: object = None
        self._running_since: dict[Hashable, float] = {}
        self._is_waiting = False
        # Seconds since the rank's latest collective completed.
        self._gap = 0.0
        # The part of `_gap` that has been counted as a pause.
        self._counted_gap = 0.0
        self._window = _OpenWindow()

    def add(self, now: float, counters: object, running: Sequence[Hashable]) -> None:
        """Record a sample. The sample stands for the time until the next sample.

        Args:
            now: The monotonic time, in seconds.
            counters: A value that changes whenever a collective starts or completes.
            running: The collectives that the counters show as incomplete.
        """
        self._running_since = {key: self._running_since.get(key, now) for key in running}
        waiting = self._waits_for(running, now)
        has_changed = counters != self._counters
        if self._sampled_at is not None:
            self._advance(now - self._sampled_at)
            if has_changed:
                self._window.is_active = True
        if waiting or has_changed:
            self._end_gap()

        self._sampled_at = now
        self._counters = counters
        self._is_waiting = waiting
        if self._window.seconds >= WAIT_WINDOW_SECONDS:
            self._close_window()

    def add_stack(self, now: float, stack: str, running: Sequence[Hashable]) -> None:
        """Record a sample of the Python stack, unless the rank is in a `running` collective."""
        if not self._waits_for(running, now):
            self._stacks[-1][stack] += 1

    def _waits_for(self, running: Sequence[Hashable], now: float) -> bool:
        """Return whether a collective is running, ignoring those that are older than a window."""
        # If gloo completes two collectives out of order, one looks incomplete until the process
        # group is used again.
        return any(now - self._running_since.get(key, now) < WAIT_WINDOW_SECONDS for key in running)

    def _advance(self, seconds: float) -> None:
        """Attribute the time since the previous sample to a wait or to the current gap."""
        self._window.seconds += seconds
        if self._is_waiting:
            self._window.waiting_seconds += seconds
            return
        self._gap += seconds
        if self._is_paused():
            self._window.paused_seconds += self._gap - self._counted_gap
            self._counted_gap = self._gap

    def _is_paused(self) -> bool:
        if not self._gaps or self._gap <= MIN_PAUSE_SECONDS:
            return False
        median_gap = sorted(self._gaps)[len(self._gaps) // 2]
        return self._gap > PAUSE_FACTOR * median_gap

    def _end_gap(self) -> None:
        if self._gap:
            self._gaps.append(self._gap)
        self._gap = 0.0
        self._counted_gap = 0.0

    def _close_window(self) -> None:
        window = self._window
        waiting_share = window.waiting_seconds / window.seconds
        paused_share = window.paused_seconds / window.seconds
        self._windows.append(WaitWindow(waiting_share, paused_share, window.is_active))
        if len(self._windows) == WAIT_WINDOWS:
            counts = sum(self._stacks, Counter[str]())
            most_common_stack = max(counts, key=lambda stack: counts[stack], default="")
            self.waits = Waits(tuple(self._windows), most_common_stack)

        self._stacks.append(Counter())
        self._window = _OpenWindow()

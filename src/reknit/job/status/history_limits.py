"""Bounds the writes of a job's stored history, and the output that it contains."""

from __future__ import annotations

import math
from collections.abc import Mapping

MIN_INTERVAL = 2.0
MAX_INTERVAL = 30.0
_INTERVAL_SHARE = 0.02  # The share of a curve that the loss of the host may cost.
_BURST = 30  # The number of changes that are written without delay.
CHANGE_INTERVAL = 10.0  # The time between the writes of further changes.

MAX_OUTPUT_BYTES = 1 << 20  # For all workers together.
MAX_WORKERS = 2000  # Beyond this number, those that have left first are forgotten.


def routine_interval(uptime: float) -> float:
    """Return the seconds between two updates of the curves and the output."""
    return min(max(_INTERVAL_SHARE * uptime, MIN_INTERVAL), MAX_INTERVAL)


class WriteSchedule:
    """Limits the writes of a history to one per `CHANGE_INTERVAL` in the long run."""

    def __init__(self, now: float) -> None:
        self._started = now
        self._written_at = -math.inf
        self._paid_until = -math.inf  # Each write advances this by `CHANGE_INTERVAL`.

    def is_due(self, now: float, *, has_changed: bool) -> bool:
        """Return whether to write. `has_changed` refers to the state, an incident or an alert."""
        if has_changed and self._paid_until - now < _BURST * CHANGE_INTERVAL:
            return True
        return now - self._written_at >= routine_interval(now - self._started)

    def record_write(self, now: float) -> None:
        """Count a write, even if it fails."""
        if now - self._written_at < routine_interval(now - self._started):
            self._paid_until = max(self._paid_until, now) + CHANGE_INTERVAL
        self._written_at = now


def limit_output(output: Mapping[str, str]) -> dict[str, str]:
    """Keep the last workers, and shorten the text of each to an equal share of the limit."""
    workers = list(output)[-MAX_WORKERS:]
    share = MAX_OUTPUT_BYTES // max(len(workers), 1)
    return {worker: _last_lines(output[worker], share) for worker in workers}


def _last_lines(text: str, max_bytes: int) -> str:
    data = text.encode(errors="replace")
    if len(data) <= max_bytes:
        return text
    end = data[-max_bytes:].decode(errors="ignore")
    return end.partition("\n")[2] or end

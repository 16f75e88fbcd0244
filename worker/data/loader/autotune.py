"""How many of a loader's processes are started for a short epoch: those that the epoch before had work for.

To fork a process with a model in it, and to end it, takes as long as several batches. None depends on who fetches it.
"""

from __future__ import annotations

import math
import time
from typing import Any

from torch.utils.data import DataLoader

SHORT = 30.0
"""Seconds of an epoch from which on starting processes is not felt."""
RESERVE = 3
"""So many times as many processes are started as were busy in the mean."""


def needed(most: int, busy: float, seconds: float) -> int:
    """Processes, 1 to `most`, after an epoch of `seconds` (0: none) in which fetching took `busy` seconds in all."""
    return min(most, max(1, math.ceil(RESERVE * busy / seconds))) if 0 < seconds < SHORT else most


class Autotune:
    """Measures the epochs of a script's loader. One with a `worker_init_fn` may count on its processes: it has all."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._most, self._ahead = loader.num_workers, loader.num_workers * (loader.prefetch_factor or 0)
        self._fixed = loader.worker_init_fn is not None or loader.persistent_workers
        self._began = self._last = self._busy = 0.0

    def begin(self, loader: DataLoader[Any]) -> None:
        """An epoch begins: set the processes of the loader that will fetch it, which keep as many batches ready."""
        if self._most and not self._fixed:
            loader.num_workers = needed(self._most, self._busy, self._last - self._began)
            loader.prefetch_factor = math.ceil(self._ahead / loader.num_workers)
        self._began = self._last = time.monotonic()
        self._busy = 0.0

    def fetched(self, seconds: float) -> None:
        """A batch has arrived that took a process so long, waiting for files included."""
        self._busy += seconds
        self._last = time.monotonic()

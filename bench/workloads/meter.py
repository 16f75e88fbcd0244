"""Measures throughput from inside a training loop, in the same way for all systems."""

from __future__ import annotations

import json
import os
import statistics
import time
from pathlib import Path


class Meter:
    """Measures a training loop's throughput after a warmup, and writes the result to a file.

    Args:
        directory: The directory of the result file.
        worker: The name of this worker.
        warm: Seconds of warmup, counted from the first step.
        seconds: Seconds to measure.
    """

    def __init__(self, directory: str, worker: str, warm: float, seconds: float) -> None:
        self._file = Path(directory) / f"{worker}.{os.getpid()}.metered"
        self._warm = warm
        self._seconds = seconds
        self._first = 0.0
        self._start = 0.0
        self._cpu = 0.0
        self._last = 0.0
        self._took: list[float] = []
        self._done = False

    def completed(self, samples: int) -> None:
        """Record the completion of a step with a global batch of `samples`."""
        now = time.perf_counter()
        if self._done:
            return
        if not self._first:
            self._first = now
        if not self._start:
            if now - self._first >= self._warm:
                self._start = self._last = now
                self._cpu = time.process_time()
                self._file.with_suffix(".began").touch()
            return
        self._took.append(now - self._last)
        self._last = now
        if now - self._start >= self._seconds:
            self._done = True
            self._write(samples)

    def _write(self, samples: int) -> None:
        steps = len(self._took)
        seconds = self._last - self._start
        result = {
            "steps": steps,
            "samples_per_s": samples * steps / seconds,
            "step_ms_median": 1e3 * statistics.median(self._took),
            "cpu_ms_a_step": 1e3 * (time.process_time() - self._cpu) / steps,
        }
        new = self._file.with_suffix(".new")
        new.write_text(json.dumps(result))
        new.rename(self._file)

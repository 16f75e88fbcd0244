"""Builds a worker's heartbeats, which report its progress and its speed."""

from __future__ import annotations

import bisect
import collections
import math
import time
from collections.abc import Callable

import psutil

from reknit.events import WorkerHeartbeat
from reknit.worker.process.metrics import recorder

from .driver import RingDriver

_WINDOW = 5.0  # The seconds over which the throughput is averaged.
_MAX_STEPS = 2048  # The greatest number of steps in that average.
_MAX_SLOTS = 32  # The number of micro-batches over which the compute time is averaged.


class HeartbeatMeter:
    """Measures step and micro-batch times, and builds this worker's heartbeats.

    Args:
        store_error: Returns the error that delays the restore of a checkpoint, or None.
    """

    def __init__(self, driver: RingDriver, store_error: Callable[[], str | None]) -> None:
        self._driver = driver
        self._store_error = store_error
        # The time of each recent step, and the total number of samples after it.
        self._steps: collections.deque[tuple[float, int]] = collections.deque(maxlen=_MAX_STEPS)
        self._slots: collections.deque[float] = collections.deque(maxlen=_MAX_SLOTS)
        self._computed = 0
        self._samples = 0
        self._loss: float | None = None
        self._finite = True
        self._process = psutil.Process()

    def record_slot(self, seconds: float) -> None:
        """Record the compute time of a micro-batch.

        The first one includes warm-up, so the second replaces it.
        """
        if self._computed == 1:
            self._slots.clear()
        self._slots.append(seconds)
        self._computed += 1

    def record_step(self, samples: int, loss: float | None) -> None:
        """Record the sample count and the loss of a committed step for the next heartbeat."""
        recorder.poll()  # Collect the logged metrics whose copies from the device have finished.
        self._samples += samples
        self._steps.append((time.monotonic(), self._samples))
        self._loss = loss
        # Only the latest loss counts, so that the heartbeat shows a recovery from a NaN.
        self._finite = loss is None or math.isfinite(loss)

    def heartbeat(self) -> WorkerHeartbeat:
        """Return a heartbeat with this worker's current progress, throughput and resource usage."""
        driver = self._driver
        now = time.monotonic()
        rate, step_seconds = self._throughput(now)
        step = driver.state.training_step
        if step is None:
            step = driver.state.step
        own_ranges = [owner for owner in driver.state.owners if owner.worker == driver.worker]
        loss = self._loss if self._finite else None

        return WorkerHeartbeat(
            worker=driver.worker,
            incarnation=driver.state.incarnation,
            generation=driver.state.generation,
            step=step,
            committed=driver.state.step,
            phase=driver.state.phase,
            in_phase=now - driver.state.phase_since,
            samples=self._samples,
            rate=rate,
            step_seconds=step_seconds,
            compute_seconds=self._mean_slot_seconds(),
            slots=sum(owned.end - owned.first for owned in own_ranges),
            loss=loss,
            loss_finite=self._finite,
            rss=self._process.memory_info().rss,
            current=driver.state.up_to_date,
            cpu_seconds=time.process_time(),
            store_error=self._store_error() or "",
        )

    def _throughput(self, now: float) -> tuple[float, float]:
        """Return the recent samples per second and seconds per step.

        The average covers the window that ends with the latest step, and at least one whole step.
        Both values are 0, which stands for unknown, until two steps have ended. The rate is also 0
        while the next step is overdue by more than the window. The step time remains, because the
        services derive their timeouts for a stalled ring from it.
        """
        steps = list(self._steps)  # The training thread appends concurrently.
        if len(steps) <= 1:
            return 0.0, 0.0

        end_time, end_samples = steps[-1]
        oldest = bisect.bisect_left(steps, (end_time - _WINDOW, 0))
        recent = steps[min(oldest, len(steps) - 2) :]
        start_time, start_samples = recent[0]
        seconds = end_time - start_time
        if seconds == 0:
            return 0.0, 0.0

        step_seconds = seconds / (len(recent) - 1)
        is_stalled = now - end_time > step_seconds + _WINDOW
        rate = 0.0 if is_stalled else (end_samples - start_samples) / seconds
        return rate, step_seconds

    def _mean_slot_seconds(self) -> float:
        durations = list(self._slots)
        if not durations:
            return 0.0
        return sum(durations) / len(durations)

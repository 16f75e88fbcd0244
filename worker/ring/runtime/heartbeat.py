"""Builds a worker's heartbeats, which report its progress and its speed."""

from __future__ import annotations

import bisect
import collections
import math
import time
from collections.abc import Callable

import psutil

from reknit.events import WorkerHeartbeat
from reknit.job.sampling.sample_order import SampleSchedule
from reknit.worker.process.metrics import recorder

from .driver import RingDriver

_WINDOW = 5.0
_SLOTS = 32


class HeartbeatMeter:
    """Measures step and micro-batch times on the training thread, and builds this worker's heartbeats.

    Args:
        store_error: Returns the error that delays the restore of a checkpoint, or an empty string.
    """

    def __init__(
        self, driver: RingDriver, schedule: SampleSchedule, store_error: Callable[[], str]
    ) -> None:
        self._driver = driver
        self._schedule = schedule
        self._store_error = store_error
        self._steps: collections.deque[tuple[float, int]] = collections.deque(maxlen=2048)
        self._slots: collections.deque[float] = collections.deque(maxlen=_SLOTS)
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
        recorder.poll()
        self._samples += samples
        self._steps.append((time.monotonic(), self._samples))
        self._loss = loss
        # Earlier nonfinite steps no longer count.
        self._finite = loss is None or math.isfinite(loss)

    def heartbeat(self) -> WorkerHeartbeat:
        """Return a heartbeat with this worker's current progress, throughput and resource usage."""
        driver = self._driver
        schedule = self._schedule
        now = time.monotonic()
        steps = list(self._steps)
        recent = steps[bisect.bisect_left(steps, (now - _WINDOW, 0)) :]
        span = recent[-1][0] - recent[0][0] if len(recent) > 1 else 0.0
        slots = list(self._slots)
        step = (
            driver.state.training_step
            if driver.state.training_step is not None
            else driver.state.step
        )
        return WorkerHeartbeat(
            worker=driver.worker,
            incarnation=driver.state.incarnation,
            generation=driver.state.generation,
            step=step,
            committed=driver.state.step,
            phase=driver.state.phase,
            in_phase=now - driver.state.phase_since,
            samples=self._samples,
            rate=(recent[-1][1] - recent[0][1]) / span if span else 0.0,
            step_seconds=span / (len(recent) - 1) if span else 0.0,
            compute_seconds=sum(slots) / len(slots) if slots else 0.0,
            slots=sum(r.end - r.first for r in driver.state.owners if r.worker == driver.worker),
            loss=self._loss if self._finite else None,
            loss_finite=self._finite,
            epoch=schedule.epoch_of(min(step, schedule.steps - 1)),
            steps_in_all=driver.state.total,
            rss=self._process.memory_info().rss,
            current=driver.state.up_to_date,
            cpu_seconds=time.process_time(),
            store_error=self._store_error(),
        )

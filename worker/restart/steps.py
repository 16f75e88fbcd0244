"""Counts and times the steps of a rank, whose host may run ahead of its accelerator."""

from __future__ import annotations

import collections
import time
from collections.abc import Callable
from typing import Any

import torch

from reknit.worker.device.inventory import is_unused
from reknit.worker.device.streams import (
    current_stream,
    has_timed_events,
    record_event,
    wait_for_device,
    wait_for_stream,
)
from reknit.worker.process.collectives import check_process_groups
from reknit.worker.process.metrics import recorder
from reknit.worker.process.step_counter import StepCounter

# Seconds after which the other streams are assumed to wait for a later step of another rank.
_OTHER_STREAMS_TIMEOUT = 5.0


class Steps:
    """Follows each step from its launch on the host to its completion on the device.

    A step is *launched* when its Python code has run. It is *completed* when its kernels have run
    too, and no collective has failed. Without an accelerator, the two coincide.

    No thread watches the device. The methods that advance, poll or wait call ``on_completed`` with
    each completed step, and raise ``DistBackendError`` after a failed collective. ``on_timed``
    receives the seconds between the ends of two steps, possibly one step later.
    """

    def __init__(
        self,
        on_completed: Callable[[int], None],
        on_timed: Callable[[float], None],
        *,
        has_peers: bool,
    ) -> None:
        self.launched = 0
        self.counter = StepCounter()  # The agent reads the rank's progress from here.
        self.device: torch.device | None = None
        self._on_completed = on_completed
        self._on_timed = on_timed
        # The event that follows the kernels of each incomplete step, oldest first.
        self._events: collections.deque[torch.Event] = collections.deque()
        # The ends of the latest timed step and of later completed ones, as events or host times.
        self._ends: collections.deque[Any] = collections.deque()
        self._waits_for_all_streams = True
        self._other_streams_timeout = _OTHER_STREAMS_TIMEOUT if has_peers else None
        self.reset_timer(0.0)

    @property
    def completed(self) -> int:
        """The number of steps that the device is known to have completed."""
        return self.launched - len(self._events)

    def use(self, device: torch.device | None) -> None:
        """Follow the next steps on ``device``, if there is one and the script uses it."""
        if device is None or device == self.device:
            return
        # Recording an event would create a CUDA context on an unused device.
        if is_unused(device):
            return
        self.device = device
        self._ends.clear()

    def skip_to(self, step: int) -> None:
        """Pass the steps of a skipped training, without reporting them as progress."""
        self.launched = step
        recorder.step = step

    def start_at(self, step: int) -> None:
        """Continue after a saved step."""
        self.skip_to(step)
        self._timed_from_step = step
        self.counter.store(step)

    def advance(self) -> int:
        """Count a launched step without waiting for the device, and return its number."""
        self.launched += 1
        self.counter.store_launched(self.launched)
        recorder.step = self.launched
        recorder.poll()
        if self.device is None:
            self._publish(None)
            return self.launched

        stream = current_stream(self.device)
        # Even an idle stream takes a moment to complete a new event, so `poll` would miss the step.
        is_idle = stream.query()
        self._events.append(record_event(self.device))
        if is_idle:
            self._complete(len(self._events))
        else:
            self.poll()
        return self.launched

    def poll(self) -> None:
        """Complete the steps that the device has finished, without waiting."""
        count = 0
        while count < len(self._events) and self._events[count].query():
            count += 1
        if count:
            self._complete(count)

    def wait(self, *, remaining: int = 0) -> None:
        """Wait until at most ``remaining`` steps are incomplete."""
        self.poll()
        count = len(self._events) - remaining
        if count > 0:
            self._events[count - 1].synchronize()
            self._complete(count)

    def wait_for_device(self) -> None:
        """Complete all steps, and wait for all streams, on which the script may update its state.

        An ``irecv`` may need the next step of a peer. If the other streams do not become idle, this
        and all later calls therefore wait only for the current one.
        """
        if self.device is None:
            return
        self.wait()
        wait_for_stream(self.device)
        if self._waits_for_all_streams:
            self._waits_for_all_streams = wait_for_device(self.device, self._other_streams_timeout)
        self._report_durations()
        self.check_collectives()

    def check_collectives(self) -> None:
        """Raise an error if a collective has failed, since tensors may then have wrong values."""
        check_process_groups(self.device)

    def _complete(self, count: int) -> None:
        self.check_collectives()  # An aborted collective also lets its event complete.
        for _ in range(count):
            self._publish(self._events.popleft())

    def _publish(self, event: torch.Event | None) -> None:
        self._ends.append(event if has_timed_events(self.device) else time.monotonic())
        self._report_durations()
        self.counter.store(self.completed)
        self._on_completed(self.completed)

    def _report_durations(self) -> None:
        ends = self._ends
        are_events = has_timed_events(self.device)
        # The event on an idle stream may still be pending, and then has no time yet.
        while len(ends) > 1 and (not are_events or ends[1].query()):
            start = ends.popleft()
            self._on_timed(start.elapsed_time(ends[0]) / 1000 if are_events else ends[0] - start)

    def reset_timer(self, now: float) -> None:
        """Discard the estimate of a step's duration."""
        self._timed_from_step = self.launched
        self._timed_since = now
        self._seconds = 0.0

    def seconds_per_step(self, now: float) -> float:
        """Estimate a step's duration, or return the previous estimate if no step has completed.

        Only steps that were both launched and completed within the measurement count, so the
        result is never too short.
        """
        if self.completed > self._timed_from_step:
            self._seconds = (now - self._timed_since) / (self.completed - self._timed_from_step)
        return self._seconds

    def restart_timer(self, now: float) -> None:
        """Start the next measurement, unless the device still runs the first step of this one."""
        if self.completed > self._timed_from_step or not self._events:
            self._timed_from_step = self.launched
            self._timed_since = now

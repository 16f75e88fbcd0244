"""Counts and times the steps of a rank, whose host may run ahead of its accelerator."""

from __future__ import annotations

import time
from collections.abc import Callable

import torch

from reknit.worker.process.collective_errors import check_process_groups
from reknit.worker.process.metrics import recorder
from reknit.worker.process.step_counter import StepCounter

from .schedule import StepTimer
from .tensors.device_queue import DeviceQueue


class StepTracker:
    """Follows each step from its launch on the host to its completion on the device.

    A step is *launched* when its Python code has run, and *completed* when its kernels have run
    too. Without an accelerator, the two coincide. No thread watches the device: :meth:`advance` and
    the methods that poll or wait detect completions, and call ``on_completed`` themselves. They
    raise ``DistBackendError`` if a collective has failed.

    Args:
        on_completed: Called with the number of each step that the device has completed.

    Attributes:
        launched: The number of launched steps, including those before the latest restart.
        counter: The shared memory from which the agent reads the rank's progress.
        queue: The launched steps that the device has not completed.
    """

    def __init__(self, on_completed: Callable[[int], None]) -> None:
        self.launched = 0
        self.counter = StepCounter()
        self.queue = DeviceQueue(self._publish_completed)
        self._on_completed = on_completed
        self._timer = StepTimer(self.launched, time.monotonic())

    @property
    def completed(self) -> int:
        """The number of steps that the device is known to have completed."""
        return self.launched - len(self.queue)

    def advance(self) -> None:
        """Count a launched step, and report it to the agent and to ``reknit.log``."""
        self.launched += 1
        self.counter.store_launched(self.launched)
        recorder.step = self.launched
        recorder.poll()
        self.queue.add(self.launched)

    def skip_to(self, step: int) -> None:
        """Set the step count without reporting it to the agent. The queue must be empty.

        A restarted script uses this to pass a training that had already finished.
        """
        self.launched = step
        recorder.step = step

    def start_at(self, step: int) -> None:
        """Set the step count, report it to the agent, and time the steps after it."""
        self.skip_to(step)
        self._timer.start_step = step
        self.counter.store(step)

    def report_accumulation(self, *, is_first: bool) -> None:
        """Report to the agent whether the rank is in its first gradient accumulation."""
        self.counter.store_first_accumulation(is_first)

    def use_device(self, device: torch.device | None) -> None:
        """Follow the next steps on ``device``. None keeps the current device, if there is one."""
        self.queue.use(device)

    def poll_device(self) -> None:
        """Publish the steps that the device has completed, without waiting."""
        self.queue.poll()

    def wait_for_device(self) -> None:
        """Wait until the device has completed all launched steps."""
        self.queue.wait()

    def check_collectives(self) -> None:
        """Raise an error if a collective has failed, since tensors may then have wrong values."""
        check_process_groups(self.queue.device)

    def seconds_per_step(self, now: float) -> float:
        """Update and return the estimate at the monotonic time ``now``. It is initially 0."""
        return self._timer.measure(now, completed=self.completed)

    def start_next_measurement(self) -> None:
        """Time the following steps, and keep the current estimate until one has completed."""
        self._timer.restart(time.monotonic(), launched=self.launched, completed=self.completed)

    def reset_timer(self) -> None:
        """Discard the estimate of the duration of a step."""
        self._timer = StepTimer(self.launched, time.monotonic())

    def _publish_completed(self, step: int) -> None:
        self.counter.store(step)
        self._on_completed(step)

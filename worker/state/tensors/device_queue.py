"""Tracks which of the steps that the host has launched are complete on the accelerator."""

from __future__ import annotations

import collections
from collections.abc import Callable

import torch

from reknit._compat import torch_internals
from reknit.worker.process.collective_errors import check_process_groups
from reknit.worker.process.streams import current_stream


class DeviceQueue:
    """The steps whose kernels may still be queued on a rank's accelerator.

    A step is complete when its kernels have run and no collective has failed. Without an
    accelerator, it is complete when it is added. The methods that complete steps raise
    ``DistBackendError`` after a failed collective.

    The host runs ahead of the device, so a step that the script has finished may still fail. Call
    :meth:`use` to select the device, and :meth:`add` after each step. There is no background
    thread: steps complete only within :meth:`add`, :meth:`poll` and the two waiting methods. This
    class is not thread-safe.

    Args:
        on_completed: Called with the number of each step that is found to be complete, in order.
            It must not call back into this queue.

    Attributes:
        device: The accelerator, or None until :meth:`use` has accepted one.
    """

    def __init__(self, on_completed: Callable[[int], None]) -> None:
        self.device: torch.device | None = None
        self._on_completed = on_completed
        # Each incomplete step with the event that follows its kernels, oldest first.
        self._events: collections.deque[tuple[int, torch.Event]] = collections.deque()

    def __len__(self) -> int:
        """Return the number of steps that are not known to be complete."""
        return len(self._events)

    def use(self, device: torch.device | None) -> None:
        """Track the following steps on ``device``. Steps that are already queued remain queued.

        The current device is kept if ``device`` is None, or a GPU on which the script has reserved
        no memory. Recording an event there would create a CUDA context on an unused device.
        """
        if device is None or device == self.device:
            return
        if device.type == "cuda" and torch_internals.reserved_memory(torch.cuda, device.index) == 0:
            return
        self.device = device

    def add(self, step: int) -> None:
        """Mark the end of a step on the current stream, without waiting for the device."""
        if self.device is None:
            self._on_completed(step)
            return
        stream = current_stream(self.device)
        # Query the stream before recording. Even an idle stream takes a moment to complete a new
        # event, so `poll` would miss a step that has already finished.
        is_idle = stream.query()
        self._events.append((step, stream.record_event()))
        if is_idle:
            self._complete(len(self._events))
        else:
            self.poll()

    def poll(self) -> None:
        """Complete the steps that the device has finished, without waiting."""
        count = 0
        for _, event in self._events:
            if not event.query():
                break
            count += 1
        if count:
            self._complete(count)

    def wait(self, *, remaining: int = 0) -> None:
        """Wait until at most ``remaining`` steps are incomplete."""
        self.poll()
        count = len(self._events) - remaining
        if count <= 0:
            return
        _, event = self._events[count - 1]
        event.synchronize()
        self._complete(count)

    def wait_for_current_stream(self) -> None:
        """Complete all steps, and wait for any later work on the current stream.

        Waiting for the whole device could deadlock, because an ``irecv`` may need the next step of
        another rank.
        """
        if self.device is not None:
            self.wait()
            current_stream(self.device).synchronize()
            check_process_groups(self.device)

    def _complete(self, count: int) -> None:
        """Report the oldest ``count`` steps, whose kernels must have run."""
        # An aborted collective also lets its event complete, but leaves invalid results. In that
        # case, this raises and the steps remain queued.
        check_process_groups(self.device)
        for _ in range(count):
            step, _event = self._events.popleft()
            self._on_completed(step)

"""A rank's completed steps and its time spent saving, in memory that it shares with its agent.

A rank that aborts or receives SIGKILL cannot report its last step, and a periodic report would be
out of date. The agent therefore reads the counter itself, even after the rank has exited. Counting
a step needs no system call.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import time
from collections.abc import Iterator
from typing import NamedTuple

from reknit._utils import memfd

# The step of a counter until `reknit.State` has determined the step at which training starts.
UNKNOWN = -1


class CounterReading(NamedTuple):
    """The contents of a step counter."""

    # The number of completed steps, including those before the latest restart.
    step: int = UNKNOWN
    # The monotonic time at which that step was completed or restored.
    step_at: float = 0.0
    # Seconds for which saving has blocked this process before `step_at`.
    saving_before: float = 0.0
    # Seconds for which saving has blocked this process since `step_at`.
    saving_after: float = 0.0
    # The step of the latest snapshot in memory.
    snapshot_step: int = UNKNOWN
    # 1 while saving blocks the process.
    is_saving: int = 0
    # Like `step`, but with the steps that may still be queued on the accelerator.
    launched_step: int = UNKNOWN
    # 1 while the process has gradients, but has not completed any optimizer step.
    in_first_accumulation: int = 0


class _Shared(ctypes.Structure):
    # Each field is written with one aligned store, so the agent never reads half of a value.
    _fields_ = tuple(
        (name, ctypes.c_double if isinstance(default, float) else ctypes.c_int64)
        for name, default in CounterReading._field_defaults.items()
    )


class StepCounter:
    """Writes the fields of `CounterReading`. The agent passes ``descriptor`` to :func:`read`."""

    def __init__(self) -> None:
        self.descriptor = memfd.create("reknit-step-counter")
        size = os.write(self.descriptor, _Shared(*CounterReading()))
        self._shared = _Shared.from_buffer(mmap.mmap(self.descriptor, size))

    def store(self, step: int) -> None:
        """Record the number of completed steps, including those before the latest restart."""
        shared = self._shared
        shared.step_at = time.monotonic()
        shared.saving_before += shared.saving_after
        shared.saving_after = 0.0
        shared.step = step

    def store_launched(self, step: int) -> None:
        """Record the number of steps that the host has launched."""
        self._shared.launched_step = step

    def store_first_accumulation(self, is_in_progress: bool) -> None:
        """Record whether the completed steps have only accumulated gradients."""
        self._shared.in_first_accumulation = is_in_progress

    def store_snapshot_step(self, step: int) -> None:
        """Record the step of the latest snapshot in memory."""
        self._shared.snapshot_step = step

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Count the duration of a block as time for which saving has blocked training."""
        started_at = time.monotonic()
        self._shared.is_saving = 1
        try:
            yield
        finally:
            self._shared.is_saving = 0
        self._shared.saving_after += time.monotonic() - started_at


def read(descriptor: int | None) -> CounterReading:
    """Return the contents of a rank's counter, or the defaults if the rank has sent none."""
    if descriptor is None:
        return CounterReading()
    shared = _Shared.from_buffer_copy(os.pread(descriptor, ctypes.sizeof(_Shared), 0))
    return CounterReading(*(getattr(shared, name) for name in CounterReading._fields))

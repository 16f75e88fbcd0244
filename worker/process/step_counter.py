"""A rank's completed steps and its time spent saving, in memory that it shares with its agent.

A rank that aborts or receives SIGKILL cannot report its last step, and a periodic report would be
out of date. The agent therefore reads the counter itself, even after the rank has exited. Counting
a step needs no system call.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import struct
import time
from collections.abc import Iterator
from typing import NamedTuple

from reknit._utils import memfd

# The step of a counter until `reknit.State` has determined the step at which training starts.
UNKNOWN = -1

# One code for each field of `CounterReading`.
_LAYOUT = struct.Struct("qdddqqqq")
_FIELD_BYTES = 8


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


class StepCounter:
    """A rank's count of completed steps.

    Attributes:
        descriptor: The file that holds the count. The rank sends it to its agent, which passes it
            to :func:`read`.
    """

    def __init__(self) -> None:
        self.descriptor = memfd.create("reknit-step-counter")
        os.write(self.descriptor, _LAYOUT.pack(*CounterReading()))
        memory = memoryview(mmap.mmap(self.descriptor, _LAYOUT.size))
        # Each field is written with one aligned store. `pack_into` would first clear the memory.
        self._step = _field(memory, "step").cast("q")
        self._step_at = _field(memory, "step_at").cast("d")
        self._saving_before = _field(memory, "saving_before").cast("d")
        self._saving_after = _field(memory, "saving_after").cast("d")
        self._snapshot_step = _field(memory, "snapshot_step").cast("q")
        self._is_saving = _field(memory, "is_saving").cast("q")
        self._launched_step = _field(memory, "launched_step").cast("q")
        self._in_first_accumulation = _field(memory, "in_first_accumulation").cast("q")

    def store(self, step: int) -> None:
        """Record the number of completed steps, including those before the latest restart."""
        self._step_at[0] = time.monotonic()
        self._saving_before[0] += self._saving_after[0]
        self._saving_after[0] = 0.0
        self._step[0] = step

    def store_launched(self, step: int) -> None:
        """Record the number of steps that the host has launched."""
        self._launched_step[0] = step

    def store_first_accumulation(self, is_in_progress: bool) -> None:
        """Record whether the completed steps have only accumulated gradients."""
        self._in_first_accumulation[0] = is_in_progress

    def store_snapshot_step(self, step: int) -> None:
        """Record the step of the latest snapshot in memory."""
        self._snapshot_step[0] = step

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Count the duration of a block as time for which saving has blocked training."""
        started_at = time.monotonic()
        self._is_saving[0] = 1
        try:
            yield
        finally:
            self._is_saving[0] = 0
        self._saving_after[0] += time.monotonic() - started_at


def _field(memory: memoryview, name: str) -> memoryview:
    offset = CounterReading._fields.index(name) * _FIELD_BYTES
    return memory[offset : offset + _FIELD_BYTES]


def read(descriptor: int | None) -> CounterReading:
    """Return the contents of a rank's step counter.

    The step is `UNKNOWN` if the rank has not sent a counter.
    """
    if descriptor is None:
        return CounterReading()
    data = os.pread(descriptor, _LAYOUT.size, 0)
    return CounterReading(*_LAYOUT.unpack(data))

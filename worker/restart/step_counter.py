"""The number of steps that a rank has completed, in memory that the rank shares with its agent.

A rank that aborts or receives SIGKILL cannot report its last step, and a periodic report would be out of date. The
agent therefore reads the counter itself, even after the rank has exited. Counting a step needs no system call.
"""

from __future__ import annotations

import mmap
import os
import struct

from reknit.runtime import memfd

UNKNOWN = -1
"""The value of a counter until ``reknit.State`` has determined the step at which training starts."""

_LAYOUT = struct.Struct("q")


class StepCounter:
    """A rank's count of completed steps.

    Attributes:
        descriptor: The file that holds the count. The rank sends it to its agent, which passes it to :func:`read`.
    """

    def __init__(self) -> None:
        self.descriptor = memfd.create("reknit-step-counter")
        os.write(self.descriptor, _LAYOUT.pack(UNKNOWN))
        self._value = memoryview(mmap.mmap(self.descriptor, _LAYOUT.size)).cast("q")

    def store(self, step: int) -> None:
        """Record the number of completed steps, including those before the latest restart."""
        self._value[0] = step


def read(descriptor: int | None) -> int:
    """Return the value of a rank's step counter, or `UNKNOWN` if the rank has not sent one."""
    if descriptor is None:
        return UNKNOWN
    step: int = _LAYOUT.unpack(os.pread(descriptor, _LAYOUT.size, 0))[0]
    return step

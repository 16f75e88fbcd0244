"""A pool of the flat buffers that hold micro-batch gradients and all-reduce results."""

from __future__ import annotations

import threading

import torch

from reknit._utils.large_buffers import Buffer
from reknit.worker.reduction.flat_layout import Shape
from reknit.worker.ring.collective.shared_buffers import SharedBuffers
from reknit.worker.ring.protocol.tasks import Result

_RESERVE = 2
"""The target number of free buffers while results are being streamed to joining workers.

`preallocate` fills the pool to this size, and `drop_hold` does not grow the pool beyond it.
"""


class BufferPool:
    """A pool of reusable gradient buffers with the size of the most recently requested layout.

    A caller owns a buffer from `take` until `give`. Once a buffer holds a committed all-reduce
    result, several readers share it. For example, while a worker is joining:

    1. The catch-up stream queues the result for that worker, and calls `hold`.
    2. The protocol no longer needs the result, and calls `release`. The hold defers the release.
    3. The stream has sent the result, and calls `drop_hold`, which can now recycle the buffer.

    `Result.sending` is True while the result has a hold, or while a ring link reads its buffer. A
    link does not notify the pool. If it is still sending during the last of these calls, the buffer
    is left to the garbage collector.

    Args:
        shape: The initial layout of the buffers.
        lock: The driver's lock, which also guards the fields of each `Result`.
        shared: Allocates the buffers in shared memory. Without it, the layout allocates them.
    """

    def __init__(
        self, shape: Shape, lock: threading.Condition, shared: SharedBuffers | None = None
    ) -> None:
        self._shared = shared
        self._shape = shape
        self._lock = lock
        self._free: list[Buffer] = []

    def take(self, shape: Shape | None = None) -> Buffer:
        """Return an uninitialized buffer with the given layout, or else the last requested one."""
        with self._lock:
            if shape is not None and shape is not self._shape:
                self._shape = shape
                self._free = [buffer for buffer in self._free if buffer.nbytes == shape.nbytes]
            if self._free:
                return self._free.pop()
            return self._allocate()

    def give(self, *buffers: Buffer) -> None:
        """Return buffers to the pool, which drops those whose size does not match its layout."""
        with self._lock:
            self._free += (buffer for buffer in buffers if buffer.nbytes == self._shape.nbytes)

    def preallocate(self) -> None:
        """Allocate and touch free buffers, so that the training thread incurs no page faults."""
        for _ in range(_RESERVE):
            with self._lock:
                if len(self._free) >= _RESERVE:
                    return
            buffer = self._allocate()
            torch.from_numpy(buffer).zero_()  # This releases the GIL.
            self.give(buffer)

    def release(self, result: Result) -> None:
        """Return a result's buffer to the pool, or defer that while it is held or being sent.

        This also drops its gradients on the device, unless a holder still has to download them.
        """
        with self._lock:
            holder_needs_download = result.holds != 0 and not result.downloaded
            if not holder_needs_download:
                result.on_device = None
            if result.sending:
                result.release_deferred = True
            else:
                self.give(result.buffer)

    def hold(self, result: Result) -> None:
        """Prevent the reuse of a result's buffer until `drop_hold` is called."""
        with self._lock:
            result.holds += 1

    def drop_hold(self, result: Result) -> None:
        """Undo `hold`, and recycle a released buffer if the pool has few free ones."""
        with self._lock:
            result.holds -= 1
            if result.release_deferred and not result.sending:
                result.release_deferred = False  # The deferred release must happen only once.
                # A slow stream can hold the results of many steps. Recycling all of them would keep
                # that memory allocated after the stream has ended.
                if len(self._free) < _RESERVE:
                    self.give(result.buffer)

    def _allocate(self) -> Buffer:
        if self._shared is None:
            return self._shape.empty()
        return self._shared.allocate(self._shape.nbytes)


def host_buffer(result: Result) -> Buffer:
    """Return a result's flat buffer, after copying its gradients from the device if necessary."""
    gradients = result.on_device  # Another thread may clear the attribute.
    if gradients is not None and not result.downloaded:
        torch.from_numpy(result.buffer[: len(gradients)]).copy_(gradients)
        result.downloaded = True
    return result.buffer

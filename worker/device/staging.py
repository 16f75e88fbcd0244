"""Copies a large vector of bytes in chunks, so that the host can work on it at the same time.

All copies run on the current stream, through a host buffer that is pinned at its first use.
"""

from __future__ import annotations

import collections
import weakref
from collections.abc import Callable

import torch

from reknit._utils.large_buffers import Buffer

from .pinning import chunks, pin
from .streams import current_stream, start_thread

_pinned: weakref.WeakValueDictionary[int, Buffer] = weakref.WeakValueDictionary()


def pin_once(buffer: Buffer, device: torch.device) -> None:
    """Pin exactly the pages of a buffer. torch's allocator would round up to a power of two."""
    if device.type == "cuda" and id(buffer) not in _pinned:
        _pinned[id(buffer)] = buffer
        parts = chunks(buffer.ctypes.data, len(buffer))
        start_thread(lambda: all(pin(buffer, part, device) for part in parts), device).result()


def start_download(buffer: Buffer, source: torch.Tensor) -> Callable[[int], None]:
    """Start to fill the beginning of a buffer, and return a function that waits for some bytes."""
    pin_once(buffer, source.device)
    target = torch.from_numpy(buffer)
    pending: collections.deque[tuple[int, torch.Event]] = collections.deque()
    for part in chunks(buffer.ctypes.data, len(source)):
        target[part].copy_(source[part], non_blocking=True)
        pending.append((part.start, current_stream(source.device).record_event()))

    def wait(size: int) -> None:
        while pending and pending[0][0] < size:
            _, event = pending.popleft()
            if not event.query():
                event.synchronize()

    return wait


class Upload:
    """Copies the first ``size`` bytes of a buffer to ``result``, as soon as they are valid.

    The buffer must not change until the current stream has finished the copies.
    """

    def __init__(self, buffer: Buffer, size: int, device: torch.device) -> None:
        pin_once(buffer, device)
        self._source = torch.from_numpy(buffer)[:size]
        self._pending = collections.deque(chunks(buffer.ctypes.data, size))
        self.result = torch.empty_like(self._source, device=device)

    def advance(self, size: int) -> None:
        """Start to copy the chunks within the first ``size`` bytes."""
        while self._pending and self._pending[0].stop <= size:
            part = self._pending.popleft()
            self.result[part].copy_(self._source[part], non_blocking=True)

"""Lets several threads fill tensors from host memory, while others read the next pieces."""

from __future__ import annotations

import collections
import threading
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import torch

from reknit._utils.large_buffers import Buffer, anonymous

from .pinning import pin, pinning_device
from .streams import current_stream, start_thread, using


class StagingBuffers:
    """Host buffers of one size, of which each thread borrows one at a time.

    torch never frees its own pinned memory, whereas :meth:`clear` frees these.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self._free: dict[bool, list[Buffer]] = collections.defaultdict(list)  # By "is pinned".

    @contextmanager
    def borrow(self, target: torch.Tensor | None) -> Iterator[Buffer]:
        """Lend a buffer, which is pinned if the device of ``target`` gains from that."""
        device = None if target is None else pinning_device([target])
        free = self._free[device is not None]
        try:
            buffer = free.pop()
        except IndexError:
            buffer = np.frombuffer(anonymous(self.size), np.uint8)
            if device:
                start_thread(lambda: pin(buffer, slice(0, self.size), device), device).result()
        try:
            yield buffer
        finally:
            free.append(buffer)

    def clear(self) -> None:
        """Free the buffers."""
        self._free.clear()


class Uploads:
    """Gives other threads the state that a copy into some tensors would have on this thread."""

    def __init__(self, targets: Iterable[torch.Tensor]) -> None:
        devices = {target.device for target in targets if target.is_cuda}
        # On another stream, a copy could overtake the kernels that initialize its target.
        self._streams = {device: current_stream(device) for device in devices}
        self._is_inference_mode = torch.is_inference_mode_enabled()
        self._temporary_memory = threading.Lock()

    @staticmethod
    def supports(target: torch.Tensor) -> bool:
        """Return whether any thread can fill a tensor. A subclass may depend on further state."""
        return type(target) is torch.Tensor and (target.is_cpu or target.is_cuda)

    @contextmanager
    def into(self, target: torch.Tensor, *, is_contiguous: bool) -> Iterator[None]:
        """Enclose a blocking copy into a part of a target.

        A part that is not contiguous needs temporary device memory, so such copies take turns.
        """
        with ExitStack() as stack:
            stack.enter_context(torch.inference_mode(self._is_inference_mode))
            if target.is_cuda:
                stack.enter_context(using(self._streams[target.device]))
                if not is_contiguous:
                    stack.enter_context(self._temporary_memory)
            yield

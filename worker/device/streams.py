"""Orders the work on an accelerator, and waits for it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import torch


def current_stream(device: torch.device) -> Any:
    """Return the current stream of an accelerator.

    Deleting an event of a generic ``torch.Stream`` creates a CUDA context on the current device,
    which is GPU 0 unless the script has selected one. The events of ``torch.cuda`` do not have that
    effect.
    """
    module: Any = torch.cuda if device.type == "cuda" else torch.accelerator
    return module.current_stream(device)


def new_stream(device: torch.device) -> torch.Stream:
    """Return a stream whose work can overlap that of the script. It has no effect on the CPU."""
    return torch.Stream(device)


@contextlib.contextmanager
def using(stream: torch.Stream) -> Iterator[None]:
    """Make a stream the current one. Unlike ``with stream``, this is safe on several threads."""
    if stream.device.type == "cpu":
        yield
        return
    # Setting a stream also selects its device, which need not be the script's current one.
    with torch.accelerator.device_index(stream.device.index):
        previous = torch.accelerator.current_stream(stream.device)
        torch.accelerator.set_stream(stream)
        try:
            yield
        finally:
            torch.accelerator.set_stream(previous)


def wait_for_stream(device: torch.device) -> None:
    """Wait until the current stream of an accelerator is idle."""
    current_stream(device).synchronize()


def wait_for_device(device: torch.device) -> None:
    """Wait until all streams of an accelerator are idle."""
    torch.accelerator.synchronize(device)


def is_capturing(device: torch.device) -> bool:
    """Return whether the current stream records a CUDA graph, instead of running its kernels."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()

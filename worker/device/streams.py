"""Orders the work on an accelerator, and waits for it."""

from __future__ import annotations

import contextlib
import ctypes
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from typing import Any, TypeVar

import torch

from reknit._utils.background_writer import resolve

T = TypeVar("T")
_RELAXED_CAPTURE_MODE = 2  # CU_STREAM_CAPTURE_MODE_RELAXED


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


def wait_for_device(device: torch.device, timeout: float | None = None) -> bool:
    """Wait until all streams of an accelerator are idle, and return False after a timeout."""
    if device.type not in ("cuda", "xpu"):  # Other backends need not support that.
        wait_for_stream(device)
        return True
    if timeout is None:
        torch.accelerator.synchronize(device)
        return True
    idle = start_thread(lambda: torch.accelerator.synchronize(device), device, daemon=True)
    if not wait([idle], timeout).done:
        return False
    idle.result()
    return True


def has_timed_events(device: torch.device | None) -> bool:
    """Return whether the results of :func:`record_event` support ``elapsed_time``."""
    return device is not None and device.type == "cuda"


def record_event(device: torch.device) -> Any:
    """Return an event that follows the work on the current stream."""
    event = torch.cuda.Event(enable_timing=True) if device.type == "cuda" else None
    return current_stream(device).record_event(event)


def is_capturing(device: torch.device) -> bool:
    """Return whether the current stream records a CUDA graph, instead of running its kernels."""
    return device.type == "cuda" and torch.cuda.is_current_stream_capturing()


def start_thread(
    work: Callable[[], T], device: torch.device | None, *, daemon: bool = False
) -> Future[T]:
    """Run ``work`` on a new thread, which may call the API of ``device`` beside the script."""

    def run() -> T:
        if device is not None and device.type == "cuda":
            # Any call would otherwise create a context on GPU 0.
            torch.cuda.set_device(device)
            if torch.version.cuda:
                # In the default mode, a call fails while the script captures a CUDA graph, and
                # makes that capture fail too.
                mode = ctypes.c_int(_RELAXED_CAPTURE_MODE)
                ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))
        return work()

    future: Future[T] = Future()
    threading.Thread(
        target=resolve, args=(future, run), name="reknit-device", daemon=daemon
    ).start()
    return future

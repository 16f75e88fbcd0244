"""Downloads tensors from GPUs during the next forward and backward pass.

The next optimizer step waits for the downloads on the device, so the host never does. Any other
write may overtake them. The caller must therefore verify the result.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from reknit._utils.large_buffers import Buffer
from reknit.checkpoint.description import Piece

from .copies import start_pieces
from .streams import using

# The event that follows each unfinished group of downloads, and its device.
_unfinished: dict[torch.cuda.Event, torch.device] = {}


@functools.cache
def hook_optimizers() -> None:
    """Let all optimizers wait for downloads. A step that is already compiled is compiled again."""
    register_optimizer_step_pre_hook(_wait_on_device)


def _wait_on_device(*_: object) -> None:
    # This calls only functions of torch, because torch.compile would compile any other one.
    if torch.compiler.is_compiling():  # Reading `_unfinished` would add a guard.
        return
    for event, device in list(_unfinished.items()):
        if not torch.cuda.is_current_stream_capturing():  # A graph cannot wait for outside work.
            torch.cuda.current_stream(device).wait_event(event)


def start_downloads(
    tensors: Sequence[torch.Tensor], early: Sequence[Piece], late: Sequence[Piece], buffer: Buffer
) -> Callable[[], None]:
    """Queue the downloads of pieces into pinned memory, without keeping the tensors alive.

    Args:
        early: The pieces that are copied on the current streams, and thus before the next step.
        late: Pieces of contiguous tensors that are copied on a second stream of their device.

    Returns:
        A function that waits for all downloads. Call it once, on any thread.
    """
    start_pieces(tensors, early, buffer)
    events = []
    for device in {tensors[piece.tensor].device for piece in (*early, *late)}:
        stream = _side_stream(device)
        stream.wait_stream(torch.cuda.current_stream(device))
        # The host waits if about a thousand operations are queued. Small ones leave the queue fast.
        own = [piece for piece in late if tensors[piece.tensor].device == device]
        own.sort(key=lambda piece: piece.size)
        with using(stream):
            start_pieces(tensors, own, buffer)
        for piece in own:
            # The script may free a tensor, such as a gradient. The allocator then reuses its memory
            # after the download, and waits for that if the device is full.
            tensors[piece.tensor].record_stream(stream)
        event = stream.record_event(torch.cuda.Event(blocking=True))  # Its wait uses no CPU.
        _unfinished[event] = device
        events.append(event)

    def wait() -> None:
        for event in events:
            event.synchronize()
            del _unfinished[event]

    return wait


@functools.cache
def _side_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device)

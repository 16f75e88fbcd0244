"""Selects the transport of a run, and checks its requirements before the ring is connected.

``python -m reknit.worker.collective.select_transport nccl`` exits with status 0 if that transport can work on this
machine. Otherwise it prints one line of JSON with the fields ``error`` and ``hint``, and exits with status 2.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable, Iterable

import torch
import torch.distributed as dist

from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.runtime.large_buffers import Buffer

from . import process_group
from .group_transport import GroupTransport
from .pieces import Shape
from .transport import Tcp, Transport


@dataclasses.dataclass(frozen=True)
class PinnedShape(Shape):
    """A shape whose buffers are page-locked: a GPU reads and writes them without a copy in between."""

    def empty(self) -> Buffer:
        """A new buffer with undefined content; they are pooled, so each is locked once."""
        buffer: Buffer = torch.empty(self.nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
        return buffer


class Choice:
    """A transport that can be made once the rest of the session is there."""

    def __init__(self, name: str, parameters: Iterable[torch.Tensor]) -> None:
        tensors = list(parameters)
        self.name = name
        self._device = check(name, tensors)
        self._on_gpu = any(t.device.type == "cuda" for t in tensors)

    def fitting(self, shape: Shape) -> Shape:
        """The shape of buffers for what the flat buffer holds now."""
        return PinnedShape(shape.sections, shape.holds) if self._on_gpu else shape

    def make(self, moved: Callable[[], bool]) -> Transport:
        """Make it; `moved` is True once a newer world exists."""
        return Tcp() if self.name == "tcp" else GroupTransport(self._device, process_group.nccl(self._device), moved)


def check(name: str, parameters: Iterable[torch.Tensor]) -> torch.device:
    """Check that a transport can work here; returns the device that it adds up on."""
    available(name)
    if name == "tcp":
        return torch.device("cpu")
    devices = sorted({str(p.device) for p in parameters})
    if len(devices) != 1 or not devices[0].startswith("cuda"):
        raise UnsupportedInRingMode(
            f"transport nccl needs all parameters on one GPU, here they are on {', '.join(devices) or 'none'}",
            hint="move the model to one GPU before ring.steps, or use --transport tcp: it takes any mixture of devices",
        )
    return torch.device(devices[0])


def available(name: str) -> None:
    """Check that this machine has what a transport needs, whatever is trained."""
    if name not in ("tcp", "nccl"):
        raise UsageError(f"there is no transport {name!r}", hint="use tcp, or nccl on GPUs")
    if name == "tcp":
        return
    if not torch.cuda.is_available():
        why = "this torch is built without CUDA" if torch.version.cuda is None else "torch finds no usable GPU"
        raise UsageError(f"transport nccl needs CUDA, and {why}", hint="use --transport tcp")
    if not (dist.is_available() and dist.is_nccl_available()):
        raise UsageError("transport nccl: this build of torch has no NCCL", hint="use --transport tcp")


def main() -> int:
    """Look, and say it; returns the exit status."""
    try:
        available(sys.argv[1])
    except UsageError as error:
        print(json.dumps({"error": str(error), "hint": error.hint}))  # noqa: T201 - this is what was asked for
        return UsageError.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())

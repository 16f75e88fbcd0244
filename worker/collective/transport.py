"""The transports that can perform the all-reduce, and their requirements.

To add a transport, implement `Transport`, add an entry to `TRANSPORTS`, and add its name to the ``transport`` setting.
The handshake, the control message and state transfers always use the ring's own links.

``python -m reknit.worker.collective.transport NAME`` exits with status 0 if that transport can work on this machine.
Otherwise it prints one line of JSON with the fields ``error`` and ``hint``, and exits with status 2.
"""

from __future__ import annotations

import dataclasses
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import torch

from reknit.runtime.errors import UsageError
from reknit.runtime.large_buffers import Buffer

from . import group_transport
from .all_reduce import Reduction
from .flat_layout import Shape
from .step_agreement import Settled


class Transport(Protocol):
    """An implementation of the ordered all-reduce. Only the ring thread calls it."""

    def reduce(self, work: Reduction) -> tuple[Settled, int]:
        """All-reduce one step, and return the workers' decision for the step and the new rolling hash."""

    def close(self) -> None:
        """Abort any operation in progress and release all resources. This method is idempotent."""


class TcpTransport:
    """Runs the all-reduce over the connections between ring neighbors, without a process group."""

    def reduce(self, work: Reduction) -> tuple[Settled, int]:
        """All-reduce one step, and return the workers' decision for the step and the new rolling hash."""
        return work.run()

    def close(self) -> None:
        """Do nothing, because the ring thread owns and closes the connections that this transport uses."""


@dataclasses.dataclass(frozen=True)
class TransportSpec:
    """An all-reduce transport's factory and its requirement checks, which raise `UsageError` on failure."""

    # Receives the device, and a function that returns whether the membership has changed.
    create: Callable[[torch.device, Callable[[], bool]], Transport]
    check_machine: Callable[[], None] = lambda: None
    # Receives the trained parameters, and returns the device that adds the gradients.
    check_parameters: Callable[[Sequence[torch.Tensor]], torch.device] = lambda _parameters: torch.device("cpu")
    supports_overlap: bool = False  # It can reduce the first chunks of a slot during the backward pass.
    usage: str = ""  # Follows the name in the list of available transports.


TRANSPORTS = {
    "tcp": TransportSpec(lambda _device, _interrupted: TcpTransport(), supports_overlap=True),
    "nccl": TransportSpec(
        group_transport.create_nccl, group_transport.check_nccl, group_transport.single_gpu, usage=" on GPUs"
    ),
}


@dataclasses.dataclass(frozen=True)
class PinnedShape(Shape):
    """A gradient buffer layout that allocates pinned (page-locked) memory for faster copies to and from a GPU."""

    def empty(self) -> Buffer:
        """Allocate an uninitialized gradient buffer in pinned memory."""
        buffer: Buffer = torch.empty(self.nbytes, dtype=torch.uint8, device="cpu", pin_memory=True).numpy()
        return buffer


class TransportChoice:
    """The all-reduce transport selected for a run, validated against this machine and the trained parameters."""

    def __init__(self, name: str, parameters: Iterable[torch.Tensor]) -> None:
        tensors = list(parameters)
        self._spec = get_transport_spec(name)
        self._device = self._spec.check_parameters(tensors)
        self._on_gpu = any(tensor.device.type == "cuda" for tensor in tensors)
        self.supports_overlap = self._spec.supports_overlap

    def buffer_shape(self, shape: Shape) -> Shape:
        """Return the layout to allocate gradient buffers with. It uses pinned memory if a parameter is on a GPU."""
        return PinnedShape(shape.sections, shape.schema) if self._on_gpu else shape

    def create(self, interrupted: Callable[[], bool]) -> Transport:
        """Create the transport. It must stop waiting for other workers once `interrupted` returns True."""
        return self._spec.create(self._device, interrupted)


def get_transport_spec(name: str) -> TransportSpec:
    """Look up a transport. Raises `UsageError` if it does not exist or cannot work on this machine."""
    if name not in TRANSPORTS:
        choices = ", or ".join(known + spec.usage for known, spec in TRANSPORTS.items())
        raise UsageError(f"unknown transport {name!r}", hint=f"use {choices}")
    TRANSPORTS[name].check_machine()
    return TRANSPORTS[name]


def main() -> int:
    """Check the transport that is named on the command line, and return the exit status."""
    try:
        get_transport_spec(sys.argv[1])
    except UsageError as error:
        print(json.dumps({"error": str(error), "hint": error.hint}))  # noqa: T201 - This is the command's output.
        return UsageError.exit_code
    return 0


if __name__ == "__main__":
    sys.exit(main())

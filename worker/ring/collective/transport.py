"""The transports that can perform the all-reduce, and their requirements.

To add a transport, implement `Transport`, add an entry to `TRANSPORTS`, and add its name to the
``transport`` setting. The handshake, the control message and state transfers always use the ring's
own links.

``python -m reknit.worker.ring.collective.transport NAME`` exits with status 0 if that transport can
work on this machine. Otherwise it prints one line of JSON with the fields ``error`` and ``hint``,
and exits with status 2.
"""

from __future__ import annotations

import dataclasses
import functools
import json
import sys
from collections.abc import Callable, Iterable, Sequence
from typing import Protocol

import torch

from reknit._utils.errors import UsageError
from reknit._utils.large_buffers import Buffer
from reknit.worker.process.accelerator import HOST, common_device
from reknit.worker.reduction import flat_layout
from reknit.worker.reduction.flat_layout import Shape

from . import group_transport, process_groups
from .all_reduce import Reduction
from .group_transport import GroupTransport
from .process_groups import GroupFactory
from .step_agreement import StepDecision


class Transport(Protocol):
    """An implementation of the ordered all-reduce. Only one thread at a time calls it."""

    @property
    def needs_complete_slots(self) -> bool:
        """Whether this ring's next all-reduce has to wait for all of this worker's slots.

        The training thread then runs it, because a second thread would gain nothing.
        """

    def reduce(self, work: Reduction) -> tuple[StepDecision, int]:
        """All-reduce one step, and return the step's decision and the new rolling hash."""

    def close(self) -> None:
        """Abort any operation in progress and release all resources. This method is idempotent."""


class TcpTransport:
    """Runs the all-reduce over the connections between ring neighbors, without a process group."""

    needs_complete_slots = False

    def reduce(self, work: Reduction) -> tuple[StepDecision, int]:
        """All-reduce one step, and return the step's decision and the new rolling hash."""
        return work.run()

    def close(self) -> None:
        """Do nothing, because the ring thread owns the connections that this transport uses."""


@dataclasses.dataclass(frozen=True)
class TransportSpec:
    """A transport's factory, and the checks of its requirements, which raise `UsageError`."""

    # Receives the device, and a function that returns whether the membership has changed.
    create: Callable[[torch.device, Callable[[], bool]], Transport]
    check_machine: Callable[[], None] = lambda: None
    check_parameters: Callable[[Sequence[torch.Tensor]], None] = lambda _parameters: None
    # It reduces the gradients on the model's device, so they are not copied to the host.
    on_device: bool = False
    # Extends the rolling hash with a result in host memory, in the same way as the transport does.
    rolling_hash: Callable[[int, Shape, Buffer], int] = flat_layout.rolling_hash
    usage: str = ""  # Follows the name in the list of available transports.


def process_group_transport(
    name: str,
    device_type: str,
    make: GroupFactory,
    check_machine: Callable[[], None] = lambda: None,
) -> TransportSpec:
    """Return the specification of a transport that reduces gradients over a process group."""
    return TransportSpec(
        create=lambda device, interrupted: GroupTransport(device, make, interrupted),
        check_machine=check_machine,
        check_parameters=functools.partial(process_groups.check_device, name, device_type),
        on_device=True,
        rolling_hash=group_transport.rolling_hash,
        usage=f" for {device_type} tensors",
    )


TRANSPORTS = {
    "tcp": TransportSpec(lambda _device, _interrupted: TcpTransport()),
    "nccl": process_group_transport(
        "nccl", "cuda", process_groups.NcclGroup, process_groups.check_nccl
    ),
    "gloo": process_group_transport("gloo", "cpu", process_groups.GlooGroup),
}


@dataclasses.dataclass(frozen=True)
class PinnedShape(Shape):
    """A buffer layout that allocates pinned memory, for asynchronous copies from a device."""

    def empty(self) -> Buffer:
        """Allocate an uninitialized buffer, in pinned memory if the accelerator supports that."""
        try:
            buffer: Buffer = torch.empty(
                self.nbytes, dtype=torch.uint8, device=HOST, pin_memory=True
            ).numpy()
        except NotImplementedError:
            return super().empty()
        return buffer


class TransportChoice:
    """The transport of a run, validated against this machine and the trained parameters.

    Attributes:
        on_device, rolling_hash: See `TransportSpec`.
    """

    def __init__(self, name: str, parameters: Iterable[torch.Tensor]) -> None:
        tensors = list(parameters)
        self._spec = get_transport_spec(name)
        self._spec.check_parameters(tensors)
        self._device = common_device(tensors)
        self.on_device = self._spec.on_device
        self.rolling_hash = self._spec.rolling_hash

    def buffer_shape(self, shape: Shape) -> Shape:
        """Return the layout to allocate gradient buffers with.

        The buffers are pinned if gradients are copied from an accelerator to the host.
        """
        if self.on_device or self._device == HOST:
            return shape
        return PinnedShape(shape.sections, shape.schema)

    @property
    def reduces_in_place(self) -> bool:
        """Whether the gradients are added in the same host buffers that the all-reduce reads."""
        return not self.on_device and self._device == HOST

    def create(self, interrupted: Callable[[], bool]) -> Transport:
        """Create the transport.

        It must stop waiting for other workers once `interrupted` returns True.
        """
        return self._spec.create(self._device, interrupted)


def get_transport_spec(name: str) -> TransportSpec:
    """Look up a transport.

    Raises `UsageError` if it does not exist or cannot work on this machine.
    """
    if name not in TRANSPORTS:
        choices = ", or ".join(choice + spec.usage for choice, spec in TRANSPORTS.items())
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

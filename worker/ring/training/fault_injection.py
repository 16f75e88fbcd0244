"""Flips single bits on request, to test that silent data corruption is detected.

A worker handles ``job.chaos`` events only if the job was submitted with ``--allow-chaos``. Bits in
the weights and in the optimizer state are flipped by a separate thread, possibly during a forward
pass. Bits in an all-reduce result are flipped by the training thread, just before it applies the
result.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator

import torch

from reknit._utils import log
from reknit.events import ChaosRequested
from reknit.worker.ring.protocol.tasks import Result
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.buffer_pool import host_buffer

from .hooks import StepHook

_MAX_DELAY = 0.002
"""The maximum delay in seconds from the start of a micro-batch to a bit flip, so that it hits the
forward pass.
"""
_log = log.get("chaos")
_rng = random.SystemRandom()
"""A separate random generator, because the global one belongs to the script and is reseeded per
micro-batch.
"""


class FaultInjector(StepHook):
    """Injects the bit flips that ``reknit chaos`` requests, either immediately or in the requested step."""

    def __init__(self, worker: str, tracked: Tracked, *, allowed: bool) -> None:
        self.injected: list[str] = []  # Descriptions of the flipped bits.
        self._worker = worker
        self._tracked = tracked
        self._allowed = allowed
        self._pending: list[ChaosRequested] = []
        self._lock = threading.Lock()

    def on_request(self, request: ChaosRequested) -> None:
        """Inject or schedule a requested bit flip, unless the request is for another worker or is not allowed."""
        if request.worker != self._worker:
            return
        if not self._allowed:
            _log.warning(
                "fault injection rejected: the job was not started with --allow-chaos",
                fault=request.fault,
            )
            return
        if request.at_step < 0 and request.target != "result":
            self._flip(request)
            return
        with self._lock:
            self._pending.append(request)

    def before_slot(self, step: int) -> None:
        """Schedule the bit flips in the weights or the optimizer state that are due in this step."""
        if not self._pending:
            return
        for request in self._due(step, {"weights", "moments"}):
            threading.Timer(_rng.uniform(0.0, _MAX_DELAY), self._flip, (request,)).start()

    def before_apply(self, step: int, result: Result) -> None:
        """Flip the requested bits of the all-reduced gradient, if any such fault is due in this step."""
        if not self._pending:
            return
        for request in self._due(step, {"result"}):
            gradient = host_buffer(result)[: result.shape.gradient_bytes or None]
            result.on_device = None
            self._record(request, "result", flip(gradient.data, request.bit))

    def _due(self, step: int, targets: set[str]) -> list[ChaosRequested]:
        with self._lock:
            due = [a for a in self._pending if a.target in targets and a.at_step <= step]
            self._pending = [a for a in self._pending if a not in due]
        return due

    def _flip(self, request: ChaosRequested) -> None:
        tensors = list(self._weights() if request.target == "weights" else self._moments())
        sizes = [8 * tensor.untyped_storage().nbytes() for _, tensor in tensors]
        if not sum(sizes):
            _log.warning(
                "fault injection skipped: the target has no bits to flip", target=request.target
            )
            return
        offset = request.bit % sum(sizes) if request.bit >= 0 else _rng.randrange(sum(sizes))
        for (name, tensor), size in zip(tensors, sizes, strict=True):
            if offset < size:
                flat = torch.empty(0, dtype=torch.uint8, device="cpu").set_(
                    tensor.detach().untyped_storage()
                )
                self._record(request, name, flip(flat.numpy().data, offset))
                return
            offset -= size

    def _weights(self) -> Iterator[tuple[str, torch.Tensor]]:
        yield from ((name, p) for name, p in self._tracked.parameters() if p.device.type == "cpu")

    def _moments(self) -> Iterator[tuple[str, torch.Tensor]]:
        for name, other in self._tracked.others.items():
            if not isinstance(other, torch.optim.Optimizer):
                continue
            for number, state in enumerate(list(other.state.values())):
                for key, value in list(state.items()):
                    if (
                        isinstance(value, torch.Tensor)
                        and value.dim()
                        and value.device.type == "cpu"
                    ):
                        yield f"{name}.state.{number}.{key}", value

    def _record(self, request: ChaosRequested, name: str, bit: int) -> None:
        self.injected.append(f"{request.target}: bit {bit} of {name}")
        _log.warning("injected the requested bit flip", target=request.target, where=name, bit=bit)


def flip(raw: memoryview, bit: int = -1) -> int:
    """Flip a bit in place and return its index.

    ``bit`` wraps around at the end, and -1 selects a random bit.
    """
    flat = raw.cast("B")
    bit = bit % (8 * flat.nbytes) if bit >= 0 else _rng.randrange(8 * flat.nbytes)
    flat[bit // 8] ^= 1 << bit % 8
    return bit

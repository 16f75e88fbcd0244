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
"""The maximum seconds from the start of a micro-batch to a bit flip, to hit the forward pass."""
_RANDOM_BIT = -1
"""The value of ``ChaosRequested.bit`` that selects a random bit."""

_log = log.get("chaos")
# The global generator belongs to the script, and is reseeded for each micro-batch.
_rng = random.SystemRandom()


class FaultInjector(StepHook):
    """Injects the bit flips that ``reknit chaos`` requests, immediately or in a given step."""

    def __init__(self, worker: str, tracked: Tracked, *, allowed: bool) -> None:
        self.injected: list[str] = []  # Descriptions of the flipped bits.
        self._worker = worker
        self._tracked = tracked
        self._allowed = allowed
        self._pending: list[ChaosRequested] = []
        self._lock = threading.Lock()

    def on_request(self, request: ChaosRequested) -> None:
        """Inject or schedule a bit flip, if it is meant for this worker and is allowed."""
        if request.worker != self._worker:
            return
        if not self._allowed:
            _log.warning(
                "fault injection rejected: the job was not started with --allow-chaos",
                fault=request.fault,
            )
            return

        is_immediate = request.at_step < 0
        if is_immediate and request.target != "result":
            self._flip(request)
            return
        with self._lock:
            self._pending.append(request)

    def before_slot(self, step: int) -> None:
        """Schedule this step's bit flips in the weights and in the optimizer state."""
        if not self._pending:
            return
        for request in self._take_due(step, {"weights", "moments"}):
            threading.Timer(_rng.uniform(0.0, _MAX_DELAY), self._flip, (request,)).start()

    def before_apply(self, step: int, result: Result) -> None:
        """Inject this step's bit flips into the all-reduced gradient."""
        if not self._pending:
            return
        for request in self._take_due(step, {"result"}):
            gradient = host_buffer(result)
            if result.shape.gradient_bytes:
                gradient = gradient[: result.shape.gradient_bytes]
            result.on_device = None  # Apply the corrupted host buffer, not the device's copy.
            self._record(request, "result", flip(gradient.data, request.bit))

    def _take_due(self, step: int, targets: set[str]) -> list[ChaosRequested]:
        with self._lock:
            due = [
                request
                for request in self._pending
                if request.target in targets and request.at_step <= step
            ]
            self._pending = [request for request in self._pending if request not in due]
        return due

    def _flip(self, request: ChaosRequested) -> None:
        candidates = self._tracked.parameters() if request.target == "weights" else self._moments()
        # `flip` writes through a memoryview, which cannot refer to device memory.
        tensors = [(name, tensor) for name, tensor in candidates if tensor.is_cpu]
        sizes = [8 * tensor.untyped_storage().nbytes() for _, tensor in tensors]
        if not sum(sizes):
            _log.warning(
                "fault injection skipped: the target has no bits to flip", target=request.target
            )
            return

        offset = _choose_bit(request.bit, sum(sizes))
        for (name, tensor), size in zip(tensors, sizes, strict=True):
            if offset < size:
                storage = tensor.detach().untyped_storage()
                raw = torch.empty(0, dtype=torch.uint8, device="cpu").set_(storage)
                self._record(request, name, flip(raw.numpy().data, offset))
                return
            offset -= size

    def _moments(self) -> Iterator[tuple[str, torch.Tensor]]:
        for name, optimizer in self._tracked.optimizers().items():
            # The training thread can add entries concurrently, so iterate over copies.
            for number, state in enumerate(list(optimizer.state.values())):
                for key, value in list(state.items()):
                    if isinstance(value, torch.Tensor) and value.dim() > 0:
                        yield f"{name}.state.{number}.{key}", value

    def _record(self, request: ChaosRequested, name: str, bit: int) -> None:
        self.injected.append(f"{request.target}: bit {bit} of {name}")
        _log.warning("injected the requested bit flip", target=request.target, where=name, bit=bit)


def _choose_bit(requested: int, total_bits: int) -> int:
    if requested < 0:
        return _rng.randrange(total_bits)
    return requested % total_bits


def flip(raw: memoryview, bit: int = _RANDOM_BIT) -> int:
    """Flip a bit in place and return its index. ``bit`` wraps around at the end of the buffer."""
    flat = raw.cast("B")
    bit = _choose_bit(bit, 8 * flat.nbytes)
    byte, shift = divmod(bit, 8)
    flat[byte] ^= 1 << shift
    return bit

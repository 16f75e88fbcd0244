"""Flips single bits for ``reknit debug chaos``, to test that silent corruption is detected."""

from __future__ import annotations

import random
import threading
from collections.abc import Iterator

import torch

from reknit._utils import log
from reknit.config.child_process_env import WorkerContext
from reknit.events import ChaosRequested, Event
from reknit.worker.ring.gradients.layout import Sum
from reknit.worker.ring.tracked import Tracked

_MAX_DELAY = 0.002  # Seconds from the start of a slot to a flip, which should hit the forward pass.

_log = log.get("chaos")
_rng = random.SystemRandom()  # The global generator belongs to the script.


class FaultInjector:
    """Flips the requested bits of the weights, of the optimizers' state, or of a step's sum."""

    def __init__(self, context: WorkerContext, tracked: Tracked) -> None:
        self._context = context
        self._tracked = tracked
        self._pending: list[ChaosRequested] = []  # Only the training thread removes entries.

    def on_event(self, event: Event) -> None:
        """On the bus thread, inject or schedule a fault that is meant for this worker."""
        if not isinstance(event, ChaosRequested) or event.worker != self._context.worker:
            return
        if not self._context.chaos:
            _log.warning(
                "fault injection rejected: the job was not started with --allow-chaos",
                fault=event.fault,
            )
        elif event.at_step < 0 and event.target != "result":
            _flip(event, self._tensors(event.target))
        else:
            self._pending.append(event)

    def before_slot(self, step: int) -> None:
        """Corrupt the weights or the optimizers' state shortly, on a separate thread."""
        for request in self._take_due(step, "weights", "moments"):
            arguments = request, self._tensors(request.target)
            threading.Timer(_rng.uniform(0.0, _MAX_DELAY), _flip, arguments).start()

    def before_apply(self, step: int, work: Sum) -> None:
        """Corrupt the summed gradient."""
        for request in self._take_due(step, "result"):
            gradient = work.total.on_device
            if gradient is None:
                gradient = torch.from_numpy(work.total.buffer[: work.shape.gradient_bytes or None])
            _flip(request, [("result", gradient)])

    def _take_due(self, step: int, *targets: str) -> Iterator[ChaosRequested]:
        for request in self._pending.copy():
            if request.target in targets and request.at_step <= step:
                self._pending.remove(request)
                yield request

    def _tensors(self, target: str) -> list[tuple[str, torch.Tensor]]:
        """Return byte views of the target's CPU tensors, which bypass the version counters."""
        tensors: list[tuple[str, torch.Tensor]] = []
        if target == "weights":
            tensors += self._tracked.parameters()
        else:
            for name, optimizer in self._tracked.optimizers().items():
                # The training thread can add entries concurrently, so iterate over copies.
                for number, state in enumerate(list(optimizer.state.values())):
                    for key, value in list(state.items()):
                        if isinstance(value, torch.Tensor) and value.dim():
                            tensors.append((f"{name}.state.{number}.{key}", value))
        return [
            (name, tensor.new_empty(0, dtype=torch.uint8).set_(tensor.untyped_storage()))
            for name, tensor in tensors
            if tensor.is_cpu
        ]


def _flip(request: ChaosRequested, vectors: list[tuple[str, torch.Tensor]]) -> None:
    """Flip one bit of the concatenated byte vectors. A negative index selects it at random."""
    bits = 8 * sum(len(vector) for _, vector in vectors)
    if not bits:
        _log.warning(
            "fault injection skipped: the target has no bits to flip", target=request.target
        )
        return
    bit = _rng.randrange(bits) if request.bit < 0 else request.bit % bits
    for name, vector in vectors:
        if bit < 8 * len(vector):
            vector[bit // 8] ^= 1 << bit % 8
            _log.warning(
                "injected the requested bit flip", target=request.target, where=name, bit=bit
            )
            return
        bit -= 8 * len(vector)

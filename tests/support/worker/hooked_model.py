"""A harness for copying gradients during the backward pass, in which the test takes the place of
the ring.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch import nn

from reknit.events import Range
from reknit.network.links.link import LinkBroken
from reknit.network.reduction.block_sum import Blocks, SlotSum
from reknit.worker.process.accelerator import Downloads
from reknit.worker.ring.gradients.flat_buffer import FlatPacker
from reknit.worker.ring.gradients.overlap import DRY_RUNS, STABLE_SLOTS, BackwardOverlap
from reknit.worker.ring.gradients.slot_sums import SlotSums
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.runtime.buffer_pool import BufferPool
from support.ring.exchange import exchange

WARMUP_SLOTS = STABLE_SLOTS + DRY_RUNS
WIDTH = 192
Script = Callable[[nn.Module, int], None]
"""A function that runs one micro-batch (forward, backward and anything else), given the model and
step index.
"""


class OverlapHarness:
    """The training thread's side of a single worker. The test acts as the ring thread."""

    def __init__(self, model: nn.Module, slots: int = 1, *, enabled: bool = True) -> None:
        self.model = model
        self.flat = FlatPacker(Tracked(model=model))
        self.shared = exchange("a", self.flat.shape, slots=slots, total=1000)
        self.stock(slots)
        self.warnings: list[str] = []
        self.broken: list[int] = []
        self.shared._network.abort_links = lambda before: self.broken.append(before - 1)
        self.sums = SlotSums(self.flat, self.shared.pool, Downloads(), keep_on_device=False)
        self.overlap = BackwardOverlap(
            self.flat, self.sums, self.shared, self.warnings.append, enabled=enabled
        )
        self.slots = slots
        self.step = -1
        self.early_chunks: list[int] = []
        self.cut = self.flat.shape.chunks()

    def start(self) -> None:
        """Start the next step and its all-reduce."""
        self.step += 1
        with self.shared.lock:
            self.shared._protocol.log.release_slots()
            self.shared._protocol.log.step, self.shared._protocol.log.owners = (
                self.step,
                (Range(worker="a", first=0, end=self.slots),),
            )
        self.shared.handle_event(ev.StepStarted(self.step))
        self.shared.partial_slot.start_all_reduce(7)

    def slot(self, script: Script, slot: int = 0, *, full: bool = True) -> np.ndarray:
        """Compute one slot and return the submitted buffer."""
        torch.manual_seed(1000 * self.step + slot)
        self.flat.begin_slot()
        self.overlap.start(self.step, slot, full=full, last=True)
        script(self.model, self.step)
        self.early_chunks.append(self.ready_chunks())
        if self.flat.update_layout():
            self.overlap.layout_changed()
            self.shared.handle_event(ev.SlotShapeChanged(self.flat.shape))
            self.cut = self.flat.shape.chunks()
            self.stock(self.slots)
        buffer, copied = self.overlap.end()
        total = collect(
            self.flat, self.sums, 1.0 if full else 0.5, slot, into=buffer, copied=copied
        )
        self.shared.handle_event(ev.SlotsComputed(self.step, total))
        self.overlap.submitted()
        return total.buffer

    def stock(self, slots: int) -> None:
        """Fill the pool with zeroed buffers, because padding bytes are never written."""
        self.shared.pool.give(self.shared.pool.take(self.flat.shape))
        self.shared.pool._free = [
            np.zeros(self.flat.shape.nbytes, np.uint8) for _ in range(slots + 4)
        ]

    def poll_hook(self, _parameter: torch.Tensor) -> None:
        """A hook that polls for ready chunks in the middle of the backward pass."""
        self.ready_chunks()

    def ready_chunks(self) -> int:
        """Return the number of chunks that are ready for the ring thread, or -1 if they were
        invalidated.
        """
        try:
            return sum(
                self.shared.partial_slot.take_ready_sums(chunk.end) is not None
                for chunk in self.cut
            )
        except LinkBroken:
            return -1


def collect(
    flat: FlatPacker, sums: SlotSums | None = None, weight: float = 1.0, slot: int = 0, **early: Any
) -> SlotSum:
    """Move the gradients of one micro-batch with 4 samples into a flat buffer.

    `early` is passed to `SlotSums.add`.
    """
    if sums is None:
        sums = SlotSums(
            flat, BufferPool(flat.shape, threading.Condition()), Downloads(), keep_on_device=False
        )
    values, has_gradients = flat.buffers.download(Downloads()), flat.has_gradients()
    sums.add(slot, Blocks(), flat.shape, weight, **early)
    sums.set_trailer(
        slot,
        flat.make_trailer(
            values, has_gradients, slot=slot, buffer_scale=weight, loss=1.5, slot_weight=4
        ),
    )
    (total,) = sums.finish(Blocks(), flat.shape)
    return total


def expected(model: nn.Module, script: Script, steps: int) -> list[bytes]:
    """Return the buffer of each step as computed without overlap."""
    model = copy.deepcopy(model)
    flat = FlatPacker(Tracked(model=model))
    found = []
    for step in range(steps):
        torch.manual_seed(1000 * step)
        flat.begin_slot()
        script(model, step)
        flat.update_layout()
        found.append(collect(flat).buffer.tobytes())
    return found


def tower(dtype: torch.dtype = torch.float32, layers: int = 6) -> nn.Module:
    torch.manual_seed(3)
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers))).to(dtype)


def plain(model: nn.Module, step: int) -> None:
    x = torch.randn(4, WIDTH)
    if isinstance(model, nn.Sequential):
        x = x.to(model[0].weight.dtype)
    out = model(x)
    (out.abs() if out.is_complex() else out).square().mean().float().backward()


def twice(model: nn.Module, step: int) -> None:
    plain(model, step)
    plain(model, step)

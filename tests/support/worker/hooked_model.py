"""A model whose gradients are copied during backward, with the test in the place of the ring."""

from __future__ import annotations

import copy
from collections.abc import Callable

import numpy as np
import torch
from torch import nn

from reknit.events import Range
from reknit.worker.links.link import LinkBroken
from reknit.worker.ring import events as ev
from reknit.worker.state.tracked import Tracked
from reknit.worker.training.flat_buffer import FlatLayout
from reknit.worker.training.overlap import DRY_RUNS, STABLE_SLOTS, BackwardOverlap
from support.ring.exchange import exchange

LEARNING = STABLE_SLOTS + DRY_RUNS
WIDTH = 192
Script = Callable[[nn.Module, int], None]
"""What a script does with a micro-batch: forward, backward, and what else it likes; gets the slot's number."""


class Desk:
    """A main thread's side for one worker with one slot a step; the test plays the engine."""

    def __init__(self, model: nn.Module, slots: int = 1, *, enabled: bool = True) -> None:
        self.model = model
        self.flat = FlatLayout(Tracked(model=model))
        self.shared = exchange("a", self.flat.shape, slots=slots, total=1000)
        self.stock(slots)
        self.said: list[str] = []
        self.broken: list[int] = []
        self.shared.network.abort_links = lambda before: self.broken.append(before - 1)
        self.overlap = BackwardOverlap(self.flat, self.shared, self.said.append, enabled=enabled)
        self.slots = slots
        self.step = -1
        self.given: list[int] = []
        self.cut = self.flat.shape.chunks()

    def begin(self) -> None:
        """A step and its reduction begin."""
        self.step += 1
        with self.shared.lock:
            self.shared.state._release_slots()
            self.shared.state.step, self.shared.state.owners = self.step, (Range(worker="a", first=0, end=self.slots),)
        self.shared.send(ev.StepStarted(self.step))
        self.shared.partial_slot.start_all_reduce(7)

    def slot(self, script: Script, slot: int = 0, *, full: bool = True) -> np.ndarray:
        """Run one slot; what was handed in."""
        torch.manual_seed(1000 * self.step + slot)
        self.flat.begin_slot()
        self.overlap.begin(self.step, slot, full=full)
        script(self.model, self.step)
        self.given.append(self.looked())
        if self.flat.update_layout():
            self.overlap.layout_changed()
            self.shared.send(ev.SlotShapeChanged(self.flat.shape))
            self.cut = self.flat.shape.chunks()
            self.stock(self.slots)
        buffer, copied = self.overlap.end()
        out = self.shared.pool.take() if buffer is None else buffer
        weight = 1.0 if full else 0.5
        self.flat.collect(out, weight=weight, scale=weight, loss=1.5, counts=4, copied=copied)
        self.shared.send(ev.SlotComputed(self.step, slot, out))
        self.overlap.submitted()
        return out

    def stock(self, slots: int) -> None:
        """Buffers of zeros: what is no number is never written."""
        self.shared.pool.give(self.shared.pool.take(self.flat.shape))
        self.shared.pool._free = [np.zeros(self.flat.shape.nbytes, np.uint8) for _ in range(slots + 4)]

    def look(self, _parameter: torch.Tensor) -> None:
        """A hook that looks in the middle of backward."""
        self.looked()

    def looked(self) -> int:
        """As the engine: how many pieces may be used now."""
        try:
            return sum(self.shared.partial_slot.ready(n) is not None for n in range(len(self.cut)))
        except LinkBroken:
            return -1


def expected(model: nn.Module, script: Script, steps: int) -> list[bytes]:
    """The same without any of it."""
    model = copy.deepcopy(model)
    flat = FlatLayout(Tracked(model=model))
    found = []
    for step in range(steps):
        torch.manual_seed(1000 * step)
        flat.begin_slot()
        script(model, step)
        flat.update_layout()
        out = np.zeros(flat.shape.nbytes, np.uint8)
        flat.collect(out, weight=1.0, scale=1.0, loss=1.5, counts=4)
        found.append(out.tobytes())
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

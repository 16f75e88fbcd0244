"""Steps without a dataset: the script draws its batches itself, or has them from an environment."""

from __future__ import annotations

import dataclasses

import numpy as np
import torch

from reknit.events import Content
from reknit.sampling.sample_order import SampleSchedule, slot_seed

from .batches import Batches, Fetched


@dataclasses.dataclass(frozen=True)
class Draw:
    """What a script gets in place of a micro-batch.

    The global generators of torch, numpy and `random` are seeded for it as well.

    Attributes:
        number: of the draw, counted over the whole run: each is there once.
        seed: its own, 63 bits: for an environment, say.
    """

    number: int
    seed: int

    @property
    def generator(self) -> torch.Generator:
        """A new generator of torch's with this seed, on the CPU."""
        return torch.Generator("cpu").manual_seed(self.seed)

    @property
    def rng(self) -> np.random.Generator:
        """A new generator of numpy's with this seed."""
        return np.random.default_rng(self.seed)


class Draws(Batches):
    """A draw for each slot.

    Args:
        steps: of the whole run.
        slots: draws in each.
        seed: root of their seeds.
    """

    def __init__(self, steps: int, slots: int, seed: int) -> None:
        super().__init__(None, SampleSchedule(steps * slots, 1, slots, 1, seed, order="draws"))
        self._got = Fetched(None, 1)  # each draw counts as one, unless the script says another weight

    def content(self, _seconds: float, /) -> Content:
        """There is nothing to compare."""
        return Content()

    def fetch(self, step: int, slot: int) -> Draw:
        """Seed for the slot and return its draw."""
        seed = slot_seed(self.course.seed, step, slot)
        self.seed_all(seed)
        return Draw(self.samples(step, slot)[0], seed)

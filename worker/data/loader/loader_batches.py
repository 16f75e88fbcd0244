"""Micro-batches as a script's DataLoader makes them: its sampler's order, its batch size, its processes."""

from __future__ import annotations

import operator
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
from torch.utils.data import BatchSampler, DataLoader, RandomSampler, SequentialSampler, default_collate

from reknit.events.parts import Order
from reknit.runtime.errors import UsageError
from reknit.sampling.drawn_order import Drawn
from reknit.sampling.sample_order import Course, slot_seed
from reknit.worker.data import script_random_generators
from reknit.worker.data.batches import Batches, Collate, Fetch, Fetched, length_of, seed_all

from . import sampler_order
from .prefetch import Key, LoaderFetch, Wanted
from .sampler_order import SamplerOrder

AHEAD = 64
"""Steps that are looked at for slots to be fetched ahead."""


class LoaderBatches(Batches):
    """Micro-batches of a loader.

    Args:
        loader: the script's.
        course: how many micro-batches there are, and where they belong.
        order: the order, where a sampler draws it.
    """

    def __init__(self, loader: DataLoader[Any], course: Course, order: SamplerOrder | None) -> None:
        collate = own_collate(loader)
        super().__init__(loader.dataset, course, collate)
        self.order = order
        self.first_order = order.draw(0).digest if order is not None else 0
        self._named: tuple[Drawn | None, tuple[int, int], tuple[int, ...]] = None, (-1, -1), ()
        whole = loader.batch_sampler is None
        self._load = LoaderFetch(
            loader, _Fetch(loader.dataset, loader.collate_fn, collate, whole), self._wanted, self._ahead
        )

    def close(self) -> None:
        """End the loader's processes."""
        self._load.close()

    def count(self, step: int) -> int:
        """Samples of a step."""
        if self.order is None:
            return super().count(step)
        return sum(map(len, self._drawn(step).batches[slice(*self.course.span(step))]))

    def drawn(self, step: int, /) -> Drawn | None:
        """The order of the step's epoch, if a sampler draws it and has done so (any thread)."""
        return None if self.order is None else self.order.known(self.course.epoch_of(step))

    def samples(self, step: int, slot: int) -> tuple[int, ...]:
        """Numbers of a slot's samples; what a sampler names otherwise, is known by its place in the epoch."""
        if self.order is None:
            return super().samples(step, slot)
        drawn, known = self.drawn(step), self._named
        if known[0] is not drawn or known[1] != (step, slot):
            known = self._named = drawn, (step, slot), self._names(drawn, step, slot)
        return known[2]

    def _names(self, drawn: Drawn | None, step: int, slot: int) -> tuple[int, ...]:
        first, end = self.course.span(step)
        if drawn is None or not first <= first + slot < end:
            return ()
        batch = drawn.batches[first + slot]
        with suppress(TypeError):
            return tuple(map(operator.index, batch))
        begin = sum(map(len, drawn.batches[: first + slot]))
        return tuple(range(begin, begin + len(batch)))

    def fetch(self, step: int, slot: int) -> Any:
        """Return the batch of a slot, and seed for what the script does with it."""
        self._got = self._load((self.course.epoch_of(step), step, slot))
        self.seed_all(slot_seed(self.course.seed, step, slot) ^ 1)
        return self._got.batch

    def begin(self, step: int) -> None:
        """Seed for what the script does before the micro-batches of a step; a sampler draws a new epoch's order."""
        if self.order is not None:
            self._drawn(step)
        super().begin(step)

    def _drawn(self, step: int) -> Drawn:
        assert self.order is not None
        return self.order.draw(self.course.epoch_of(step))

    def _wanted(self, key: Key) -> Wanted:
        _, step, slot = key
        seed = slot_seed(self.course.seed, step, slot)
        if self.order is None:
            return Wanted(key, seed, self.course.slot_samples(step, slot).tolist())
        return Wanted(key, seed, self._drawn(step).batches[self.course.span(step)[0] + slot])

    def _ahead(self, key: Key) -> Iterator[Key]:
        """This worker's slots from one on, to the end of the epoch: a script may change its data there."""
        epoch, now, _ = key
        for step in range(now, min(now + AHEAD, (epoch + 1) * self.course.steps_an_epoch)):
            yield from (one for slot in self.owned(step) if (one := (epoch, step, slot)) > key)


class _Fetch:
    """Fetches a micro-batch under its own random numbers, in whatever process."""

    def __init__(self, dataset: Any, convert: Any, collate: Any, whole: bool) -> None:
        self._dataset, self._convert = dataset, convert
        self._fetch = None if whole else Fetch(dataset, collate)
        self._own = script_random_generators.Own(dataset=dataset, collate=convert)
        self._fetched = False

    def __call__(self, wanted: Wanted) -> Fetched:
        seed_all(wanted.seed)
        self._own.seed(wanted.seed)
        if self._fetch is None:  # the dataset gives whole batches
            found = Fetched(self._convert(self._dataset[wanted.items[0]]), 1)
        else:
            found = self._fetch(wanted.items)
        if not self._fetched:
            self._fetched = True
            self._own.look_again()
        return found


def of(loader: DataLoader[Any], *, slots: int, epochs: int, seed: int, steps: int | None = None) -> LoaderBatches:
    """Micro-batches of a loader, in so many slots a step; over so many epochs, or `steps`.

    Raises:
        UsageError: there is no sample, or a number is below 1.
    """
    samples = length_of(loader.dataset)
    generator = loader.generator or getattr(loader.sampler, "generator", None)
    if not seed and isinstance(generator, torch.Generator):
        seed = generator.initial_seed() & 0x7FFFFFFFFFFFFFFF
    stock = type(loader.batch_sampler) is BatchSampler and loader.batch_sampler.sampler is loader.sampler
    size, sampler = loader.batch_size, loader.sampler
    if stock and size is not None and _each_once(sampler, samples):  # no table is needed for that
        order: Order = "shuffled" if type(sampler) is RandomSampler else "in order"
        left_out = samples % size if loader.drop_last else 0
        course = Course(samples, size, slots, epochs, seed, order=order, left_out=left_out)
        return LoaderBatches(loader, course if steps is None else course.of_steps(steps), None)
    drawn, size = sampler_order.of_loader(loader.batch_sampler, sampler, samples, seed=seed, seed_all=seed_all)
    if drawn.endless and steps is None:
        raise UsageError(
            f"{type(sampler).__name__} gives samples without end",
            hint="say how long to train: ring.steps(loader, steps=…)",
        )
    course = Course(samples, size, slots, epochs, seed, order="drawn", batches=drawn.count)
    return LoaderBatches(loader, course if steps is None else course.of_steps(steps), drawn)


def own_collate(loader: DataLoader[Any]) -> Collate | None:
    """The collate function that the script has given, None for torch's own."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


def _each_once(sampler: Any, samples: int) -> bool:
    kinds = (SequentialSampler, RandomSampler)
    return type(sampler) in kinds and len(sampler) == samples and not getattr(sampler, "replacement", False)

"""Micro-batches from a ``DataLoader`` over a map-style dataset, with its sampler, batch size and processes.

All workers must see the same order of samples, whenever they join. ``SamplerOrder`` therefore iterates over a copy of
the sampler, with a seed that depends only on the epoch. Changes that the script makes to its sampler between epochs
take effect.
"""

from __future__ import annotations

import copy
import itertools
import operator
from collections.abc import Callable, Iterator
from contextlib import nullcontext, suppress
from typing import Any

import numpy as np
import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from reknit.events.common import Order
from reknit.runtime.errors import UnsupportedInRingMode, UsageError
from reknit.sampling.drawn_order import Batch, Drawn, cut, fit, interleave, of_ranks
from reknit.sampling.sample_order import SampleSchedule, slot_seed

from . import content_digest
from .batches import Batches, Collate, Fetch, Fetched, length_of
from .prefetch import AHEAD, Key, LoaderFetch, Wanted
from .random_generators import ReachableGenerators, preserve_rng, seed_all

_KEPT = 2
"""Epochs whose order is kept: the present one, and the one before for those that still come to its end."""


_FEW = 8
_ENDLESS = 4
"""A sampler that does not tell its length, and gives more than so many times the dataset, has no end."""


class SamplerOrder:
    """Micro-batches of each epoch, as lists of what a sampler gives; main thread, but for `known`.

    Args:
        sampler: gives lists (`batch_sampler`) or single samples.
        samples: in the dataset: of a sampler without end an epoch has as many.
        size: samples of a micro-batch; None: the sampler gives lists.
        drop_last: a last batch that is smaller is dropped.
        seed: root of the random numbers.
        seed_all: seeds the global generators.

    Raises:
        UsageError: the first epoch is empty.
    """

    def __init__(
        self,
        sampler: Any,
        size: int | None,
        samples: int,
        *,
        drop_last: bool,
        seed: int,
        seed_all: Callable[[int], None],
    ) -> None:
        self._sampler, self._size, self._drop_last = sampler, size, drop_last
        self._seed, self._seed_all = seed, seed_all
        self._epochs: dict[int, Drawn] = {}
        self._count = 0
        self._samples, self._batch = samples, size or 1
        self._going: tuple[int, list[Iterator[Any]]] = (-1, [])
        self.endless = not _has_length(sampler) and self._goes_on()  # the sampler has no end
        self._count = len(self.draw(0).batches)
        if not self._count:
            raise UsageError(f"{type(sampler).__name__} gives no sample", hint="check its length, and drop_last")

    @property
    def count(self) -> int:
        """Micro-batches of each epoch."""
        return self._count

    def known(self, epoch: int) -> Drawn | None:
        """The order of an epoch, if it was drawn (any thread)."""
        return self._epochs.get(epoch)

    def draw(self, epoch: int) -> Drawn:
        """The order of an epoch.

        Raises:
            UsageError: an epoch has fewer samples than the first one has micro-batches.
        """
        known = self._epochs.get(epoch)
        if known is not None:
            return known
        # torch's own has a generator for itself
        with nullcontext() if type(self._sampler) is DistributedSampler and self._size else preserve_rng():
            batches = self._stretch(epoch) if self.endless else self._batches(epoch)
        if self._count and len(batches) != self._count:
            try:
                batches = fit(batches, self._count)
            except ValueError as error:
                raise UnsupportedInRingMode(
                    f"{type(self._sampler).__name__} gives another epoch than the first one: {error}",
                    hint="a run has as many steps in each epoch",
                ) from error
        drawn = _known(batches)
        self._epochs = {e: d for e, d in self._epochs.items() if abs(e - epoch) < _KEPT} | {epoch: drawn}
        return drawn

    def _batches(self, epoch: int) -> list[Batch]:
        mine = _copy(self._sampler)
        shared = _with_ranks(mine)
        if shared is None:
            return self._gone_through(_in_epoch(mine, epoch), epoch)
        if shared is mine and self._size is not None and type(mine).__iter__ is DistributedSampler.__iter__:
            return self._distributed(_in_epoch(mine, epoch))
        each = []
        for rank in range(shared.num_replicas):
            one = _copy(mine)
            (one if shared is mine else one.sampler).rank = rank
            _in_epoch(one, epoch)  # The rank is set first, because some samplers select their shard in set_epoch.
            each.append(self._gone_through(one, epoch))
        self._check_ranks(each)
        return interleave(each)

    def _goes_on(self) -> bool:
        most = _ENDLESS * self._samples + 1000
        with preserve_rng():
            self._seed_all(0)
            given = itertools.islice(_copy(self._sampler), most)
            if self._size is None:
                self._batch = max(1, len(next(given, ())))
            return sum(1 for _ in given) >= most - 1

    def _stretch(self, epoch: int) -> list[Batch]:
        """The next samples of samplers without end, one for each process; from the beginning if others came before."""
        if self._going[0] != epoch:
            mine = _copy(self._sampler)
            each = [_copy(mine) for _ in range(mine.num_replicas if _has_ranks(mine) else 1)]
            for rank, one in enumerate(each):
                if len(each) > 1:
                    one.rank = rank
            self._going = 0, [iter(one) for one in each]
            for earlier in range(epoch):
                self._stretch(earlier)
        batches = -(-self._samples // (self._batch * len(self._going[1])))
        count = batches * (self._size or 1)
        found = []
        for iterator in self._going[1]:
            self._seed_for(epoch)
            taken = list(itertools.islice(iterator, count))
            found.append([list(batch) for batch in taken] if self._size is None else cut(taken, self._batch))
        self._going = epoch + 1, self._going[1]
        self._check_ranks(found)
        return interleave(found)

    def _check_ranks(self, each: list[list[Batch]]) -> None:
        """Raises UsageError: the copies were given other ranks in vain; all would train on one process's samples."""
        if len(each) < 2 or self._count:
            return
        first, *others = (list(itertools.chain.from_iterable(one)) for one in (each[0], each[1], each[-1]))
        if all(repr(one) == repr(first) for one in others):
            in_vain = len(first) > 1
        else:  # one share, which the rank only shuffles
            share = set(map(repr, first))
            in_vain = _FEW < len(share) == len(first) < self._samples
            in_vain = in_vain and all(set(map(repr, one)) == share for one in others)
        if in_vain:
            raise UnsupportedInRingMode(
                f"{type(self._sampler).__name__} gives the same samples whatever its rank is set to: it has taken its "
                "share when it was made, and a worker computes the batches of several processes",
                hint="let __iter__ take the share, by self.rank and self.num_replicas, as DistributedSampler does. "
                "If the ranks have the same samples on purpose, create the sampler with num_replicas=1 and rank=0",
            )

    def _seed_for(self, epoch: int) -> int:
        seed = xxhash.xxh3_64_intdigest(f"sampler/{self._seed}/{epoch}".encode()) >> 1
        self._seed_all(seed)
        return seed

    def _gone_through(self, sampler: Any, epoch: int) -> list[Batch]:
        ReachableGenerators(sampler=sampler).seed(self._seed_for(epoch))
        if self._size is None:
            return [list(batch) for batch in sampler]
        return cut(list(sampler), self._size, drop_last=self._drop_last)

    def _distributed(self, sampler: DistributedSampler[Any]) -> list[Batch]:
        """All processes' samples at once: that of one process is each n-th of them."""
        ranks, samples = sampler.num_replicas, len(sampler.dataset)  # type: ignore[arg-type]
        sampler.num_replicas, sampler.rank, sampler.num_samples = 1, 0, sampler.total_size
        assert self._size is not None
        padding = max(0, sampler.total_size - samples)
        return of_ranks(list(sampler), ranks, self._size, padding=padding, drop_last=self._drop_last)


def _sampler_order(
    batch_sampler: Any, sampler: Any, samples: int, *, seed: int, seed_all: Callable[[int], None]
) -> tuple[SamplerOrder, int]:
    """The order of a loader with these samplers, over so many samples, and those of a full micro-batch."""
    if batch_sampler is None:  # the dataset gives whole batches
        return SamplerOrder(sampler, 1, samples, drop_last=False, seed=seed, seed_all=seed_all), 1
    if type(batch_sampler) is BatchSampler:
        size, drop_last = batch_sampler.batch_size, batch_sampler.drop_last
        order = SamplerOrder(batch_sampler.sampler, size, samples, drop_last=drop_last, seed=seed, seed_all=seed_all)
        return order, size
    order = SamplerOrder(batch_sampler, None, samples, drop_last=False, seed=seed, seed_all=seed_all)
    return order, max(map(len, order.draw(0).batches))


def _in_epoch(sampler: Any, epoch: int) -> Any:
    for one in (sampler, getattr(sampler, "sampler", None), getattr(sampler, "batch_sampler", None)):
        if callable(getattr(one, "set_epoch", None)):
            one.set_epoch(epoch)  # type: ignore[union-attr]
    return sampler


def _with_ranks(sampler: Any) -> Any:
    return next((one for one in (sampler, getattr(sampler, "sampler", None)) if _has_ranks(one)), None)


def _has_length(sampler: Any) -> bool:
    try:
        return len(sampler) >= 0
    except (TypeError, NotImplementedError):
        return False


def _has_ranks(sampler: Any) -> bool:
    return all(isinstance(getattr(sampler, name, None), int) for name in ("num_replicas", "rank"))


def _known(batches: list[Batch]) -> Drawn:
    flat = list(itertools.chain.from_iterable(batches))
    sizes = np.fromiter(map(len, batches), np.int64, len(batches)).tobytes()
    with suppress(ValueError, TypeError, OverflowError):  # samples with names, or (sample, size) pairs
        ids = np.array(flat)
        if ids.ndim == 1 and ids.dtype.kind in "iu":
            ids = ids.astype(np.int64)
            distinct = 1 + int(np.count_nonzero(np.diff(np.sort(ids))))  # `np.unique` takes ten times as long
            return Drawn(batches, xxhash.xxh3_64_intdigest(ids.tobytes() + sizes) or 1, len(flat), distinct)
    digest = content_digest.digest(flat)
    try:
        distinct = len(set(flat))
    except TypeError:
        distinct = -1
    return Drawn(batches, xxhash.xxh3_64_intdigest(sizes, seed=digest) or 1, len(flat), distinct)


def _copy(sampler: Any) -> Any:
    """One that can be gone through without a trace in the script's own; they share the dataset."""
    if type(sampler) is DistributedSampler:  # numbers, and the dataset
        return copy.copy(sampler)
    memo: dict[int, Any] = {}
    todo, looked = [sampler], 0
    while todo and looked < 16:  # samplers hold samplers, and each may hold a dataset
        one, looked = todo.pop(), looked + 1
        for value in vars(one).values() if hasattr(one, "__dict__") else ():
            if isinstance(value, torch.utils.data.Sampler) or callable(getattr(value, "set_epoch", None)):
                todo.append(value)
            elif callable(getattr(value, "__getitem__", None)) and not isinstance(
                value, (list, dict, tuple, np.ndarray, torch.Tensor)
            ):
                memo[id(value)] = value
    try:
        return copy.deepcopy(sampler, memo)
    except Exception:  # noqa: BLE001 - it holds a file, say: then it is gone through itself
        return copy.copy(sampler)


class LoaderBatches(Batches):
    """Micro-batches of a loader.

    Args:
        loader: the script's.
        course: how many micro-batches there are, and where they belong.
        order: the order, where a sampler draws it.
    """

    def __init__(self, loader: DataLoader[Any], course: SampleSchedule, order: SamplerOrder | None) -> None:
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
        self._own = ReachableGenerators(dataset=dataset, collate=convert)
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
            self._own.refresh()
        return found


def batches_of_loader(
    loader: DataLoader[Any], *, slots: int, epochs: int, seed: int, steps: int | None = None
) -> LoaderBatches:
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
        course = SampleSchedule(samples, size, slots, epochs, seed, order=order, left_out=left_out)
        return LoaderBatches(loader, course if steps is None else course.of_steps(steps), None)
    drawn, size = _sampler_order(loader.batch_sampler, sampler, samples, seed=seed, seed_all=seed_all)
    if drawn.endless and steps is None:
        raise UsageError(
            f"{type(sampler).__name__} gives samples without end",
            hint="say how long to train: ring.steps(loader, steps=…)",
        )
    course = SampleSchedule(samples, size, slots, epochs, seed, order="drawn", batches=drawn.count)
    return LoaderBatches(loader, course if steps is None else course.of_steps(steps), drawn)


def own_collate(loader: DataLoader[Any]) -> Collate | None:
    """The collate function that the script has given, None for torch's own."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


def _each_once(sampler: Any, samples: int) -> bool:
    kinds = (SequentialSampler, RandomSampler)
    return type(sampler) in kinds and len(sampler) == samples and not getattr(sampler, "replacement", False)

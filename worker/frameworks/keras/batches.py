"""Keras's batches, in Keras's order, each cut into the slots of one step: of arrays, a `DataLoader`, a `PyDataset`."""

# ruff: noqa: SLF001 - as in `fit`

from __future__ import annotations

import contextlib
import copy
import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import keras
from keras.src.trainers.data_adapters import ArrayDataAdapter, PyDatasetAdapter
from torch.utils.data import DataLoader, Dataset

from reknit.core.errors import UsageError
from reknit.core.samples.sample_order import slot_seed
from reknit.worker.data import content_digest, script_random_generators
from reknit.worker.data.batches import random_numbers_kept, seed_all
from reknit.worker.frameworks.loader import ring_loader

from . import batch_parts, seed_generators
from .replaced import replaced

_FEWEST, _MOST_SLOTS = 16, 8
"""Unless `--slots` says otherwise a slot has at least so many samples, for batch norm's sake, and a step such slots."""


class Data:
    """The training data.

    Attributes:
        adapter: Keras's.
        steps, batch, slots: batches of an epoch, samples of a batch, parts of a batch.
        loader: gives the parts.
        step: that is being computed.
    """

    loader: DataLoader[Any]

    def __init__(self, adapter: Any, batch: int, slots: int) -> None:
        self.adapter, self.steps, self.batch, self.step = adapter, int(adapter.num_batches), batch, 0
        self.slots = slots or max(1, min(_MOST_SLOTS, batch // _FEWEST))
        if self.slots > batch:
            raise UsageError(
                f"a batch of {batch} samples cannot be cut into {slots} slots",
                hint="batch_size is that of all workers together: take a larger one, or fewer --slots",
            )

    def parts(self, samples: int) -> int:
        """Into how many a batch is cut: the last one of an epoch may be smaller, and its parts shall not be."""
        return min(self.slots, -(-samples * self.slots // self.batch))

    def begin_epoch(self) -> None:
        """Tell the dataset."""

    def first_batch(self) -> tuple[Any, list[Any]]:
        """A batch, whole and in parts; the same on each worker."""
        dataset: Any = self.loader.dataset
        samples = dataset.__getitems__(list(range(min(self.batch, len(dataset)))))

        def collated(part: slice, seed: int = 0) -> Any:
            seed_all(seed)
            return self.loader.collate_fn(copy.deepcopy(samples[part]))

        whole = collated(slice(None))
        if content_digest.digest(whole) != content_digest.digest(collated(slice(None), seed=1)):
            return whole, self._cut(whole)  # a collate function that draws makes other parts anyway
        return whole, [collated(part) for part in batch_parts.cut(len(samples), self.parts(len(samples)))]

    def _cut(self, batch: Any) -> list[Any]:
        samples = batch_parts.samples_in(batch)
        return [batch_parts.take(batch, part) for part in batch_parts.cut(samples, self.parts(samples))]

    def in_words(self, workers: int) -> str:
        """What a user should know of it at the start."""
        each = "–".join(map(str, sorted({self.batch // self.slots, -(-self.batch // self.slots)})))
        said = (
            f"model.fit trains in the ring: a batch of {self.batch} is one step of all workers together, cut into "
            f"{self.slots} slot{'s' * (self.slots > 1)} of {each}"
        )
        idle = f"; {workers - self.slots} of {workers} workers have nothing to compute: see reknit run --slots"
        return said + idle * (workers > self.slots)


class _Parts:
    """A batch sampler that gives the parts of another one's batches."""

    def __init__(self, data: Data, batches: Any) -> None:
        self._data: Callable[[], Data] = lambda: data  # the ring copies what a sampler holds, but no function
        self.sampler = batches
        self._epoch = 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        if hasattr(self.sampler, "set_epoch"):
            self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def __iter__(self) -> Iterator[list[Any]]:
        data = self._data()
        data.adapter._epoch = self._epoch + 1  # Keras's seed of the order; it has ended an epoch before the first
        for batch in self.sampler:
            yield from (batch[part] for part in batch_parts.cut(len(batch), data.parts(len(batch))))


class _Samples(Dataset[Any]):
    """The dataset of a loader, in which Keras's layers may augment."""

    def __init__(self, dataset: Any) -> None:
        self.dataset = dataset

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, number: int) -> Any:
        return self.__getitems__([number])[0]

    def __getitems__(self, numbers: list[int]) -> Any:
        seed_generators.begin()
        many = getattr(self.dataset, "__getitems__", None)
        return many(numbers) if many else [self.dataset[number] for number in numbers]


class _Rows(_Samples):
    """Keras's dataset over arrays: it gives whole batches only, so they are taken from it when they are collated."""

    def __getitem__(self, number: int) -> Any:
        return self.dataset.__getitems__([number])

    def __getitems__(self, numbers: list[int]) -> Any:
        return numbers


class _Whole(Data):
    """A `PyDataset` gives whole batches: a worker fetches each once, and takes its parts. These are the `samples`."""

    def __init__(self, adapter: Any, slots: int, seed: int) -> None:
        self.adapter, self._seed, self.step = adapter, seed, 0
        self._generators = script_random_generators.Own(dataset=adapter.py_dataset)
        self._newest: tuple[tuple[int, int], Any] = (-1, -1), None
        first = self._fetch(0)
        if content_digest.digest(first) != content_digest.digest(self._fetch(0)):
            raise UsageError(
                f"{type(adapter.py_dataset).__name__} gives another batch 0 at the second try: each worker fetches it",
                hint="make a batch of its index, not of a position that __getitem__ moves on; draw random numbers from "
                "numpy.random, random, or a generator that is an attribute of the dataset",
            )
        super().__init__(adapter, batch_parts.samples_in(first), slots)
        self.loader = DataLoader(_PartsOfWhole(self), batch_sampler=_Order(self), collate_fn=lambda one: one[0])

    def begin_epoch(self) -> None:
        self.adapter.py_dataset.on_epoch_begin()

    def first_batch(self) -> tuple[Any, list[Any]]:
        whole = self._fetch(0)
        return whole, self._cut(whole)

    def part(self, number: int) -> Any:
        index, slot = divmod(number, self.slots)
        if self._newest[0] != (self.step, index):
            self._newest = (self.step, index), self._fetch(index)
        batch = self._newest[1]
        samples = batch_parts.samples_in(batch)
        parts = batch_parts.cut(samples, self.parts(samples))
        return batch_parts.take(batch, parts[slot]) if slot < len(parts) else None

    def _fetch(self, index: int) -> Any:
        """Under random numbers of the step, not of the slot: all parts are of one batch."""
        seed = slot_seed(self._seed + 1, self.step, index)
        with random_numbers_kept():
            seed_all(seed)
            self._generators.seed(seed)
            seed_generators.begin()
            batch = self.adapter._standardize_batch(self.adapter.py_dataset[index])
        return keras.tree.map_structure(keras.ops.convert_to_tensor, batch, none_is_leaf=False)


class _PartsOfWhole(Dataset[Any]):
    """A `PyDataset` by the numbers of its parts."""

    def __init__(self, data: _Whole) -> None:
        self._part, self._count = data.part, data.steps * data.slots

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, number: int) -> Any:
        return self._part(number)


class _Order:
    """Of a `PyDataset`'s parts: its batches are shuffled as Keras does it."""

    def __init__(self, data: _Whole) -> None:
        self._steps, self._slots, self._shuffle, self._epoch = data.steps, data.slots, data.adapter.shuffle, 0

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch

    def __len__(self) -> int:
        return self._steps * self._slots

    def __iter__(self) -> Iterator[list[int]]:
        order = list(range(self._steps))
        if self._shuffle:
            random.Random(self._epoch + 1).shuffle(order)
        return ([index * self._slots + slot] for index, slot in itertools.product(order, range(self._slots)))


def of(adapter: Any, slots: int, seed: int) -> Data:
    """The data behind an adapter of Keras's, in so many slots a step; 0: as many as is good for a batch."""
    if isinstance(adapter, PyDatasetAdapter):
        return _Whole(adapter, slots, seed)
    loader = adapter.get_torch_dataloader()
    if isinstance(adapter, ArrayDataAdapter):
        data = Data(adapter, min(adapter.batch_size, len(loader.dataset)), slots)
        parts = _Parts(data, loader.batch_sampler)
        data.loader = DataLoader(_Rows(loader.dataset), batch_sampler=parts, collate_fn=loader.dataset.__getitems__)
        return data
    data = Data(adapter, min(loader.batch_size, len(loader.sampler)), slots)
    data.loader = ring_loader(loader)
    # a loader lets nobody set these two once it is made
    vars(data.loader).update(dataset=_Samples(loader.dataset), batch_sampler=_Parts(data, data.loader.batch_sampler))
    return data


@contextlib.contextmanager
def without_threads(data: Any) -> Iterator[None]:
    """A `PyDataset` is read by the caller's thread: others would draw their random numbers in any order."""
    with contextlib.ExitStack() as stack:
        if isinstance(data, keras.utils.PyDataset):
            stack.enter_context(replaced(data, "workers", 1))
            stack.enter_context(replaced(data, "use_multiprocessing", False))
        yield

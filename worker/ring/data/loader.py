"""Loads micro-batches with the settings of the script's ``DataLoader``.

The processes of an internal ``DataLoader`` prefetch the micro-batches that this worker expects.
Each micro-batch has its own seed, so its content depends neither on the process that loads it nor
on the loading order, and a wrong prediction only costs time.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, default_collate

from reknit._compat import torch_internals
from reknit.events.common import Order
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.worker.process.object_walker import reachable
from reknit.worker.state.attributes.descriptions import SCALARS, is_generator
from reknit.worker.state.attributes.owners import Owner, has_attributes
from reknit.worker.state.attributes.variables import CautiousDescriber
from reknit.worker.state.attributes.watch import Change, Watch

from .batches import Batches, Collate, Fetched, Seeder, load_samples
from .loader_processes import Request, RequestQueue, Responses, internal_loader

_MAX_STEPS_AHEAD = 64
_OWNER_DEPTH = 2
# Through code, the search would reach objects that change in every step, such as the model.
_OPAQUE = (torch.Tensor, ModuleType, type, FunctionType, MethodType, partial)


Read = Callable[[int, Any], Fetched]
"""Loads the micro-batch with a seed and a location. It can be pickled for a loader process."""


class _Key(NamedTuple):
    epoch: int
    step: int
    slot: int


class LoaderBatches(Batches):
    """The micro-batches of a loader, in the schedule's order unless a subclass locates them."""

    def __init__(
        self, loader: DataLoader[Any], schedule: SampleSchedule, read: Read | None = None
    ) -> None:
        dataset = loader.dataset
        super().__init__(dataset, schedule, custom_collate(loader))
        self._read = read or key_reader(loader, Seeder(dataset=dataset, collate=self._collate))
        self._watcher = DatasetWatcher({"dataset": dataset, "collate": self._collate})
        self._needed = _Key(0, 0, 0)
        self._requests = collections.defaultdict[_Key, Request](Request)
        self._kept: dict[tuple[int, int], Fetched] = {}  # By step and slot. See `fetch_all`.
        self._queue = RequestQueue(self._choose)

        # A stream calls `worker_init_fn` for each of its lanes instead.
        script_init = None if schedule.order == Order.STREAM else loader.worker_init_fn
        generator = torch.Generator().manual_seed(0)  # The script's generators stay unchanged.
        self._loader = internal_loader(
            loader, Responses(self._read), self._queue, script_init, generator
        )

    def fetch(self, step: int, slot: int) -> Fetched:
        """Return a micro-batch, or raise the exception that occurred while loading it."""
        seed = slot_seed(self.schedule.seed, step, slot)
        if (step, slot) in self._kept:
            fetched = self._kept[step, slot]
        elif self._loader.num_workers or self._loader.pin_memory:
            fetched = self._receive(_Key(self.epoch_of(step), step, slot))
        else:
            fetched = self._read(seed, self._locate(step, slot))
        self._seeder.seed(seed ^ 1)  # Dropout must not repeat the numbers of the augmentations.
        return fetched

    def fetch_all(self, step: int) -> list[Fetched]:
        """Return all micro-batches of a step. `fetch` then returns the same objects for it."""
        self.expected_slots = lambda later: range(self.schedule.used_slots(later))
        self._kept = {(step, slot): self.fetch(step, slot) for slot in self.expected_slots(step)}
        return list(self._kept.values())

    def close(self) -> None:
        """Stop the loader processes and discard their batches. The next `fetch` starts over."""
        iterator, self._queue.iterator = self._queue.iterator, None
        torch_internals.stop_loader_processes(self._loader, iterator)
        self._requests.clear()

    def _locate(self, step: int, slot: int) -> Any:
        return self.samples(step, slot)

    def _may_load(self, _slot: int, _turn: int, /) -> bool:
        """Return whether the process that receives the request of a turn may load a slot."""
        return True

    def _receive(self, key: _Key) -> Fetched:
        has_expired = key.epoch != self._needed.epoch and not self._loader.persistent_workers
        if self._loader.num_workers and (self._watcher.poll() or has_expired):
            self.close()
        self._needed = key
        for earlier in list(self._requests):
            if earlier.epoch != key.epoch or earlier.step < key.step:
                del self._requests[earlier]

        if self._queue.iterator is None:
            self._queue.open(self._loader)
        fetched: Fetched = self._queue.load(self._requests[key])
        return fetched._replace(samples=tuple(fetched.samples))  # Pinning can turn it into a list.

    def _choose(self, turn: int) -> Request | None:
        for key in self._wanted_keys():
            _, step, slot = key
            request = self._requests[key]
            if not request.arguments and self._may_load(slot, turn):
                seed = slot_seed(self.schedule.seed, step, slot)
                request.arguments = seed, self._locate(step, slot)
                return request
        return None

    def _wanted_keys(self) -> Iterator[_Key]:
        needed = self._needed
        yield needed
        for step in range(needed.step, min(needed.step + _MAX_STEPS_AHEAD, self.schedule.steps)):
            if self.epoch_of(step) != needed.epoch:
                return  # A script may change its dataset between epochs.
            for slot in self.expected_slots(step):
                if (key := _Key(needed.epoch, step, slot)) > needed:
                    yield key


def custom_collate(loader: DataLoader[Any]) -> Collate | None:
    """Return the loader's collate function, or None if it is torch's default."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


class DatasetWatcher:
    """Detects a change such as ``dataset.image_size = 256``, which loader processes would miss."""

    def __init__(self, roots: Mapping[str, Any]) -> None:
        self._roots = roots
        self._watch: Watch | None = None

    def poll(self) -> bool:
        """Return whether an object that the roots refer to has changed. True on the first call."""
        if self._watch is not None:
            changes = self._watch.changes(thorough=False)
            if not any(map(_affects_loading, changes)):
                self._watch.accept({change.place for change in changes})
                return False
        # The owners include the objects of libraries, such as a tokenizer.
        visits = reachable(self._roots, _OWNER_DEPTH, lambda each: not isinstance(each, _OPAQUE))
        owners = {"": SimpleNamespace(**self._roots)} | {
            visit.path: visit.value
            for visit in visits
            if has_attributes(visit.value) and not isinstance(visit.value, _OPAQUE)
        }
        describer = CautiousDescriber()
        describer.name(owners)
        watched = {path: Owner(owner) for path, owner in owners.items()}
        self._watch = Watch(watched, describer, can_undo=False)
        return True


def _affects_loading(change: Change) -> bool:
    if change.kind == "overwritten":
        return not is_generator(change.new)  # Each micro-batch seeds a generator again.
    is_scalar = type(change.new) is type(change.old) and type(change.new) in SCALARS
    return not (is_scalar and change.new == change.old)


def key_reader(loader: DataLoader[Any], seeder: Seeder) -> Read:
    """Return the function that loads a micro-batch, given the keys of a loader's sampler."""
    is_batched = loader.batch_sampler is None
    return partial(_read_keys, loader.dataset, loader.collate_fn, seeder, is_batched=is_batched)


def _read_keys(
    dataset: Any, collate: Collate, seeder: Seeder, seed: int, keys: Any, *, is_batched: bool
) -> Fetched:
    if is_batched:
        return seeder.load(seed, lambda: Fetched(collate(dataset[keys[0]]), 1))
    custom = None if collate is default_collate else collate
    return seeder.load(seed, lambda: load_samples(dataset, keys, custom))

"""Iterates over one epoch of a script's loader, with its live sampler, dataset and collator.

An internal ``DataLoader`` has the settings of the script's. It therefore reads as far ahead, and
divides a stream among its processes in the same way.

A sampler or a stream keeps the states of its own random generators, and has its own sequence of the
global ones. Everything else that loads a micro-batch receives a seed that identifies it.
"""

from __future__ import annotations

import dataclasses
import itertools
import multiprocessing
import operator
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
import xxhash
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from reknit._compat import torch_internals
from reknit.job.sampling.sample_order import slot_seed
from reknit.job.sampling.stream_position import SNAPSHOT_INTERVAL
from reknit.worker.device.generators import host_states, seed_all, set_host_states
from reknit.worker.ring.data.batches import Fetched, derive_seed
from reknit.worker.ring.data.loader import custom_collate, key_reader
from reknit.worker.ring.data.loader_processes import Responses, internal_loader, original_iter
from reknit.worker.ring.data.stream import MAX_STATE_BYTES, collate_stream_samples
from reknit.worker.state.attributes import descriptions
from reknit.worker.state.attributes.owners import Root
from reknit.worker.state.items.items import has_state_dict
from reknit.worker.state.loaders import index_sampler
from reknit.worker.state.tensors import content_digest

from .data_attributes import watch_counters
from .live_loads import Demand, Drawn, Prefetcher, Response, WatchingSeeder, read_watched

_IDLE = -1  # The number of an empty epoch.


class Item(NamedTuple):
    """A micro-batch. A *lane* is the part of a stream that one loader process reads."""

    samples: tuple[int, ...] = ()
    keys_digest: int = 0  # Of the sampler's keys, or of a stream's samples before collation.
    load: Callable[[], Response] | None = None
    fetched: Fetched | None = None  # Instead of `load`, from a stream's loader process.
    lane: int = 0
    round: int = 0  # The index in its lane. A sampler has a single lane.
    state: bytes = b""  # Occasionally, the state of the stream before this micro-batch.

    def read(self) -> Response:
        """Load the micro-batch, which is empty if it was skipped."""
        return self.load() if self.load else (self.fetched or Fetched(None, 0), False)


class Start(msgspec.Struct):
    """A place in an epoch at which a source can start, which is the beginning by default."""

    index: int = 0  # The number of micro-batches before it.
    round: int = 0
    states: dict[int, bytes] = {}  # By lane. A lane without a state is read from its start.


@dataclasses.dataclass
class Plan:
    """How to iterate over one epoch. All later epochs are loaded completely."""

    epoch: int = 0
    start: Start = dataclasses.field(default_factory=Start)
    first_loaded_round: int = 0  # The earlier micro-batches are skipped.

    def for_epoch(self, epoch: int) -> Plan:
        """Return this plan, or for any other epoch the one that loads everything."""
        return self if self.epoch == epoch else Plan()


class LiveSource:
    """Opens the epochs of a loader.

    Attributes:
        has_progressed: A flag that each micro-batch sets, also in a loader process.
        demand: Which micro-batches of a sampler the loader processes prefetch.
    """

    def __init__(self, loader: DataLoader[Any], seed: int, slots: int) -> None:
        self.has_progressed = multiprocessing.RawValue("b")
        self.demand = Demand()
        self._prefetcher = Prefetcher(self.demand)
        self._script_loader = loader
        self.is_stream = isinstance(loader.dataset, IterableDataset)
        # The generators of a stream determine its order, so they are not seeded.
        self.seeded_dataset = None if self.is_stream else loader.dataset
        self.seeder = WatchingSeeder(dataset=self.seeded_dataset, collate=custom_collate(loader))
        self.seeder.watch_roots = None if loader.num_workers else watch_counters
        self._seed = seed
        self._slots = slots
        self._epoch = multiprocessing.RawValue("q")  # Persistent processes must see it.
        self._plan = Plan()
        self._generator = torch.Generator()
        self._loader: DataLoader[Any] | None = None
        self._iterator: Iterator[Any] | None = None

    def open(self, epoch: int, first_step: int) -> Iterator[Item]:
        """Return the micro-batches of an epoch. Those of the previous one become unreadable."""
        if not self._script_loader.persistent_workers:
            self.reset(self._plan)
        self._epoch.value = epoch
        self._generator.manual_seed(derive_seed(f"loader/{self._seed}/{epoch}"))
        if self._loader is None:
            self._loader = self._new_loader()
        if self.is_stream:
            self._iterator = original_iter(self._loader)
            return self._iterator
        requests = self._prefetcher.open(self._loader, self._draw(epoch, first_step))
        self._iterator = self._prefetcher.queue.iterator
        return map(self._item, requests)

    def start_processes(self) -> None:
        """Start the persistent loader processes, which copy the script's objects."""
        list(self.open(_IDLE, 0))

    def reset(self, plan: Plan) -> None:
        """Stop the loader processes, and follow a plan from now on."""
        if self._loader is not None:
            torch_internals.stop_loader_processes(self._loader, self._iterator)
        self._loader = self._iterator = None
        self._plan = plan

    def _new_loader(self) -> DataLoader[Any]:
        loader = self._script_loader
        init, generator = loader.worker_init_fn, loader.generator or self._generator
        if self.is_stream:
            return internal_loader(loader, self._new_lane(), None, init, generator)
        roots = {
            "dataset": Root(loader.dataset, is_data=True),
            "collate": Root(loader.collate_fn, is_data=True),
        }
        read = partial(read_watched, key_reader(loader, self.seeder), self.seeder, roots)
        return internal_loader(loader, Responses(read), self._prefetcher.queue, init, generator)

    def _new_lane(self) -> _Lane:
        loader = self._script_loader
        return _Lane(
            loader.dataset,
            custom_collate(loader),
            loader.batch_size,
            loader.drop_last,
            self.seeder,
            self._seed,
            SNAPSHOT_INTERVAL * self._slots,
            self._epoch,
            self._plan,
            self.has_progressed,
        )

    def _draw(self, epoch: int, first_step: int) -> Iterator[Drawn]:
        if epoch == _IDLE:
            return
        plan = self._plan.for_epoch(epoch)
        loader = self._script_loader
        generators = _GlobalGenerators(self._seed + epoch)
        with generators.active():
            batches = itertools.islice(index_sampler(loader), plan.start.index, None)
        for index in itertools.count(plan.start.index):
            self.has_progressed.value = True
            with generators.active():
                drawn = list(itertools.islice(batches, 1))
            if not drawn:
                return
            keys = drawn if loader.batch_sampler is None else list(drawn[0])
            step, slot = divmod(index, self._slots)
            seed = slot_seed(self._seed, first_step + step, slot)
            is_loaded = index >= plan.first_loaded_round
            yield Drawn(index=index, seed=seed, keys=keys if is_loaded else None)

    def _item(self, request: Drawn) -> Item:
        index, keys = request.index, request.keys
        if keys is None:
            return Item(round=index)
        try:
            samples = tuple(map(operator.index, keys))
            digest = content_digest.digest(np.array(samples))
        except TypeError:  # The keys may be names or (index, size) pairs.
            samples = tuple(range(index * len(keys), (index + 1) * len(keys)))
            digest = content_digest.digest(keys)
        return Item(samples, digest, partial(self._prefetcher.load, request), round=index)


def _digest_samples(samples: list[Any]) -> int:
    """Hash a stream's samples much faster than `content_digest`, which visits each token."""

    def digest_object(value: Any) -> int:
        if digest := content_digest.digest(value):
            return digest
        raise TypeError

    try:
        return xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(samples, enc_hook=digest_object))
    except (TypeError, ValueError, OverflowError, RecursionError):
        return content_digest.UNREADABLE


@dataclasses.dataclass(eq=False)
class _Lane(IterableDataset[Item]):
    """Batches the part of a stream that this process reads. A loader process also collates it."""

    stream: Any
    collate: Any
    size: int | None
    drop_last: bool
    seeder: WatchingSeeder
    seed: int
    state_interval: int
    epoch: Any
    plan: Plan
    has_progressed: Any

    def __iter__(self) -> Iterator[Item]:
        epoch = self.epoch.value
        if epoch == _IDLE:
            return
        plan = self.plan.for_epoch(epoch)
        info = get_worker_info()
        lane, lanes = (info.id, info.num_workers) if info else (0, 1)
        key = f"stream/{self.seed}/{epoch}/{lane}"
        size = self.size or 1
        interval = -(-self.state_interval // lanes)

        generators = _GlobalGenerators(derive_seed(key))
        first = 0
        if packed := plan.start.states.get(lane):
            first = plan.start.round
            state, generators.states = descriptions.unpack(packed)
            self.stream.load_state_dict(state)
        with generators.active():
            samples = iter(self.stream)
        saves_state = has_state_dict(self.stream)
        for number in itertools.count(first):
            self.has_progressed.value = True
            packed = b""
            if saves_state and number > first and number % interval == 0:
                packed = self._pack_state(generators)
                saves_state = bool(packed)
            with generators.active():
                items = list(itertools.islice(samples, size))
            if len(items) < (size if self.drop_last else 1):
                return
            if number < plan.start.round:
                continue
            item = Item(lane=lane, round=number, state=packed)
            if number >= plan.first_loaded_round:
                start = (number * lanes + lane) * size
                item = item._replace(samples=tuple(range(start, start + len(items))))
                load = partial(self._collate, items, derive_seed(f"{key}/{number}"))
                if info:  # It cannot know which worker will own the micro-batch.
                    item = item._replace(fetched=load()[0])
                else:
                    item = item._replace(load=load, keys_digest=_digest_samples(items))
            yield item

    def _collate(self, items: list[Any], seed: int) -> Response:
        def collate() -> Fetched:
            # A collator may remove keys, and may have to run again.
            samples = [dict(each) if type(each) is dict else each for each in items]
            return collate_stream_samples(
                samples,
                self.collate,
                is_batched=self.size is None,
                copies=not self.seeder.has_loaded,
            )

        return self.seeder.load(seed, collate), self.seeder.changes_variables

    def _pack_state(self, generators: _GlobalGenerators) -> bytes:
        try:
            packed = descriptions.pack((self.stream.state_dict(), generators.states))
        except Exception:  # noqa: BLE001 - The script itself may never call this method.
            return b""
        return packed if len(packed) <= MAX_STATE_BYTES else b""


class _GlobalGenerators:
    """A separate sequence of the global generators of torch, NumPy and ``random``."""

    def __init__(self, seed: int) -> None:
        self.states: Any = None
        self._seed = seed

    @contextmanager
    def active(self) -> Iterator[None]:
        if self.states is None:
            seed_all(self._seed)
        else:
            set_host_states(*self.states)
        yield
        self.states = host_states()

"""Loads micro-batches with the settings of the script's ``DataLoader``.

The processes of an internal ``DataLoader`` prefetch the micro-batches that this worker expects.
Each micro-batch has its own seed, so its content depends neither on the process that loads it nor
on the loading order, and a wrong prediction only costs time.
"""

from __future__ import annotations

import ctypes
import dataclasses
import inspect
import itertools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import FunctionType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
import xxhash
from torch.multiprocessing.reductions import reduce_storage
from torch.utils.data import DataLoader, Dataset, default_collate, get_worker_info

from reknit._compat import stdlib_internals, torch_internals
from reknit._utils import log
from reknit._utils.processes import die_with_parent
from reknit.events.common import Order
from reknit.job.sampling.sample_order import SampleSchedule, slot_seed
from reknit.worker.process.object_walker import walk

from .batches import Batches, Collate, Fetched, Seeder, load_samples

_MAX_STEPS_AHEAD = 64
_MAX_BY_VALUE_BYTES = 32 << 10  # Half of a pipe's buffer.
_WARN_AFTER_CHANGES = 5
_WATCHED_DEPTH = 3
_WATCHED_OBJECTS = 500
_WATCHED_ARRAY_BYTES = 1 << 16  # In-place changes to larger arrays are not detected.
# Through code, the walk would reach objects that change in every step, such as the model.
_CODE_TYPES = (ModuleType, type, FunctionType, MethodType, partial)
_OPAQUE_TYPES = (int, float, str, bytes, torch.Tensor, np.ndarray, *_CODE_TYPES)
original_iter: Callable[[DataLoader[Any]], Iterator[Any]] = inspect.unwrap(DataLoader.__iter__)
"""``DataLoader.__iter__`` without the wrapper that observes the script's own loaders."""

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
        seeder = Seeder(dataset=dataset, collate=self._collate)
        self._read = read or partial(
            read_keys, dataset, loader.collate_fn, seeder, is_batched=loader.batch_sampler is None
        )
        self._keeps_processes = loader.persistent_workers
        self._watcher = DatasetWatcher({"dataset": dataset, "collate": self._collate})
        self._needed = _Key(0, 0, 0)
        # Each value is None until a `Fetched` or a wrapped exception has arrived.
        self._requested: dict[_Key, Any] = {}
        self._kept: dict[tuple[int, int], Fetched] = {}  # By step and slot. See `fetch_all`.
        self._iterator: Iterator[Any] | None = None
        self._requests_sent = 0  # By the current iterator.

        # A stream calls `worker_init_fn` for each of its lanes instead.
        script_init = None if schedule.order == Order.STREAM else loader.worker_init_fn
        self._loader = DataLoader(
            _Responses(self._read),
            batch_size=None,
            # Unlike a generator, this iterator can continue after `StopIteration`.
            sampler=itertools.starmap(self._next_request, itertools.repeat(())),
            collate_fn=tuple,
            pin_memory=loader.pin_memory and torch.accelerator.is_available(),
            # Leave the script's generator and the global one unchanged.
            generator=torch.Generator().manual_seed(0),
            **process_arguments(loader, script_init, is_persistent=True),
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
        iterator, self._iterator = self._iterator, None
        torch_internals.stop_loader_processes(self._loader, iterator)
        self._requested.clear()

    def _locate(self, step: int, slot: int) -> Any:
        return self.samples(step, slot)

    def _may_load(self, _slot: int, /) -> bool:
        """Return whether the process that receives the next request may load a slot."""
        return True

    def _receive(self, key: _Key) -> Fetched:
        has_expired = key.epoch != self._needed.epoch and not self._keeps_processes
        if self._loader.num_workers and (self._watcher.poll() or has_expired):
            self.close()
        self._needed = key
        for earlier in list(self._requested):
            if earlier.epoch != key.epoch or earlier.step < key.step:
                del self._requested[earlier]

        try:
            while self._requested.get(key) is None:
                response = None if self._iterator is None else next(self._iterator, None)
                if response is None:  # No request was in flight.
                    self._requests_sent = 0
                    self._iterator = original_iter(self._loader)
                elif response:
                    arrived, result = response
                    self._requested[arrived] = result
        finally:  # Without processes, loading errors arrive here, and a retry needs a new request.
            result = self._requested.pop(key, None)
        if not isinstance(result, Fetched):
            result.reraise()
        fetched: Fetched = result
        return fetched._replace(samples=tuple(fetched.samples))  # Pinning can turn it into a list.

    def _next_request(self) -> tuple[Any, ...]:
        request: tuple[Any, ...] | None = None
        for key in self._wanted_keys():
            if key in self._requested:
                continue
            if self._may_load(key.slot):
                self._requested[key] = None
                _, step, slot = key
                request = key, slot_seed(self.schedule.seed, step, slot), self._locate(step, slot)
                break
            request = ()  # The processes take turns, and an empty request skips this one.
        if request is None:
            raise StopIteration  # The same process keeps its turn.
        self._requests_sent += 1
        return request

    def _wanted_keys(self) -> Iterator[_Key]:
        needed = self._needed
        yield needed
        for step in range(needed.step, min(needed.step + _MAX_STEPS_AHEAD, self.schedule.steps)):
            if self.epoch_of(step) != needed.epoch:
                return  # A script may change its dataset between epochs.
            for slot in self.expected_slots(step):
                if (key := _Key(needed.epoch, step, slot)) > needed:
                    yield key


def process_arguments(
    loader: DataLoader[Any], script_init: Callable[[int], None] | None, *, is_persistent: bool
) -> dict[str, Any]:
    """Return the arguments that give another ``DataLoader`` the processes of the script's."""
    if not loader.num_workers:
        return {}
    # Only forked processes run the worker's copy of the source code, and survive a SIGTERM to
    # all processes of a node.
    start_method = multiprocessing.get_start_method(allow_none=True) or "fork"
    return {
        "num_workers": loader.num_workers,
        "prefetch_factor": loader.prefetch_factor,
        "persistent_workers": is_persistent,
        "timeout": loader.timeout,
        "worker_init_fn": partial(init_process, os.getpid(), loader.dataset, script_init),
        "multiprocessing_context": loader.multiprocessing_context or start_method,
    }


def custom_collate(loader: DataLoader[Any]) -> Collate | None:
    """Return the loader's collate function, or None if it is torch's default."""
    return None if loader.collate_fn is default_collate else loader.collate_fn


class DatasetWatcher:
    """Detects a change such as ``dataset.image_size = 256``, which loader processes would miss."""

    def __init__(self, roots: Mapping[str, Any]) -> None:
        self._roots = roots
        self._signature: list[object] = []
        self._objects: list[object] = []  # They stay alive, so that their IDs are not reused.
        self._changes = -1  # The first call does not count.

    def poll(self) -> bool:
        """Return whether an object that the roots refer to has changed. True on the first call."""
        reachable = walk(
            self._roots,
            _WATCHED_DEPTH,
            lambda value: not isinstance(value, _OPAQUE_TYPES),
            _WATCHED_OBJECTS,
        )
        self._objects = [value for _, _, value in reachable]
        signature = list(map(_version_of, self._objects))
        if signature == self._signature:
            return False
        self._signature = signature
        self._changes += 1
        if self._changes == _WARN_AFTER_CHANGES:
            log.get("loader").warning(
                "the script changes its dataset frequently, and each change restarts the "
                "data loader processes"
            )
        return True


def _version_of(value: object) -> object:
    content = None
    match value:
        case str() | bytes():
            return value
        case int() | float() | complex():
            return type(value), repr(value)
        case torch.Tensor():
            content = torch_internals.tensor_version(value)
        case np.ndarray():
            is_large = value.nbytes > _WATCHED_ARRAY_BYTES
            content = value.size if is_large else xxhash.xxh3_64_intdigest(value.tobytes())
        case dict() | list() | tuple() | set():
            content = len(value)
    return id(value), content


# ----------------------------------------------------------------------------- In a loader process


def read_keys(
    dataset: Any, collate: Collate, seeder: Seeder, seed: int, keys: Any, *, is_batched: bool
) -> Fetched:
    """Load the micro-batch with a sampler's keys."""
    if is_batched:
        return seeder.load(seed, lambda: Fetched(collate(dataset[keys[0]]), 1))
    custom = None if collate is default_collate else collate
    return seeder.load(seed, lambda: load_samples(dataset, keys, custom))


@dataclasses.dataclass
class _Responses(Dataset[Any]):
    read: Read

    def __getitem__(self, request: tuple[Any, ...]) -> tuple[Any, ...]:
        if not request:
            return ()
        key, seed, location = request
        try:
            return key, self.read(seed, location)
        except Exception:
            if (info := get_worker_info()) is None:
                raise
            # The worker may never need this micro-batch.
            return key, torch_internals.exception_wrapper()(where=f"in loader process {info.id}")


def init_process(
    worker_pid: int, dataset: Any, script_init: Callable[[int], None] | None, number: int
) -> None:
    """Make a loader process exit with its worker, and call the script's ``worker_init_fn``."""
    if os.getppid() == worker_pid:
        die_with_parent(worker_pid)
        # A scheduler may send SIGTERM to all processes, but the worker needs micro-batches until it
        # has left.
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    else:
        # The parent is a forkserver, which keeps running as long as any of its children does.
        threading.Thread(target=_exit_with_worker, name="exit-with-worker", daemon=True).start()
    stdlib_internals.register_reducer(torch.UntypedStorage, _reduce_storage)
    object.__setattr__(get_worker_info(), "dataset", dataset)  # WorkerInfo is frozen.
    if script_init is not None:
        script_init(number)


def _exit_with_worker() -> None:
    """Exit this loader process when the process that requested it has ended."""
    worker = multiprocessing.parent_process()
    if worker is not None:
        worker.join()
        os._exit(1)


def _reduce_storage(storage: torch.UntypedStorage) -> Any:
    """Pickle small CPU storages by value, because each shared one needs its own connection."""
    if storage.device.type != "cpu" or not 0 < storage.nbytes() <= _MAX_BY_VALUE_BYTES:
        return reduce_storage(storage)
    return _rebuild_storage, (ctypes.string_at(storage.data_ptr(), storage.nbytes()),)


def _rebuild_storage(data: bytes) -> torch.UntypedStorage:
    storage = torch.UntypedStorage(len(data), device="cpu")
    ctypes.memmove(storage.data_ptr(), data, len(data))
    return storage

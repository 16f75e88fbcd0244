"""Prefetches the micro-batches that this worker is expected to compute, using a ``DataLoader``'s worker processes.

An internal ``DataLoader`` loads the micro-batches that are assigned to this worker. If the
assignment changes, micro-batches that are no longer needed are discarded, and the newly assigned
ones are loaded next. Each micro-batch has its own random seed, so its content does not depend on
the process that loads it or on the loading order.
"""

from __future__ import annotations

import ctypes
import functools
import inspect
import itertools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from types import FunctionType, MethodType, ModuleType
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch.multiprocessing.reductions import reduce_storage
from torch.utils.data import DataLoader, Dataset, get_worker_info

from reknit._compat import stdlib_internals, torch_internals
from reknit._utils import log
from reknit._utils.prctl import die_with_parent
from reknit.worker.process.object_walker import walk

from .batches import Fetched

_log = log.get("loader")
AHEAD = 64
"""Maximum number of steps for which micro-batches are prefetched."""
_WARN_AFTER_CHANGES = 5
# Size in bytes up to which a tensor is sent by value: half of a pipe's buffer.
_BY_VALUE = 32 << 10
_MAX_DEPTH = 3
_MAX_OBJECTS = 500
_SMALL = 1 << 16
"""Maximum size in bytes of an array that is hashed.

In-place changes to larger arrays are not detected.
"""
_PLAIN = (type(None), bool, int, float, complex, str, bytes)
# Through a function or a method, the walk would reach objects that change in every step, such as
# the model.
_OPAQUE = (
    *_PLAIN,
    torch.Tensor,
    np.ndarray,
    ModuleType,
    type,
    FunctionType,
    MethodType,
    functools.partial,
)
_original_iter: Callable[[DataLoader[Any]], Iterator[Any]] = inspect.unwrap(DataLoader.__iter__)
"""The original ``DataLoader.__iter__``, without the wrapper that observes the script's own
loaders.
"""
Key = tuple[int, int, int]
"""Identifies a micro-batch as (epoch, step, slot)."""
_NOTHING = (-1, -1, -1)


class BatchRequest(msgspec.Struct, frozen=True):
    """A request to fetch one micro-batch."""

    key: Key
    seed: int = 0
    items: Any = None  # The indices from the sampler, or a position in a stream.


class LoaderFetch:
    """Prefetches micro-batches with the ``num_workers``, ``prefetch_factor`` and ``pin_memory`` of a ``DataLoader``.

    This class is not thread-safe.

    Args:
        loader: The script's data loader.
        fetch: Loads the micro-batch for a request.
        wanted: Builds the request for a key.
        ahead: Yields the keys that this worker is expected to need after a given key.
        home: Returns the index of the loader process that must fetch a key, modulo the number of
            processes. By default, any process may fetch it.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        fetch: Callable[[BatchRequest], Fetched],
        wanted: Callable[[Key], BatchRequest],
        ahead: Callable[[Key], Iterable[Key]],
        home: Callable[[Key], int] | None = None,
    ) -> None:
        self._fetch = fetch
        self._wanted = wanted
        self._ahead = ahead
        self._home = home
        self._sent = 0
        self._roots = {"dataset": loader.dataset, "collate": loader.collate_fn}
        self._renews = loader.num_workers > 0 and not loader.persistent_workers
        self._at: Key = (0, 0, 0)
        self._urgent: list[Key] = []
        self._requested: set[Key] = set()
        self._prefetched: dict[Key, Any] = {}  # Each value is a `Fetched` or a wrapped exception.
        self._iterator: Iterator[Any] | None = None
        self._marks: object = None
        self._epoch = -1
        self._changes = 0
        processes: dict[str, Any] = {}
        if loader.num_workers > 0:
            processes = {
                "num_workers": loader.num_workers,
                "prefetch_factor": loader.prefetch_factor,
                "persistent_workers": True,
                "timeout": loader.timeout,
                # For a stream, `worker_init_fn` is called separately for each partition.
                "worker_init_fn": ProcessInit(
                    os.getpid(), loader, None if home is not None else loader.worker_init_fn
                ),
                "multiprocessing_context": _start_method(loader),
            }
        self._loader = DataLoader(
            _MicroBatchDataset(fetch),
            batch_size=None,
            sampler=_Requests(self),
            collate_fn=_identity,
            pin_memory=loader.pin_memory and torch.accelerator.is_available(),
            # Leave the script's generator and the global one unchanged.
            generator=torch.Generator().manual_seed(0),
            **processes,
        )

    def __call__(self, key: Key) -> Fetched:
        """Return the micro-batch identified by ``key``, or re-raise the exception that occurred while loading it."""
        if not self._loader.num_workers and not self._loader.pin_memory:
            return self._fetch(self._wanted(key))  # A DataLoader would only add overhead here.
        self._restart_if_changed(key[0])
        self._at = key
        self._prefetched = {
            k: v for k, v in self._prefetched.items() if k[0] == key[0] and k[1] >= key[1]
        }
        while key not in self._prefetched:
            if key not in self._requested and key not in self._urgent:
                self._urgent.append(key)
            if self._iterator is None:
                self._iterator = self._start_iterator()
            try:
                number, *found = next(self._iterator)
            except StopIteration:  # No request was in flight.
                self._iterator = self._start_iterator()
                continue
            except Exception:
                self._requested.discard(key)
                raise
            self._requested.discard(tuple(number))
            failed = isinstance(found[0], torch_internals.exception_wrapper())
            self._prefetched[tuple(number)] = found[0] if failed else Fetched(*found)
        fetched = self._prefetched.pop(key)
        if isinstance(fetched, Fetched):
            return fetched
        fetched.reraise()
        raise AssertionError("reraise() must not return")

    def _start_iterator(self) -> Iterator[Any]:
        self._sent = 0
        return _original_iter(self._loader)

    def close(self) -> None:
        """Stop the loader processes and discard the prefetched batches."""
        iterator = self._iterator
        self._iterator = None
        torch_internals.stop_loader_processes(self._loader, iterator)
        self._urgent.clear()
        self._requested.clear()
        self._prefetched.clear()

    def _restart_if_changed(self, epoch: int) -> None:
        """Restart the loader processes if the script has changed its dataset, because they hold their own copies."""
        if not self._loader.num_workers:
            return
        now = _dataset_signature(self._roots)
        if now != self._marks and self._marks is not None:
            self._changes += 1
            if self._changes == _WARN_AFTER_CHANGES:
                _log.warning(
                    "the script changes its dataset frequently, and each change restarts the "
                    "data loader processes"
                )
        if now != self._marks or (self._renews and epoch != self._epoch):
            self.close()
        self._marks = now
        self._epoch = epoch

    def next_wanted(self) -> BatchRequest:
        """Return the next micro-batch request to send to a data loader process.

        Raises:
            StopIteration: If there is currently no micro-batch to prefetch.
        """
        processes = self._loader.num_workers
        # The DataLoader distributes requests to its processes round-robin.
        turn = self._sent
        self._sent = self._sent + 1
        ahead = (key for key in self._ahead(self._at) if processes)
        others = False
        for key in itertools.chain(self._urgent, ahead):
            if key in self._requested or key in self._prefetched:
                continue
            if self._home is None or not processes or (self._home(key) - turn) % processes == 0:
                self._urgent = [one for one in self._urgent if one != key]
                self._requested.add(key)
                return self._wanted(key)
            others = True
        if others:
            return BatchRequest(_NOTHING)  # The pending requests belong to other processes.
        raise StopIteration


def _start_method(loader: DataLoader[Any]) -> Any:
    """Return the start method that the script has chosen for loader processes, or else ``fork`` in any Python version.

    Only forked processes run the worker's copy of the source code, and survive a SIGTERM to all
    processes of a node.
    """
    return (
        loader.multiprocessing_context
        or multiprocessing.get_start_method(allow_none=True)
        or "fork"
    )


class _Requests:
    """The sampler of the prefetching loader.

    It can yield more requests after it has raised ``StopIteration``.
    """

    def __init__(self, fetch: LoaderFetch) -> None:
        self._fetch = fetch

    def __iter__(self) -> Iterator[BatchRequest]:
        return self

    def __next__(self) -> BatchRequest:
        return self._fetch.next_wanted()


class _MicroBatchDataset(Dataset[Any]):
    """The dataset of the prefetching loader. Each item is a micro-batch.

    Exceptions are returned instead of raised, because the worker may never need a prefetched batch.
    """

    def __init__(self, fetch: Callable[[BatchRequest], Fetched]) -> None:
        self._fetch = fetch

    def __getitem__(self, wanted: BatchRequest) -> tuple[Any, ...]:
        info = get_worker_info()
        if wanted.key == _NOTHING:
            return _NOTHING, None, 0
        try:
            found = self._fetch(wanted)
        except Exception:
            if info is None:
                raise
            return wanted.key, torch_internals.exception_wrapper()(
                where=f"in loader process {info.id}"
            )
        return wanted.key, found.batch, found.size, found.size_warning, found.about


class ProcessInit:
    """The ``worker_init_fn`` of the data loader processes that prefetch micro-batches.

    It makes each process exit with the worker, and sets ``get_worker_info().dataset`` to the
    script's dataset.
    """

    def __init__(
        self, worker: int, loader: DataLoader[Any], own: Callable[[int], None] | None
    ) -> None:
        self._worker = worker
        self._dataset = loader.dataset
        self._own = own

    def __call__(self, number: int) -> None:
        """Initialize a data loader process, and then call the script's own ``worker_init_fn``, if any."""
        if os.getppid() == self._worker:
            die_with_parent(self._worker)
            # A scheduler may send SIGTERM to all processes, but the worker needs micro-batches
            # until it has left.
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        else:
            # The parent is a forkserver, which keeps running as long as any of its children does.
            threading.Thread(target=_exit_with_worker, name="exit-with-worker", daemon=True).start()
        info = get_worker_info()
        if info is not None:
            stdlib_internals.register_reducer(torch.UntypedStorage, _reduce_storage)
            object.__setattr__(info, "dataset", self._dataset)  # WorkerInfo is frozen.
        if self._own is not None:
            self._own(number)


def _exit_with_worker() -> None:
    """Exit this loader process when the process that requested it has ended."""
    worker = multiprocessing.parent_process()
    if worker is not None:
        worker.join()
        os._exit(1)


def _reduce_storage(storage: torch.UntypedStorage) -> Any:
    """Pickle small CPU storages by value, because torch opens a connection for each tensor in shared memory."""
    if storage.device.type != "cpu" or not 0 < storage.nbytes() <= _BY_VALUE:
        return reduce_storage(storage)
    return _rebuild_storage, (ctypes.string_at(storage.data_ptr(), storage.nbytes()),)


def _rebuild_storage(data: bytes) -> torch.UntypedStorage:
    storage = torch.UntypedStorage(len(data), device="cpu")
    ctypes.memmove(storage.data_ptr(), data, len(data))
    return storage


def _identity(value: Any) -> Any:
    return value


class _ByIdentity:
    """A wrapper that compares an object by identity, and keeps it alive so that its address cannot be reused."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _ByIdentity) and other._value is self._value

    __hash__ = None  # type: ignore[assignment]


def _dataset_signature(roots: Mapping[str, Any]) -> tuple[object, ...]:
    """Return a summary of the objects reachable from ``roots`` that changes when one of them is modified.

    Numbers and strings are recorded by value, tensors by version counter, and other objects by
    identity.
    """
    found: list[object] = []
    for _, _, value in walk(
        roots, _MAX_DEPTH, lambda one: not isinstance(one, _OPAQUE), _MAX_OBJECTS
    ):
        if isinstance(value, _PLAIN):
            found.append(value if isinstance(value, (str, bytes)) else (type(value), repr(value)))
            continue
        found.append(_ByIdentity(value))
        match value:
            case torch.Tensor():
                found.append(torch_internals.tensor_version(value))
            case np.ndarray():
                found.append(
                    value.size
                    if value.nbytes > _SMALL
                    else xxhash.xxh3_64_intdigest(value.tobytes())
                )
            case dict() | list() | tuple() | set():
                found.append(len(value))
    return tuple(found)

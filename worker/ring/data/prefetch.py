"""Prefetches this worker's expected micro-batches with a ``DataLoader``'s subprocesses.

An internal ``DataLoader`` loads the micro-batches that are assigned to this worker. If the
assignment changes, micro-batches that are no longer needed are discarded, and the newly assigned
ones are loaded next. Each micro-batch has its own random seed, so its content does not depend on
the process that loads it or on the loading order.

A *worker* is a training process, and a *loader process* is one of its ``num_workers`` subprocesses.
A *stream* is an iterable dataset. It is divided into partitions, which are each read sequentially.
"""

from __future__ import annotations

import ctypes
import inspect
import itertools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import msgspec
import torch
from torch.multiprocessing.reductions import reduce_storage
from torch.utils.data import DataLoader, Dataset, get_worker_info

from reknit._compat import stdlib_internals, torch_internals
from reknit._utils.prctl import die_with_parent

from .batches import Fetched
from .dataset_changes import DatasetWatcher

_MAX_STEPS_AHEAD = 64
"""Maximum number of steps for which micro-batches are prefetched."""
_MAX_BY_VALUE_BYTES = 32 << 10
"""Size in bytes up to which a tensor is sent by value: half of a pipe's buffer."""
_original_iter: Callable[[DataLoader[Any]], Iterator[Any]] = inspect.unwrap(DataLoader.__iter__)
"""``DataLoader.__iter__`` without the wrapper that observes the script's own loaders."""


class BatchKey(NamedTuple):
    """Identifies a micro-batch."""

    epoch: int
    step: int
    slot: int


_PLACEHOLDER = BatchKey(-1, -1, -1)
"""The key of an empty request, which skips one loader process.

A ``DataLoader`` sends requests to its processes round-robin, but each partition of a stream must
stay in one process. If process 0 is next and only process 1 has work, process 0 gets this key.
"""


def keys_after(
    key: BatchKey, end_step: int, slots_of: Callable[[int], Iterable[int]]
) -> Iterator[BatchKey]:
    """Yield the keys of this worker's micro-batches after ``key`` and before ``end_step``."""
    for step in range(key.step, min(key.step + _MAX_STEPS_AHEAD, end_step)):
        for slot in slots_of(step):
            candidate = BatchKey(key.epoch, step, slot)
            if candidate > key:
                yield candidate


class BatchRequest(msgspec.Struct, frozen=True):
    """A request to fetch one micro-batch."""

    key: BatchKey
    seed: int = 0
    items: Any = None  # The indices from the sampler, or a position in a stream.


class LoaderFetch:
    """Prefetches micro-batches with the settings of the script's ``DataLoader``.

    It uses ``num_workers``, ``prefetch_factor`` and ``pin_memory``. This class is not thread-safe.

    The internal ``DataLoader`` calls `next_request` whenever it can prefetch another micro-batch.
    That key is in ``_requested`` while it is loaded, and then in ``_prefetched`` until the caller
    takes it or its step has passed. A key that is needed but was not predicted first waits in
    ``_urgent_keys``, which has priority. The loader processes start on the first call, and again
    after `close`.

    Args:
        loader: The script's data loader.
        fetch: Loads the micro-batch for a request.
        make_request: Builds the request for a key.
        upcoming_keys: Yields the keys that this worker is expected to need after a given key.
        process_of: Returns the loader process that must fetch a key, modulo the number of
            processes. Only a stream passes it. Otherwise any process may fetch any key.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        fetch: Callable[[BatchRequest], Fetched],
        make_request: Callable[[BatchKey], BatchRequest],
        upcoming_keys: Callable[[BatchKey], Iterable[BatchKey]],
        process_of: Callable[[BatchKey], int] | None = None,
    ) -> None:
        self._fetch = fetch
        self._make_request = make_request
        self._upcoming_keys = upcoming_keys
        self._process_of = process_of
        # The number of requests that the current iterator has taken. It determines whose turn is
        # next.
        self._requests_sent = 0
        self._watcher = DatasetWatcher(loader)
        self._restarts_each_epoch = loader.num_workers > 0 and not loader.persistent_workers
        # The key that the caller needed last, from which the upcoming keys are predicted.
        self._current_key = BatchKey(0, 0, 0)
        self._urgent_keys: list[BatchKey] = []
        self._requested: set[BatchKey] = set()
        # Each value is a `Fetched` or a wrapped exception.
        self._prefetched: dict[BatchKey, Any] = {}
        self._iterator: Iterator[Any] | None = None
        self._epoch: int | None = None  # The epoch of the previous call.

        processes: dict[str, Any] = {}
        if loader.num_workers > 0:
            # For a stream, `worker_init_fn` is called separately for each partition.
            script_init = loader.worker_init_fn if process_of is None else None
            processes = {
                "num_workers": loader.num_workers,
                "prefetch_factor": loader.prefetch_factor,
                "persistent_workers": True,
                "timeout": loader.timeout,
                "worker_init_fn": ProcessInit(os.getpid(), loader, script_init),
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

    def __call__(self, key: BatchKey) -> Fetched:
        """Return a micro-batch, or re-raise the exception that occurred while loading it."""
        if not self._loader.num_workers and not self._loader.pin_memory:
            # A DataLoader would only add overhead here.
            return self._fetch(self._make_request(key))

        self._close_if_outdated(key.epoch)
        self._current_key = key
        for earlier in list(self._prefetched):
            if earlier.epoch != key.epoch or earlier.step < key.step:
                del self._prefetched[earlier]
        while key not in self._prefetched:
            self._receive_next(key)

        fetched = self._prefetched.pop(key)
        if isinstance(fetched, Fetched):
            return fetched
        fetched.reraise()
        raise AssertionError("reraise() must not return")

    def _receive_next(self, needed: BatchKey) -> None:
        """Request ``needed`` if necessary, and store the next micro-batch that arrives."""
        if needed not in self._requested and needed not in self._urgent_keys:
            self._urgent_keys.append(needed)
        if self._iterator is None:
            self._iterator = self._start_iterator()
        try:
            key, payload, *details = next(self._iterator)
        except StopIteration:  # No request was in flight.
            self._iterator = self._start_iterator()
            return
        except Exception:
            # Without loader processes, loading errors arrive here. A retry needs a new request.
            self._requested.discard(needed)
            raise

        if key == _PLACEHOLDER:
            return
        self._requested.discard(key)
        if isinstance(payload, torch_internals.exception_wrapper()):
            self._prefetched[key] = payload
        else:
            self._prefetched[key] = Fetched(payload, *details)

    def _start_iterator(self) -> Iterator[Any]:
        self._requests_sent = 0
        return _original_iter(self._loader)

    def close(self) -> None:
        """Stop the loader processes and discard the prefetched batches."""
        iterator = self._iterator
        self._iterator = None
        torch_internals.stop_loader_processes(self._loader, iterator)
        self._urgent_keys.clear()
        self._requested.clear()
        self._prefetched.clear()

    def _close_if_outdated(self, epoch: int) -> None:
        """Stop the loader processes if their copies of the dataset are outdated."""
        if not self._loader.num_workers:
            return

        has_changed = self._watcher.poll()
        has_expired = self._restarts_each_epoch and epoch != self._epoch
        if has_changed or has_expired:
            self.close()
        self._epoch = epoch

    def next_request(self) -> BatchRequest:
        """Return the next micro-batch request to send to a data loader process.

        Raises:
            StopIteration: If there is currently no micro-batch to prefetch.
        """
        request = self._claim_request(turn=self._requests_sent)
        if request is None:
            raise StopIteration  # The DataLoader does not advance to its next process.
        self._requests_sent += 1
        return request

    def _claim_request(self, turn: int) -> BatchRequest | None:
        """Choose the request with the number ``turn``, and mark its key as requested."""
        expected = self._upcoming_keys(self._current_key) if self._loader.num_workers else ()

        has_pending = False
        for key in itertools.chain(self._urgent_keys, expected):
            if key in self._requested or key in self._prefetched:
                continue
            if self._may_send(key, turn):
                self._urgent_keys = [urgent for urgent in self._urgent_keys if urgent != key]
                self._requested.add(key)
                return self._make_request(key)
            has_pending = True

        if has_pending:
            return BatchRequest(_PLACEHOLDER)  # The pending requests belong to other processes.
        return None

    def _may_send(self, key: BatchKey, turn: int) -> bool:
        """Return whether the process that receives request number ``turn`` may fetch ``key``."""
        processes = self._loader.num_workers
        if self._process_of is None or not processes:
            return True
        # The DataLoader distributes requests to its processes round-robin.
        return self._process_of(key) % processes == turn % processes


def _start_method(loader: DataLoader[Any]) -> Any:
    """Return the script's start method for loader processes, or else ``fork``.

    Only forked processes run the worker's copy of the source code, and survive a SIGTERM to all
    processes of a node.
    """
    if loader.multiprocessing_context is not None:
        return loader.multiprocessing_context
    return multiprocessing.get_start_method(allow_none=True) or "fork"


class _Requests:
    """The sampler of the prefetching loader.

    It can yield more requests after it has raised ``StopIteration``.
    """

    def __init__(self, fetch: LoaderFetch) -> None:
        self._fetch = fetch

    def __iter__(self) -> Iterator[BatchRequest]:
        return self

    def __next__(self) -> BatchRequest:
        return self._fetch.next_request()


class _MicroBatchDataset(Dataset[Any]):
    """The dataset of the prefetching loader. Each item is a micro-batch.

    Exceptions are returned instead of raised, because the worker may never need a prefetched batch.
    """

    def __init__(self, fetch: Callable[[BatchRequest], Fetched]) -> None:
        self._fetch = fetch

    def __getitem__(self, request: BatchRequest) -> tuple[Any, ...]:
        """Return the key, followed by the fields of a `Fetched` or by a wrapped exception."""
        info = get_worker_info()
        if request.key == _PLACEHOLDER:
            return _PLACEHOLDER, None
        try:
            fetched = self._fetch(request)
        except Exception:
            if info is None:
                raise
            wrapper = torch_internals.exception_wrapper()
            return request.key, wrapper(where=f"in loader process {info.id}")
        # `pin_memory` looks inside a tuple, but not inside a `Fetched`.
        return request.key, *msgspec.structs.astuple(fetched)


class ProcessInit:
    """The ``worker_init_fn`` of the data loader processes that prefetch micro-batches.

    It makes each process exit with the worker, and sets ``get_worker_info().dataset`` to the
    script's dataset.
    """

    def __init__(
        self, worker_pid: int, loader: DataLoader[Any], script_init: Callable[[int], None] | None
    ) -> None:
        self._worker_pid = worker_pid
        self._dataset = loader.dataset
        self._script_init = script_init

    def __call__(self, number: int) -> None:
        """Initialize a loader process, and then call the script's ``worker_init_fn``, if any."""
        if os.getppid() == self._worker_pid:
            die_with_parent(self._worker_pid)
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
        if self._script_init is not None:
            self._script_init(number)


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


def _identity(value: Any) -> Any:
    return value

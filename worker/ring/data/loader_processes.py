"""Runs an internal ``DataLoader`` with the processes that the script's loader would have."""

from __future__ import annotations

import collections
import ctypes
import dataclasses
import inspect
import itertools
import multiprocessing
import os
import signal
import threading
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
from torch.multiprocessing.reductions import reduce_storage
from torch.utils.data import DataLoader, Dataset, get_worker_info

from reknit._compat import stdlib_internals, torch_internals
from reknit._utils.processes import die_with_parent
from reknit.worker.device.inventory import available_accelerator

_MAX_BY_VALUE_BYTES = 32 << 10  # Half of a pipe's buffer.
original_iter: Callable[[DataLoader[Any]], Iterator[Any]] = inspect.unwrap(DataLoader.__iter__)
"""``DataLoader.__iter__`` without the wrapper that observes the script's own loaders."""


def internal_loader(
    loader: DataLoader[Any],
    dataset: Dataset[Any],
    queue: RequestQueue | None,
    script_init: Callable[[int], None] | None,
    generator: torch.Generator,
) -> DataLoader[Any]:
    """Return a ``DataLoader`` over whole micro-batches, with the settings of the script's."""
    processes: dict[str, Any] = {}
    if loader.num_workers:
        # Only forked processes run the worker's copy of the source code, and survive a SIGTERM to
        # all processes of a node.
        start_method = multiprocessing.get_start_method(allow_none=True) or "fork"
        processes = {
            "num_workers": loader.num_workers,
            "prefetch_factor": loader.prefetch_factor,
            "persistent_workers": loader.persistent_workers,
            "timeout": loader.timeout,
            "worker_init_fn": partial(init_process, os.getpid(), loader.dataset, script_init),
            "multiprocessing_context": loader.multiprocessing_context or start_method,
        }
    return DataLoader(
        dataset,
        batch_size=None,
        sampler=queue,
        collate_fn=_unchanged,
        pin_memory=loader.pin_memory and available_accelerator() is not None,
        generator=generator,
        **processes,
    )


@dataclasses.dataclass
class Request:
    """The load of one micro-batch. It can be sent again once `RequestQueue.load` has ended."""

    arguments: tuple[Any, ...] = ()  # For `Responses.read`. They are empty until it is sent.
    response: Any = None  # The result and the wrapped exception, once they have arrived.


class RequestQueue:
    """The sampler of an `internal_loader` whose dataset is `Responses`.

    A ``DataLoader`` takes one request from its sampler for each response that it returns, and
    cannot wait for one. An empty request therefore fills each gap.

    Args:
        choose: Receives the number of a *turn*, and returns an unsent request after setting its
            arguments, or None. The processes take turns, starting with the first in each `open`.
    """

    def __init__(self, choose: Callable[[int], Request | None]) -> None:
        self.iterator: Iterator[Any] | None = None
        self.in_flight = collections.deque[Request | None]()
        self._choose = choose

    def open(self, loader: DataLoader[Any]) -> None:
        """Start to iterate over the loader, and discard the requests in flight."""
        self._answered_turns = 0
        self.in_flight.clear()
        self.iterator = original_iter(loader)

    def load(self, request: Request) -> Any:
        """Return the result of a request, which ``choose`` must prefer, or raise its exception."""
        try:
            while request.response is None:
                self.advance()
            result, error = request.response
        finally:
            request.arguments, request.response = (), None
        if error:
            error.reraise()
        return result

    def advance(self) -> None:
        """Wait for the next response, and send another request."""
        assert self.iterator is not None
        turn, response = next(self.iterator)
        # If `next` has raised an exception, it may have consumed the response of an earlier turn.
        for _ in range(self._answered_turns, turn):
            if lost := self.in_flight.popleft():
                lost.arguments = ()
        self._answered_turns = turn + 1
        if request := self.in_flight.popleft():
            request.response = response

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        for turn in itertools.count():
            request = self._choose(turn)
            self.in_flight.append(request)
            yield turn, request.arguments if request else ()


# ----------------------------------------------------------------------------- In a loader process


@dataclasses.dataclass
class Responses(Dataset[Any]):
    """Calls ``read`` with the arguments of each request."""

    read: Callable[..., Any]

    def __getitem__(self, request: tuple[int, tuple[Any, ...]]) -> tuple[int, Any]:
        turn, arguments = request
        return turn, self._respond(arguments) if arguments else None

    def _respond(self, arguments: tuple[Any, ...]) -> Any:
        try:
            return self.read(*arguments), None
        except Exception:
            if (info := get_worker_info()) is None:
                raise
            # The worker may never need this micro-batch.
            return None, torch_internals.exception_wrapper()(where=f"in loader process {info.id}")


def _unchanged(item: Any) -> Any:
    return item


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
    torch_internals.update_worker_info(get_worker_info(), dataset=dataset)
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

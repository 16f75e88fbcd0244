"""Micro-batches fetched by a loader's own processes, ahead of the script: those that this worker will most likely have.

torch's loader does it: it is given the slots that are wanted in place of a sampler. What the plan takes away meanwhile
is thrown away when it arrives, what it adds is fetched at once. Each micro-batch is fetched under random numbers that
belong to its slot, so it does not matter in which process, nor whether it was fetched before.
"""

from __future__ import annotations

import ctypes
import functools
import inspect
import itertools
import os
import signal
from collections.abc import Callable, Iterable, Iterator, Mapping
from multiprocessing.reduction import ForkingPickler
from types import FunctionType, MethodType, ModuleType
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash
from torch.multiprocessing.reductions import reduce_storage
from torch.utils.data import DataLoader, Dataset, get_worker_info

from reknit.runtime import _torch_compat, log
from reknit.runtime.prctl import die_with_parent
from reknit.worker.process.object_walker import walk

from .batches import Fetched

_log = log.get("loader")
AHEAD = 64
"""Steps that are looked at for slots to be fetched ahead."""
_OFTEN = 5
_ExceptionWrapper = _torch_compat.exception_wrapper()
_BY_VALUE = 32 << 10  # bytes: half of a pipe
_DEEPEST = 3
_MOST = 500
_SMALL = 1 << 16
"""Bytes of an array that are looked at; of a larger one nothing tells that it was changed in place."""
_PLAIN = (type(None), bool, int, float, complex, str, bytes)
# Through a function or a method, the walk would reach objects that change in every step, such as a Trainer.
_OPAQUE = (*_PLAIN, torch.Tensor, np.ndarray, ModuleType, type, FunctionType, MethodType, functools.partial)
_begin: Callable[[DataLoader[Any]], Iterator[Any]] = inspect.unwrap(DataLoader.__iter__)
"""As torch has it: the script's own loaders may be watched."""
Key = tuple[int, int, int]
"""Epoch, step and slot."""
_NOTHING = (-1, -1, -1)


class Wanted(msgspec.Struct, frozen=True):
    """A micro-batch to be fetched."""

    key: Key
    seed: int = 0
    items: Any = None  # as the sampler gives them, or where they are in a stream


class LoaderFetch:
    """Fetches with the processes, prefetching and pinned memory of a script's loader; main thread.

    Args:
        loader: the script's.
        fetch: a micro-batch from what the sampler gave, under a seed.
        wanted: what is to be fetched.
        ahead: what this worker will have from a key on, as far as is known.
        home: the process that is to fetch a key, modulo their number; any by default.
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        fetch: Callable[[Wanted], Fetched],
        wanted: Callable[[Key], Wanted],
        ahead: Callable[[Key], Iterable[Key]],
        home: Callable[[Key], int] | None = None,
    ) -> None:
        self._fetch, self._wanted, self._ahead, self._home = fetch, wanted, ahead, home
        self._sent = 0
        self._roots = {"dataset": loader.dataset, "collate": loader.collate_fn}
        self._renews = loader.num_workers > 0 and not loader.persistent_workers
        self._at: Key = (0, 0, 0)
        self._urgent: list[Key] = []
        self._asked: set[Key] = set()
        self._here: dict[Key, Any] = {}  # Each value is a `Fetched` or a wrapped exception.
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
                # a stream is prepared lane by lane
                "worker_init_fn": ProcessInit(os.getpid(), loader, None if home is not None else loader.worker_init_fn),
                "multiprocessing_context": loader.multiprocessing_context,
            }
        self._loader = DataLoader(
            _Slots(fetch),
            batch_size=None,
            sampler=_Requests(self),
            collate_fn=_as_it_is,
            pin_memory=loader.pin_memory and torch.accelerator.is_available(),
            generator=torch.Generator().manual_seed(0),  # not the script's, nor the global one
            **processes,
        )

    def __call__(self, key: Key) -> Fetched:
        """Return the micro-batch of (epoch, step, slot); raises what fetching it has raised."""
        if not self._loader.num_workers and not self._loader.pin_memory:
            return self._fetch(self._wanted(key))  # torch's loader would do no more, and takes its time for it
        self._look(key[0])
        self._at = key
        self._here = {k: v for k, v in self._here.items() if k[0] == key[0] and k[1] >= key[1]}
        while key not in self._here:
            if key not in self._asked and key not in self._urgent:
                self._urgent.append(key)
            if self._iterator is None:
                self._iterator = self._begun()
            try:
                number, *found = next(self._iterator)
            except StopIteration:  # nothing was on its way
                self._iterator = self._begun()
                continue
            except Exception:
                self._asked.discard(key)
                raise
            self._asked.discard(tuple(number))
            self._here[tuple(number)] = found[0] if isinstance(found[0], _ExceptionWrapper) else Fetched(*found)
        fetched = self._here.pop(key)
        if isinstance(fetched, Fetched):
            return fetched
        fetched.reraise()
        raise AssertionError("it was raised")

    def _begun(self) -> Iterator[Any]:
        self._sent = 0
        return _begin(self._loader)

    def close(self) -> None:
        """End the processes; what they have fetched is forgotten."""
        iterator, self._iterator = self._iterator, None
        _torch_compat.stop_loader_processes(self._loader, iterator)
        self._urgent.clear()
        self._asked.clear()
        self._here.clear()

    def _look(self, epoch: int) -> None:
        """The processes have a dataset of their own: they are begun anew when the script has changed its one."""
        if not self._loader.num_workers:
            return
        now = _dataset_marks(self._roots)
        if now != self._marks and self._marks is not None:
            self._changes += 1
            if self._changes == _OFTEN:
                _log.warning("the script keeps changing its dataset, and loader processes begin anew each time")
        if now != self._marks or (self._renews and epoch != self._epoch):
            self.close()
        self._marks, self._epoch = now, epoch

    def next_wanted(self) -> Wanted:
        """What a process is to fetch next.

        Raises:
            StopIteration: nothing is known to be wanted.
        """
        processes = self._loader.num_workers
        turn, self._sent = self._sent, self._sent + 1  # they get what is wanted in turn
        ahead = (key for key in self._ahead(self._at) if processes)
        others = False
        for key in itertools.chain(self._urgent, ahead):
            if key in self._asked or key in self._here:
                continue
            if self._home is None or not processes or (self._home(key) - turn) % processes == 0:
                self._urgent = [one for one in self._urgent if one != key]
                self._asked.add(key)
                return self._wanted(key)
            others = True
        if others:
            return Wanted(_NOTHING)  # it is another one's turn
        raise StopIteration


class _Requests:
    """In place of a sampler; it may have more after it had none."""

    def __init__(self, fetch: LoaderFetch) -> None:
        self._fetch = fetch

    def __iter__(self) -> Iterator[Wanted]:
        return self

    def __next__(self) -> Wanted:
        return self._fetch.next_wanted()


class _Slots(Dataset[Any]):
    """In place of the dataset: an item is a micro-batch, or what fetching it has raised: perhaps nobody wants it."""

    def __init__(self, fetch: Callable[[Wanted], Fetched]) -> None:
        self._fetch = fetch

    def __getitem__(self, wanted: Wanted) -> tuple[Any, ...]:
        info = get_worker_info()
        if wanted.key == _NOTHING:
            return _NOTHING, None, 0
        try:
            found = self._fetch(wanted)
        except Exception:
            if info is None:
                raise
            return wanted.key, _ExceptionWrapper(where=f"in loader process {info.id}")
        return wanted.key, found.batch, found.size, found.doubt, found.about


class ProcessInit:
    """A loader process begins: it ends with the worker, and finds the script's dataset where torch puts it."""

    def __init__(self, worker: int, loader: DataLoader[Any], own: Callable[[int], None] | None) -> None:
        self._worker, self._dataset, self._own = worker, loader.dataset, own

    def __call__(self, number: int) -> None:
        """As a loader's `worker_init_fn`."""
        if os.getppid() == self._worker:  # else a forkserver's
            die_with_parent(self._worker)
            # a platform may send it to all processes: the worker needs its micro-batches until it has left
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
        info = get_worker_info()
        if info is not None:
            ForkingPickler.register(torch.UntypedStorage, _sent)
            object.__setattr__(info, "dataset", self._dataset)  # it is frozen
        if self._own is not None:
            self._own(number)


def _sent(storage: torch.UntypedStorage) -> Any:
    """Labels and tokens go through the pipe: for shared memory torch makes a connection for each tensor."""
    if storage.device.type != "cpu" or not 0 < storage.nbytes() <= _BY_VALUE:
        return reduce_storage(storage)
    return _received, (ctypes.string_at(storage.data_ptr(), storage.nbytes()),)


def _received(data: bytes) -> torch.UntypedStorage:
    storage = torch.UntypedStorage(len(data), device="cpu")
    ctypes.memmove(storage.data_ptr(), data, len(data))
    return storage


def _as_it_is(value: Any) -> Any:
    return value


class _Same:
    """Equal to that of the same object alone; it keeps the object, so that no other one can take its place."""

    def __init__(self, value: object) -> None:
        self._value = value

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Same) and other._value is self._value

    __hash__ = None  # type: ignore[assignment]


def _dataset_marks(roots: Mapping[str, Any]) -> tuple[object, ...]:
    """Return marks of what hangs on objects: numbers and text by value, tensors by version, the rest by identity."""
    found: list[object] = []
    for _, _, value in walk(roots, _DEEPEST, lambda one: not isinstance(one, _OPAQUE), _MOST):
        if isinstance(value, _PLAIN):
            found.append(value if isinstance(value, (str, bytes)) else (type(value), repr(value)))
            continue
        found.append(_Same(value))
        match value:
            case torch.Tensor():
                found.append(_torch_compat.tensor_version(value))
            case np.ndarray():
                found.append(value.size if value.nbytes > _SMALL else xxhash.xxh3_64_intdigest(value.tobytes()))
            case dict() | list() | tuple() | set():
                found.append(len(value))
    return tuple(found)

"""Starts the epochs of loaders with workers, and tracks persistent workers between epochs."""

from __future__ import annotations

import dataclasses
import weakref
from collections.abc import Callable, Collection
from typing import Any

from torch.utils.data import DataLoader

from reknit._compat import torch_internals
from reknit._compat.torch_features import LOADER_ITERATOR

from . import skipping
from .loader_iterator import LoaderIterator, LoaderState
from .skipping import Observe, unobserved

_AMBIGUOUS = (
    "two loaders with persistent workers have the same dataset type, length, batch size and "
    "number of workers, so a resume in another loop cannot tell them apart; set "
    "persistent_workers=False"
)
_UNTRACKED = (
    "its persistent workers are also used outside state.loop(); use a separate loader there"
)


@dataclasses.dataclass(slots=True)
class _PersistentWorkers:
    """The history of one loader's worker processes. Only ``is_used_outside`` is ever reset."""

    # Identifies the loader after a restart. See `WorkerLoaders`.
    key: str
    # The script has started the current epoch itself, and may still continue it.
    is_used_outside: bool = False
    # A snapshot has included these workers while they were idle, so a resume could give their state
    # to a later loader with the same key.
    was_saved: bool = False
    # Why a snapshot in another loop has omitted them, or has saved a state that may be inexact.
    problem: str | None = None


class WorkerLoaders:
    """Creates a :class:`LoaderIterator` for each epoch, or reuses one with persistent workers.

    Persistent workers keep their generators while other loops run, so every snapshot includes them.
    A loader has no name, so it is recognized after a restart by a *key*: its dataset's type and
    length, its batch size and its worker count.

    For example, a snapshot in a validation loop also saves the idle workers of the training loader.
    The next training epoch warns about an inexact resume in two cases:

    * Both loaders have the same key (``_AMBIGUOUS``), so the snapshot has omitted the idle workers.
    * The script had started a plain ``for`` loop over the training loader (``_UNTRACKED``), so the
      snapshot has saved the workers without draining their prefetched batches.

    Args:
        idle: The result of :meth:`drain_and_save_idle_workers` in the snapshot to resume from.
        warn: Called with a loader and the reason why it may not resume exactly.
    """

    def __init__(self, idle: dict[str, LoaderState], warn: Callable[[object, str], None]) -> None:
        # The saved states of the loaders that no loop has used since the restart, by key.
        self._unclaimed = idle
        self._warn = warn
        # The references are weak, because deleting a loader must stop its workers.
        self._persistent: weakref.WeakKeyDictionary[LoaderIterator, _PersistentWorkers] = (
            weakref.WeakKeyDictionary()
        )
        # The most recently started workers for each key. An entry outlives its loader, because a
        # restarted script could not distinguish a deleted loader from its replacement either.
        self._latest: dict[str, _PersistentWorkers] = {}
        # The keys that several loaders share. Their idle workers are not saved.
        self._ambiguous: set[str] = set()

    def start_epoch(
        self, loader: Any, saved: LoaderState | None = None, observe: Observe = unobserved
    ) -> LoaderIterator | None:
        """Start an epoch with an iterator that tracks the generators of the loader's workers.

        Args:
            loader: The iterable of a loop, which may have any type.
            saved: The workers' state, if the loop resumes within this epoch. New workers then
                replace any that are running.
            observe: Wraps the sampler's iterator, to record the order of the indices.

        Returns:
            ``None`` if there are no workers or they cannot be tracked. The caller must then iterate
            over the loader itself.
        """
        if not skipping.is_plain_indexed_loader(loader) or not loader.num_workers:
            return None
        if not loader.persistent_workers:
            return LoaderIterator(loader, saved, observe)
        if LOADER_ITERATOR.problem():
            self._warn(loader, f"{LOADER_ITERATOR.name} failed, so {LOADER_ITERATOR.without_it}")
            return None

        running = torch_internals.persistent_iterator(loader)
        if running is None or saved is not None:
            return self._start_workers(loader, saved, observe)
        if not isinstance(running, LoaderIterator) or running not in self._persistent:
            # The workers were started elsewhere, for example by a plain `for` loop.
            self._warn(loader, _UNTRACKED)
            return None
        return self._reuse_workers(loader, running, observe)

    def _reuse_workers(
        self, loader: DataLoader[Any], running: LoaderIterator, observe: Observe
    ) -> LoaderIterator:
        """Start the next epoch of tracked workers, and report any problem with their snapshots."""
        record = self._persistent[running]
        if record.problem is not None:
            self._warn(loader, record.problem)
        record.is_used_outside = False
        running.next_epoch(observe)
        return running

    def drain_and_save_idle_workers(self, active: Collection[object]) -> dict[str, LoaderState]:
        """Return the states of the persistent workers that no ``active`` iterator uses.

        This waits for their prefetched batches. A problem is only recorded here, and is reported if
        a loop uses that loader again.
        """
        states = dict(self._unclaimed)  # A second restart still needs these states.
        for iterator, record in self._persistent.items():
            if iterator in active:
                continue
            if record.key in self._ambiguous:
                record.problem = _AMBIGUOUS
                continue
            if record.is_used_outside:
                # Draining would discard batches that the script may still request.
                record.problem = _UNTRACKED
            else:
                iterator.finish_epoch()
            states[record.key] = iterator.next_epoch_state()
            record.was_saved = True
        return states

    def _start_workers(
        self, loader: DataLoader[Any], saved: LoaderState | None, observe: Observe
    ) -> LoaderIterator:
        """Start persistent workers from their saved state, if any, and give them to the loader."""
        key = _key_of(loader)
        if key in self._latest:
            self._ambiguous.add(key)
            if self._latest[key].was_saved:
                # An existing snapshot has the earlier loader's state under this key, and a resume
                # could give that state to this loader.
                self._warn(loader, _AMBIGUOUS)

        idle = self._unclaimed.pop(key, None)
        if saved is None:
            saved = idle
        iterator = LoaderIterator(loader, saved, observe)
        is_in_resumed_snapshot = idle is not None
        record = _PersistentWorkers(key, was_saved=is_in_resumed_snapshot)
        self._latest[key] = record
        self._persistent[iterator] = record

        def next_epoch_outside() -> None:
            record.is_used_outside = True
            iterator.next_epoch()

        # A plain `for batch in loader` must continue with the same workers, and must not draw
        # another seed.
        torch_internals.set_persistent_iterator(
            loader, iterator, next_epoch_outside, iterator.torch_iterator
        )
        return iterator


def _key_of(loader: DataLoader[Any]) -> str:
    """Return the key that identifies a loader after a restart. Checkpoints store it."""
    dataset = loader.dataset
    return (
        f"{type(dataset).__qualname__} {skipping.length(dataset)} {loader.batch_size} "
        f"{loader.num_workers}"
    )

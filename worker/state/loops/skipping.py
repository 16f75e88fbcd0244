"""Advances a ``DataLoader`` or another iterable to the position at which a loop resumes.

The predicates in this module select one of these methods:

* An iterable that :func:`saves_position` loads its own state, and needs no skipping.
* If it :func:`skips_without_loading`, :func:`start_at` consumes only its indices.
* Otherwise, :func:`discard` can produce the consumed items again, which is called a *replay*.
* After a change of the world size, :func:`rest_of_epoch` divides the remaining samples of a loader
  among the new ranks, provided that :func:`can_redistribute` accepts it.
"""

from __future__ import annotations

import collections
import itertools
import time
import types
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from typing import Any, TypeGuard

import numpy as np
import torch
import xxhash
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler, IterableDataset

from reknit._utils.optional_classes import class_if_imported
from reknit.worker.state.items.items import has_state_dict

# Checkpoints store this fingerprint for all iterables that are not hashed, so they compare equal.
_UNHASHED = 0
_PROGRESS_SECONDS = 10.0

Observe = Callable[[Iterator[Any]], Iterator[Any]]
"""Wraps an iterator in one that yields the same items, and records their order."""


def unobserved(iterator: Iterator[Any]) -> Iterator[Any]:
    """Return an iterator unchanged. This is the default :data:`Observe`."""
    return iterator


def length(iterable: object) -> int | None:
    """Return ``len(iterable)``, or ``None`` if the iterable has no length."""
    try:
        return len(iterable) if isinstance(iterable, Sized) else None
    except (TypeError, OverflowError, RuntimeError):
        # A loader over a stream has a __len__ that raises.
        return None


def unwrap_enumerate(numbered: enumerate[Any]) -> object:
    """Return the iterator inside an ``enumerate``, which only the pickle protocol exposes."""
    constructor_arguments = numbered.__reduce__()[1]  # The iterator and the next number.
    return constructor_arguments[0]


def without_progress_bar(iterable: Any) -> Any:
    """Return the iterable inside a progress bar of tqdm.

    Any other iterable is returned unchanged.
    """
    is_progress_bar = isinstance(iterable, class_if_imported("tqdm", "tqdm"))
    return iterable.iterable if is_progress_bar else iterable


def fingerprint(iterable: object) -> int:
    """Return a hash of a range or of a list of indices or names, or else a constant.

    The end of a range is not hashed, so that a run can be resumed with more iterations.
    """
    if isinstance(iterable, np.ndarray | torch.Tensor) and iterable.ndim == 1:
        iterable = iterable.tolist()
    if isinstance(iterable, range):
        iterable = iterable.start, iterable.step
    if isinstance(iterable, list | tuple) and all(type(item) in (int, str) for item in iterable):
        return xxhash.xxh3_64_intdigest(ascii(iterable).encode())
    return _UNHASHED


def saves_position(iterable: object) -> bool:
    """Return whether an iterable saves its own position, as ``StatefulDataLoader`` does."""
    # The state of Accelerate's dispatcher is taken between the batches of two ranks, so it would
    # skip samples.
    if isinstance(iterable, class_if_imported("accelerate.data_loader", "DataLoaderDispatcher")):
        return False
    # Accelerate's loaders always have both methods, but they work only with this option.
    return has_state_dict(iterable) and getattr(iterable, "use_stateful_dataloader", True)


def _is_initialized_loader(iterable: object) -> TypeGuard[DataLoader[Any]]:
    # Some wrappers inherit from DataLoader without calling its constructor.
    return isinstance(iterable, DataLoader) and hasattr(iterable, "persistent_workers")


def has_workers(iterable: object) -> bool:
    """Return whether an iterable is a loader with worker processes."""
    return _is_initialized_loader(iterable) and bool(iterable.num_workers)


def is_plain_indexed_loader(iterable: object) -> bool:
    """Return whether an iterable is a ``DataLoader``, not a subclass, over a map-style dataset."""
    return type(iterable) is DataLoader and is_indexed(iterable)


def is_indexed(iterable: object) -> bool:
    """Return whether an iterable is a sequence or a loader over a map-style dataset."""
    if _is_initialized_loader(iterable):
        return not isinstance(iterable.dataset, IterableDataset)
    return isinstance(iterable, Sequence)


def is_replayed_stream(iterable: object) -> bool:
    """Return whether an iterable is a stream that must produce all consumed items to resume."""
    source = iterable.dataset if _is_initialized_loader(iterable) else iterable
    is_stream = isinstance(source, IterableDataset | types.GeneratorType)
    return is_stream and not saves_position(iterable)


def resume_warning(iterable: Any, *, replay: bool) -> str | None:
    """Return the reason why a loader may not resume deterministically, if there is one.

    ``replay`` specifies that a resume loads the consumed batches again, even if it could skip them.
    """
    if isinstance(iterable, enumerate | zip):
        return (
            "it hides the sampler and generators of a loader; pass the loader itself, and "
            "declare a counter"
        )
    if not has_workers(iterable):
        return None
    if not iterable.in_order:
        return "with in_order=False, the order of the batches depends on timing"

    loads_again = replay or not is_plain_indexed_loader(iterable)
    if iterable.persistent_workers and loads_again:
        return (
            "with persistent_workers=True, loading an epoch again does not restore the state of "
            "the workers"
        )
    if saves_position(iterable):
        return "its state does not include the random generators of its worker processes"
    return None


def skips_without_loading(iterable: Any) -> bool:
    """Return whether :func:`start_at` can skip items without producing them."""
    if is_plain_indexed_loader(iterable):
        return not iterable.num_workers
    return isinstance(iterable, range | list | tuple)


def start_at(
    iterable: Any,
    index: int,
    before_first_item: Callable[[], None] = lambda: None,
    observe: Observe = unobserved,
) -> Iterator[Any]:
    """Return an iterator that has already advanced past the first ``index`` items.

    Args:
        iterable: Any iterable. Unless it :func:`skips_without_loading`, the items are produced.
        index: The number of items to skip.
        before_first_item: Called only for a loader without workers that skips items, after its
            iterator is created and before its sampler yields an index. It can restore the RNG from
            which the sampler draws.
        observe: Receives the indices of such a loader, or else the items. It is not used for a
            range, whose :func:`fingerprint` already determines its order.
    """
    if isinstance(iterable, range):
        return iter(iterable[index:])
    if is_plain_indexed_loader(iterable) and not iterable.num_workers:
        # A loader's iterator loads each batch that it passes. A copy of the loader therefore gets
        # a sampler that can be advanced directly.
        sampler = _Advanceable(index_sampler(iterable), observe)
        # A script may have set `num_workers` to 0 later, and the constructor would then reject
        # these options.
        copy = with_sampler(iterable, sampler, prefetch_factor=None, multiprocessing_context=None)
        iterator: Iterator[Any] = iter(copy)
        if index:
            before_first_item()
            advance(sampler.iterator, index)
        return iterator
    iterator = observe(iter(iterable))
    advance(iterator, index)
    return iterator


def discard(
    iterator: Iterator[Any],
    count: int,
    report: Callable[[str], None],
    clock: Callable[[], float] = time.monotonic,
) -> None:
    """Produce and discard ``count`` items.

    This can take as long as training did, so the progress is reported.
    """
    if not count:
        return
    report(f"loading and discarding the {count} items that were consumed")
    started = clock()
    reported = started
    for done, _ in enumerate(itertools.islice(iterator, count), 1):
        now = clock()
        if now - reported >= _PROGRESS_SECONDS:
            reported = now
            remaining_seconds = (now - started) / done * (count - done)
            report(f"discarded {done} of {count} items; about {remaining_seconds:.0f} s remain")


def can_redistribute(iterable: Any) -> bool:
    """Return whether the rest of a loader's epoch can be redistributed after a resize."""
    return (
        type(iterable) is DataLoader
        and type(iterable.sampler) is DistributedSampler
        and bool(iterable.batch_size)
    )


def samples_per_step(iterable: Any) -> int | None:
    """Return the global batch size of a loader that can be redistributed, or else None."""
    if not can_redistribute(iterable):
        return None
    samples: int = iterable.batch_size * iterable.sampler.num_replicas
    return samples


def rest_of_epoch(loader: DataLoader[Any], samples_done: int) -> DataLoader[Any]:
    """Return a loader over this rank's share of the epoch after ``samples_done`` samples.

    A ``DistributedSampler`` shuffles in the same way at every world size. If the ranks have
    consumed the first 4 samples of the order ``a b c d e f g h``, and two ranks remain, rank 0 gets
    ``e g`` and rank 1 gets ``f h``.

    The caller must first check :func:`can_redistribute`, and set the sampler's epoch.
    """
    sampler = loader.sampler
    assert isinstance(sampler, DistributedSampler)
    assert loader.batch_size is not None
    whole: DistributedSampler[int] = DistributedSampler(
        sampler.dataset, num_replicas=1, rank=0, shuffle=sampler.shuffle, seed=sampler.seed
    )
    whole.set_epoch(sampler.epoch)
    rest = list(whole)[samples_done:]

    # A second sampler pads or truncates the rest, so that all ranks get equally many samples.
    positions: Any = range(len(rest))
    share: Iterable[int] = DistributedSampler(
        positions, sampler.num_replicas, sampler.rank, shuffle=False, drop_last=sampler.drop_last
    )
    indices = []
    if rest:
        indices = [rest[position] for position in share]
    return with_sampler(loader, BatchSampler(indices, loader.batch_size, loader.drop_last))


class _Advanceable:
    """A sampler that exposes its iterator, so that batches can be skipped without loading them."""

    def __init__(self, sampler: Iterable[Any], observe: Observe) -> None:
        self._sampler = sampler
        self._observe = observe
        self.iterator: Iterator[Any] = iter(())

    def __iter__(self) -> Iterator[Any]:
        self.iterator = self._observe(iter(self._sampler))
        return self.iterator


def advance(iterator: Iterator[Any], count: int) -> None:
    """Discard the next ``count`` items of an iterator."""
    collections.deque(itertools.islice(iterator, count), maxlen=0)


def index_sampler(loader: DataLoader[Any]) -> Iterable[Any]:
    """Return the sampler that yields the indices of one batch at a time."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def with_sampler(
    loader: DataLoader[Any], sampler: Iterable[Any], **changes: Any
) -> DataLoader[Any]:
    """Return a copy of a loader in which ``sampler`` replaces the :func:`index_sampler`.

    The copy shares the dataset and the generator. ``changes`` can replace the entries of
    ``options`` below, or set ``persistent_workers``, which is not copied.
    """
    options: dict[str, Any] = {
        "collate_fn": loader.collate_fn,
        "worker_init_fn": loader.worker_init_fn,
        "multiprocessing_context": loader.multiprocessing_context,
        "prefetch_factor": loader.prefetch_factor,
    }
    if loader.batch_sampler is None:
        options.update(sampler=sampler, batch_size=None)
    else:
        options.update(batch_sampler=sampler)
    options.update(changes)

    return DataLoader(
        loader.dataset,
        num_workers=loader.num_workers,
        pin_memory=loader.pin_memory,
        timeout=loader.timeout,
        generator=loader.generator,
        in_order=loader.in_order,
        **options,
    )

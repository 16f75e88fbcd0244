"""Examines the iterable of a loop without consuming it, and derives other loaders from it."""

from __future__ import annotations

import gc
import inspect
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, MappingView, Sequence, Sized
from contextlib import AbstractContextManager
from types import GeneratorType
from typing import Any, Literal, NamedTuple, TypeGuard

import numpy as np
import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    SequentialSampler,
)

from reknit._compat import datasets_internals, torch_internals
from reknit._compat.torch_features import ITERATOR_SAMPLER
from reknit._utils.assignment import assigned
from reknit._utils.errors import UsageError
from reknit._utils.imports import class_if_imported
from reknit.worker.process.object_walker import reachable

from .items.items import has_state_dict

END = object()
"""Takes the place of an item when an iterator is exhausted."""

Resizable = bool | Literal["approximate"]
"""How a stream continues after a resize. See :meth:`reknit.State.loop`."""

_MAX_WRAPPERS = 6  # This also ends the search if the attributes of wrappers form a cycle.
_MAX_STREAM_DEPTH = 64


class GlobalPosition:
    """A base class for reknit's own iterables whose ``state_dict()`` is valid at any world size."""


def check_argument(resizable: object) -> None:
    """Raise ``UsageError`` unless the argument is a valid value of ``resizable``."""
    if not isinstance(resizable, bool) and resizable != "approximate":
        raise UsageError(f'resizable must be True, False or "approximate", not {resizable!r}')


def check_declaration(iterable: object, resizable: Resizable) -> None:
    """Raise ``UsageError`` if an iterable cannot have the declared property."""
    check_argument(resizable)
    if resizable is True and not saves_position(iterable):
        raise UsageError(
            f"resizable=True declares that the state_dict() of the {type(iterable).__name__} is "
            "valid at any world size, but that object has no usable state_dict() and "
            "load_state_dict()",
            hint="give both methods to the loader itself, and not only to its dataset, or remove "
            "resizable=True; a range, a loader with a DistributedSampler and a stream that "
            "rank 0 dispatches need no declaration",
        )


def length(iterable: object) -> int | None:
    """Return ``len(iterable)``, or ``None`` if the iterable has no length."""
    try:
        return len(iterable) if isinstance(iterable, Sized) else None
    except (TypeError, OverflowError, RuntimeError):  # A loader over a stream raises.
        return None


def fingerprint(iterable: object) -> int | None:
    """Return a hash of a range or of a list of indices or names."""
    if isinstance(iterable, np.ndarray | torch.Tensor) and iterable.ndim == 1:
        iterable = iterable.tolist()
    if isinstance(iterable, range):
        iterable = iterable.start, iterable.step  # A run can be resumed with a later end.
    if isinstance(iterable, list | tuple) and set(map(type, iterable)) <= {int, str}:
        return xxhash.xxh3_64_intdigest(ascii(iterable).encode())
    return None


def _is_loader(iterable: object) -> TypeGuard[DataLoader[Any]]:
    # Some wrappers inherit from DataLoader without calling its constructor.
    return isinstance(iterable, DataLoader) and hasattr(iterable, "persistent_workers")


def live_loaders() -> list[DataLoader[Any]]:
    """Return all loaders of this process."""
    kinds: list[type] = [DataLoader]
    for kind in kinds:  # The loop also visits the classes that it appends.
        kinds += kind.__subclasses__()
    # Each object refers to its class. This search is much faster than a loop over all objects.
    return [one for one in gc.get_referrers(*kinds) if issubclass(type(one), DataLoader)]


def has_workers(iterable: object) -> bool:
    """Return whether an iterable is a loader with worker processes."""
    return _is_loader(iterable) and bool(iterable.num_workers)


def is_out_of_order(iterable: object) -> bool:
    """Return whether the order of a loader's batches depends on the timing of its workers."""
    return _is_loader(iterable) and iterable.num_workers > 1 and not iterable.in_order


def is_indexed(iterable: object) -> bool:
    """Return whether an iterable is a sequence or a loader over a map-style dataset."""
    if _is_loader(iterable):
        return not isinstance(iterable.dataset, IterableDataset)
    return isinstance(iterable, Sequence)


def is_plain_indexed_loader(iterable: object) -> bool:
    """Return whether an iterable is a ``DataLoader``, not a subclass, over a map-style dataset."""
    return type(iterable) is DataLoader and is_indexed(iterable)


def saves_position(iterable: object) -> bool:
    """Return whether an iterable saves its own position, as ``StatefulDataLoader`` does."""
    # The dispatcher's state is taken between the batches of two ranks, so it would skip samples.
    if is_dispatched(iterable):
        return False
    # Accelerate's loaders always have both methods, but they work only with this option.
    return has_state_dict(iterable) and getattr(iterable, "use_stateful_dataloader", True)


def is_stateful_stream(iterable: object) -> bool:
    """Return whether an iterable is a stream that saves its position."""
    return saves_position(iterable) and not is_indexed(iterable)


def loses_shuffle_buffer(iterable: object) -> bool:
    """Return whether an iterable saves a position, but reads a shuffled Hugging Face stream."""
    if "datasets" not in sys.modules or not is_stateful_stream(iterable):
        return False
    stream = getattr(iterable, "dataset", iterable)
    return any(map(datasets_internals.is_shuffle_buffer, stream_stages(stream)))


def stream_stages(dataset: Any) -> list[Any]:
    """Return the objects in a dataset that may be stages of a Hugging Face stream."""
    if "datasets" not in sys.modules:
        return []
    visits = reachable({"": dataset}, _MAX_STREAM_DEPTH, datasets_internals.may_hold_stream)
    return [visit.value for visit in visits]


def has_exact_position(iterable: object) -> bool:
    """Return whether a resume can load an iterable's position instead of skipping its items."""
    return saves_position(iterable) and not loses_shuffle_buffer(iterable)


def is_replayed_stream(iterable: object) -> bool:
    """Return whether an iterable is a stream that must produce all consumed items to resume."""
    source = iterable.dataset if _is_loader(iterable) else iterable
    return isinstance(source, IterableDataset | GeneratorType) and not has_exact_position(iterable)


def is_enumeration(iterable: Any) -> bool:
    """Return whether an iterable is a counter or a container, possibly inside an adapter."""
    iterable = without_progress_bar(iterable)
    if isinstance(iterable, (itertools.takewhile, itertools.islice, enumerate)):
        # These C types have no attribute for their source, but report it to the garbage collector.
        members = gc.get_referents(iterable)
        return any(isinstance(member, Iterator) and is_enumeration(member) for member in members)
    counters = itertools.count, itertools.repeat, type(iter(range(0)))
    return isinstance(
        iterable, (*counters, Sequence, Mapping, MappingView, np.ndarray, torch.Tensor)
    )


def resume_warning(iterable: Any, *, replay: bool) -> str | None:
    """Return the reason why a loader may not resume deterministically, if there is one."""
    if isinstance(iterable, enumerate | zip):
        return (
            "it hides the sampler and generators of a loader; pass the loader itself, and "
            "declare a counter"
        )
    if not has_workers(iterable):
        return None
    if iterable.persistent_workers and (replay or not is_plain_indexed_loader(iterable)):
        return (
            "with persistent_workers=True, loading an epoch again does not restore the state of "
            "the workers"
        )
    if has_exact_position(iterable):
        return "its state does not include the random generators of its worker processes"
    return None


# The loaders of Accelerate


def _is_accelerate(value: object, class_name: str) -> bool:
    return isinstance(value, class_if_imported("accelerate.data_loader", class_name))


def is_prepared(iterable: object) -> bool:
    """Return whether an iterable is a loader that Accelerate has prepared."""
    return _is_accelerate(iterable, "DataLoaderShard") or is_dispatched(iterable)


def is_dispatched(iterable: object) -> bool:
    """Return whether an iterable is a prepared loader whose batches rank 0 sends to all ranks."""
    return _is_accelerate(iterable, "DataLoaderDispatcher")


def check_accelerate_position(iterable: object) -> None:
    """Raise ``UsageError`` if a prepared loader would save a wrong position on several ranks."""
    if not _is_accelerate(iterable, "DataLoaderShard") or not saves_position(iterable):
        return
    version = sys.modules["accelerate"].__version__
    major, minor = version.split(".")[:2]
    # Earlier releases subtract one batch for each other rank, as if they dispatched the batches.
    if (int(major), int(minor)) < (1, 13):
        raise UsageError(
            f"with use_stateful_dataloader=True, Accelerate {version} saves a wrong position on "
            "several ranks, so a resume would repeat batches",
            hint="remove that option, or run `pip install 'accelerate>=1.13'`",
        )


def base_loader(iterable: Any) -> Any:
    """Return the loader that Accelerate has prepared, or else ``iterable``."""
    return iterable.base_dataloader if is_prepared(iterable) else iterable


def reading_from(loader: Any, create: Callable[[], Iterator[Any]]) -> AbstractContextManager[None]:
    """Make a prepared loader call ``create`` in this context, instead of opening its base."""
    return assigned(loader, "base_dataloader", WithIterator(loader.base_dataloader, create))


def source_of(iterable: Any) -> Any:
    """Return the loader that yields this rank's batches inside a prepared one, or ``iterable``."""
    return iterable.base_dataloader if _is_accelerate(iterable, "DataLoaderShard") else iterable


def _unsharded(batches: Any) -> Any:
    return batches.batch_sampler if _is_accelerate(batches, "BatchSamplerShard") else batches


# Dividing an epoch among another number of ranks


def can_redistribute(iterable: Any) -> bool:
    """Return whether an iterable is a plain loader that batches a ``DistributedSampler``."""
    return (
        type(iterable) is DataLoader
        and type(iterable.sampler) is DistributedSampler
        and bool(iterable.batch_size)
    )


def samples_per_step(loader: Any) -> int | None:
    """Return the global batch size, if the order of the samples is the same at every world size."""
    if can_redistribute(loader):
        return int(loader.batch_size * loader.sampler.num_replicas)
    if not is_prepared(loader):
        return None
    base = loader.base_dataloader
    if is_dispatched(loader):
        if is_indexed(base) or not base.batch_size:
            return None
        # Rank 0 reads the batches of all ranks, one after the other.
        return int(base.batch_size * (1 if loader.split_batches else loader.state.num_processes))
    batches = _unsharded(base.batch_sampler)
    if type(batches) is BatchSampler and not loader.use_stateful_dataloader:
        # Any other sampler may take the world size or the accumulation steps into account.
        sampler = batches.sampler
        if type(sampler) is SequentialSampler or _is_accelerate(sampler, "SeedableRandomSampler"):
            return int(loader.total_batch_size)
    return None


def rest_of_epoch(loader: Any, samples_done: int) -> DataLoader[Any]:
    """Return this rank's share of the rest of an indexed loader with :func:`samples_per_step`.

    If the ranks have consumed 4 samples of the order ``a b c d e f g h``, and two ranks remain,
    rank 0 gets ``e g`` and rank 1 gets ``f h``.
    """
    if is_prepared(loader):
        return _rest_of_prepared_epoch(loader.base_dataloader, samples_done)
    sampler = loader.sampler
    whole: DistributedSampler[int] = DistributedSampler(
        sampler.dataset, num_replicas=1, rank=0, shuffle=sampler.shuffle, seed=sampler.seed
    )
    whole.set_epoch(sampler.epoch)
    rest: Any = list(whole)[samples_done:]
    # A second sampler pads or truncates the rest, so that all ranks get equally many samples.
    share: Iterable[int] = DistributedSampler(
        rest, sampler.num_replicas, sampler.rank, shuffle=False, drop_last=sampler.drop_last
    )
    indices = [rest[position] for position in share] if rest else []
    return with_sampler(loader, BatchSampler(indices, loader.batch_size, loader.drop_last))


def _rest_of_prepared_epoch(base: Any, samples_done: int) -> DataLoader[Any]:
    shard = base.batch_sampler
    whole = _unsharded(shard)
    # The sampler is read lazily, because Accelerate has yet to set its epoch.
    positions = range(samples_done, len(whole.sampler))
    indices = WithIterator(positions, lambda: itertools.islice(whole.sampler, samples_done, None))
    rest = BatchSampler(indices, whole.batch_size, whole.drop_last)
    if shard is not whole:  # Accelerate adds its `BatchSamplerShard` only for several ranks.
        rest = type(shard)(
            rest, shard.num_processes, shard.process_index, shard.split_batches, shard.even_batches
        )
    return with_sampler(base, rest)


def index_sampler(loader: DataLoader[Any]) -> Iterable[Any]:
    """Return the sampler that yields the indices of one batch at a time."""
    return loader.sampler if loader.batch_sampler is None else loader.batch_sampler


def with_sampler(
    loader: DataLoader[Any], sampler: Iterable[Any], **changes: Any
) -> DataLoader[Any]:
    """Copy a loader with another :func:`index_sampler`, and without ``persistent_workers``."""
    names = ["dataset", "collate_fn", "pin_memory", "timeout", "generator", "in_order"]
    if loader.num_workers:  # If a script has set it to 0 later, the constructor would reject these.
        names += ["num_workers", "worker_init_fn", "multiprocessing_context", "prefetch_factor"]
    options = {name: getattr(loader, name) for name in names} | changes
    if loader.batch_sampler is None:
        return DataLoader(sampler=sampler, batch_size=None, **options)
    return DataLoader(batch_sampler=sampler, **options)


class WithIterator:
    """Forwards everything to a loader, except for ``iter()``, which calls ``create``."""

    def __init__(self, loader: Any, create: Callable[[], Iterator[Any]]) -> None:
        self._loader = loader
        self._create = create

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def __len__(self) -> int:
        return len(self._loader)

    def __iter__(self) -> Iterator[Any]:
        return self._create()


# Wrappers, such as `enumerate(loader)`, progress bars and the loader of Lightning Fabric


class WrappedLoader(NamedTuple):
    """A loader with :func:`samples_per_step`, inside a wrapper that yields one item per batch."""

    samples_per_step: int
    length: int
    hides_workers: bool = False  # `enumerate(loader)` starts them before `state.loop()` is called.
    may_reorder: bool = False  # The wrapper has an unknown class, so it could be a shuffle buffer.


def without_progress_bar(iterable: Any) -> Any:
    """Return the iterable inside a progress bar of tqdm, or else ``iterable``."""
    return (
        iterable.iterable if isinstance(iterable, class_if_imported("tqdm", "tqdm")) else iterable
    )


def unwrap_enumerate(numbered: enumerate[Any]) -> object:
    """Return the iterator inside an ``enumerate``, which only the pickle protocol exposes."""
    return numbered.__reduce__()[1][0]


def arguments_of(generator: Any) -> dict[str, Any]:
    """Return the arguments of a Python generator, unless it has started."""
    is_unstarted = inspect.getgeneratorstate(generator) == inspect.GEN_CREATED
    return dict(inspect.getgeneratorlocals(generator)) if is_unstarted else {}


def find_wrapped(iterable: object) -> WrappedLoader | None:
    """Describe the only loader inside a wrapper that has not yielded an item yet."""
    return None if isinstance(iterable, DataLoader) else _search(iterable, _MAX_WRAPPERS)


def _search(value: Any, depth: int) -> WrappedLoader | None:
    value = without_progress_bar(value)
    if depth == 0 or not isinstance(value, Iterable) or isinstance(value, Sequence):
        return None
    if isinstance(value, DataLoader):
        samples = samples_per_step(value)
        return WrappedLoader(samples, len(value)) if samples and is_indexed(value) else None
    if isinstance(value, Iterator):
        return _search_iterator(value, depth)
    if not isinstance(value, Sized):
        return None
    members = getattr(value, "__dict__", {}).values()
    found = [loader for member in members if (loader := _search(member, depth - 1))]
    # A wrapper of another length groups, filters or repeats the batches.
    if len(found) != 1 or saves_position(value) or length(value) != found[0].length:
        return None
    is_fabric = type(value).__module__ in ("lightning.fabric.wrappers", "lightning_fabric.wrappers")
    return found[0] if is_fabric else found[0]._replace(may_reorder=True)


def _search_iterator(iterator: Any, depth: int) -> WrappedLoader | None:
    if type(iterator) is enumerate:
        return _search(unwrap_enumerate(iterator), depth - 1)
    if isinstance(iterator, GeneratorType):
        # If `Wrapper.__iter__` uses `yield`, the wrapper is the argument `self` of its result.
        for owner in arguments_of(iterator).values():
            method = getattr(type(owner), "__iter__", None)
            if getattr(method, "__code__", None) is iterator.gi_code:
                return _search(owner, depth - 1)
    elif type(iterator).__module__ == DataLoader.__module__ and not ITERATOR_SAMPLER.problem():
        # This is the result of `iter(loader)`, whose classes are private.
        batches: Any = torch_internals.unstarted_index_sampler(iterator)
        sampler: object = batches.sampler if type(batches) is BatchSampler else None
        if type(sampler) is DistributedSampler:
            samples = batches.batch_size * sampler.num_replicas
            return WrappedLoader(samples, len(batches), torch_internals.has_workers(iterator))
    return None

"""Finds the loader inside a wrapper that yields one item for each batch.

After a resize, ``state.loop(enumerate(loader))`` must convert the consumed samples into batches of
the new global size, which only the loader knows. Other wrappers are progress bars and the loader of
Lightning Fabric.
"""

from __future__ import annotations

import inspect
import types
from collections.abc import Iterable, Iterator, Sequence, Sized
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from reknit._compat import torch_internals
from reknit._compat.torch_features import ITERATOR_SAMPLER

from . import accelerate_loaders, skipping

# Limits the nesting of wrappers, and ends the search if their attributes form a cycle.
_MAX_DEPTH = 6
# The wrappers in these modules are known to preserve the order of the batches.
_FABRIC_MODULES = ("lightning.fabric.wrappers", "lightning_fabric.wrappers")


class WrappedLoader(NamedTuple):
    """A loader whose batches follow an order of samples that is equal at all world sizes."""

    samples_per_step: int  # The global batch size.
    length: int  # The number of batches on each rank.
    # Whether worker processes have started before `State` could prepare them. For example,
    # `enumerate(loader)` starts them before `state.loop()` is called.
    hides_workers: bool = False
    # Whether the wrapper has an unknown class. An equal length does not prove an equal order,
    # because the wrapper could be a shuffle buffer.
    may_reorder: bool = False


def find(iterable: object) -> WrappedLoader | None:
    """Describe the loader inside a wrapper that has not yielded an item yet.

    Returns:
        None if ``iterable`` is itself a loader, or if it wraps no single loader whose order is
        known to be independent of the world size.
    """
    return None if isinstance(iterable, DataLoader) else _search(iterable, _MAX_DEPTH)


def _search(value: Any, depth: int) -> WrappedLoader | None:
    """Search at most ``depth`` levels of wrappers for a loader, without consuming any item."""
    value = skipping.without_progress_bar(value)
    # A sequence holds its items itself.
    may_wrap_loader = isinstance(value, Iterable) and not isinstance(value, Sequence)
    if depth == 0 or not may_wrap_loader:
        return None
    if isinstance(value, DataLoader):
        return _of_loader(value)
    if type(value) is enumerate:
        return _search(skipping.unwrap_enumerate(value), depth - 1)
    if isinstance(value, types.GeneratorType):
        return _search(_iterable_of(value), depth - 1)
    if type(value).__module__ == DataLoader.__module__:
        # This is the result of `iter(loader)`, whose classes are private.
        return _of_loader_iterator(value)
    return _search_attributes(value, depth)


def _search_attributes(value: object, depth: int) -> WrappedLoader | None:
    """Return the only loader among a wrapper's attributes, if both have the same length."""
    if not isinstance(value, Sized) or isinstance(value, Iterator):
        return None  # An iterator may already have consumed batches.

    members = getattr(value, "__dict__", {}).values()
    results = [_search(member, depth - 1) for member in members]
    loaders = [loader for loader in results if loader is not None]
    if len(loaders) != 1:
        return None
    if skipping.saves_position(value):
        return None  # The wrapper's own state determines where it resumes.

    loader = loaders[0]
    if skipping.length(value) != loader.length:
        return None  # The wrapper groups, filters or repeats the batches.
    if type(value).__module__ in _FABRIC_MODULES:
        return loader
    return loader._replace(may_reorder=True)


def _iterable_of(generator: Any) -> object:
    """Return the object whose ``__iter__`` has created a generator that has not started.

    If ``Wrapper.__iter__`` uses ``yield``, ``enumerate(wrapper)`` holds only the generator. The
    wrapper is then the generator's first local variable, ``self``.
    """
    if inspect.getgeneratorstate(generator) != inspect.GEN_CREATED:
        return None
    arguments = list(inspect.getgeneratorlocals(generator).values())
    if not arguments:
        return None
    owner = arguments[0]
    method = getattr(type(owner), "__iter__", None)
    return owner if getattr(method, "__code__", None) is generator.gi_code else None


def _of_loader(loader: DataLoader[Any]) -> WrappedLoader | None:
    """Describe a loader over a map-style dataset, if its global batch size is known."""
    samples = accelerate_loaders.samples_per_step(loader)
    if samples and skipping.is_indexed(loader):
        return WrappedLoader(samples, len(loader))
    return None


def _of_loader_iterator(iterator: object) -> WrappedLoader | None:
    """Describe the loader of an unstarted iterator, if it batches a ``DistributedSampler``.

    Subclasses of the samplers are rejected, because their order may depend on the world size.
    """
    if ITERATOR_SAMPLER.problem():
        return None  # The sampler cannot be read in this version of torch.
    batches: Any = torch_internals.unstarted_index_sampler(iterator)
    if type(batches) is not BatchSampler:
        return None
    sampler: Any = batches.sampler
    if type(sampler) is not DistributedSampler:
        return None
    samples = batches.batch_size * sampler.num_replicas
    return WrappedLoader(samples, len(batches), hides_workers=torch_internals.has_workers(iterator))

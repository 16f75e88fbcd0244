"""Finds the loader inside a wrapper that yields one item for each batch, such as ``enumerate`` or Fabric's loader."""

from __future__ import annotations

import inspect
import types
from collections.abc import Iterable, Iterator, Sequence, Sized
from typing import Any, NamedTuple

from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from reknit._compat import torch_internals
from reknit._compat.torch_features import ITERATOR_SAMPLER

from . import accelerate_loaders, skipping

_MAX_DEPTH = 6
_FABRIC_MODULES = ("lightning.fabric.wrappers", "lightning_fabric.wrappers")


class WrappedLoader(NamedTuple):
    """A loader whose first batches cover the first samples of an order that is equal at all world sizes."""

    samples_per_step: int
    length: int
    # Whether worker processes have started before `State` could prepare them.
    hides_workers: bool = False
    # Whether a wrapper is unknown. A shuffle buffer has the length of its loader too.
    may_reorder: bool = False


def find(iterable: object) -> WrappedLoader | None:
    """Describe the loader inside a wrapper that has not started, if its position is valid at another world size."""
    return None if isinstance(iterable, DataLoader) else _search(iterable, _MAX_DEPTH)


def _search(value: Any, depth: int) -> WrappedLoader | None:
    value = skipping.without_progress_bar(value)
    if not depth or not isinstance(value, Iterable) or isinstance(value, Sequence):
        return None
    if isinstance(value, DataLoader):
        samples = accelerate_loaders.samples_per_step(value)
        return (
            WrappedLoader(samples, len(value)) if samples and skipping.is_indexed(value) else None
        )
    if type(value) is enumerate:
        return _search(skipping.enumerated(value), depth - 1)
    if isinstance(value, types.GeneratorType):
        return _search(_iterable_of(value), depth - 1)
    if type(value).__module__ == DataLoader.__module__:
        return _of_loader_iterator(value)
    return _search_attributes(value, depth)


def _search_attributes(value: object, depth: int) -> WrappedLoader | None:
    if not isinstance(value, Sized) or isinstance(value, Iterator):
        return None  # An iterator may already have consumed batches.
    members = getattr(value, "__dict__", {}).values()
    found = [loader for member in members if (loader := _search(member, depth - 1)) is not None]
    if len(found) != 1 or skipping.saves_position(value):
        return None
    if skipping.length(value) != found[0].length:
        return None  # The wrapper groups, filters or repeats the batches.
    return (
        found[0]
        if type(value).__module__ in _FABRIC_MODULES
        else found[0]._replace(may_reorder=True)
    )


def _iterable_of(generator: Any) -> object:
    """Return the object whose ``__iter__`` has created a generator, unless the generator has started."""
    if inspect.getgeneratorstate(generator) != inspect.GEN_CREATED:
        return None
    owner = next(iter(inspect.getgeneratorlocals(generator).values()), None)
    method = getattr(type(owner), "__iter__", None)
    return owner if getattr(method, "__code__", None) is generator.gi_code else None


def _of_loader_iterator(iterator: object) -> WrappedLoader | None:
    batches: Any = (
        None if ITERATOR_SAMPLER.problem() else torch_internals.unstarted_index_sampler(iterator)
    )
    sampler: Any = batches.sampler if type(batches) is BatchSampler else None
    if type(sampler) is not DistributedSampler:
        return None
    samples = batches.batch_size * sampler.num_replicas
    return WrappedLoader(samples, len(batches), hides_workers=torch_internals.has_workers(iterator))

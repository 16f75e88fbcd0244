"""Computes the digests with which a repeated step is compared with the original one.

A correct resume must never appear to differ. The digests therefore omit arbitrary objects, whose
representation can depend on the process. If such an object affects training, the weights differ.
By contrast, ``tensors/content_digest.py`` reads such objects, to identify the samples of a dataset.

:func:`of_value` hashes only the leaves of a value. :func:`of_batch` also covers the structure, by
first turning keys and container boundaries into leaves. Checkpoints store both kinds of digests,
so a change of either traversal would make a resume from an existing checkpoint appear to differ.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.checkpoint.codec import has_plain_data
from reknit.worker.state.checks import levels
from reknit.worker.state.checks.rules import Level
from reknit.worker.state.items import random_state
from reknit.worker.state.items.items import Items
from reknit.worker.state.snapshots.parts import StepDigests
from reknit.worker.state.tensors.checksums import checksums
from reknit.worker.state.tensors.dtensors import local

_MAX_NESTING = 8  # Deeper containers are ignored, which also ends reference cycles.


def of_step(items: Items, batch_digest: int) -> StepDigests:
    """Return the digests of the step that has just ended.

    This reads all parameters and gradients, and waits for their devices. It is not collective.

    Args:
        items: The models, optimizers and other objects that the script has declared as state.
        batch_digest: The result of :func:`of_batch` for the step's batch.
    """
    parameters = items.parameters()
    # A step that only accumulates gradients leaves the parameters unchanged, whatever it computes.
    gradients = [parameter.grad for parameter in parameters]
    optimizers = [item for item in items.values.values() if isinstance(item, torch.optim.Optimizer)]
    generators = random_state.capture(items.device())

    return StepDigests(
        batch=batch_digest,
        learning_rates=of_value([_learning_rates(optimizer) for optimizer in optimizers]),
        torch_generators=of_value([generators.cpu, generators.accelerator]),
        numpy_generator=of_value(generators.numpy),
        python_generator=of_value(generators.python),
        declared_generators=of_value(items.generator_states()),
        weights=of_value([parameters, gradients]),
        has_nan=int(levels.worst([*parameters, *gradients]) is Level.NAN),
    )


def of_batch(batch: object) -> int:
    """Return a digest of a batch, including its string keys and the boundaries of its containers.

    Lists and tuples are equivalent. A dataclass contributes only its tensors and arrays, because
    its other fields may be metadata such as the loading time.
    """
    return _batch_digest(batch, depth=0)


def of_value(value: object) -> int:
    """Return a digest of the dense tensors, arrays, numbers and strings in a value.

    Other objects, keys, container boundaries, shapes and dtypes are ignored. A DTensor contributes
    this rank's shard. The insertion order of a mapping does not matter.
    """
    return _value_digest(value, depth=0)


def _batch_digest(batch: object, depth: int) -> int:
    return of_value(list(_flatten(batch, depth)))


def _value_digest(value: object, depth: int) -> int:
    hasher = xxhash.xxh3_64()
    tensors: list[torch.Tensor] = []
    _update(hasher, tensors, value, depth)
    hasher.update(np.array(checksums(tensors), np.uint64).data)
    return hasher.intdigest()


def _learning_rates(optimizer: torch.optim.Optimizer) -> list[object]:
    return [group.get("lr") for group in optimizer.param_groups]


def _ordered_entries(
    mapping: Mapping[Any, object], digest: Callable[[object, int], int], depth: int
) -> list[tuple[object, object]]:
    """Return the keys and values of a mapping in an order that is the same in every process.

    The insertion order may derive from a set, and the string of an arbitrary key may contain its
    address. Entries with such keys therefore become ``(None, digest)``, ordered by their digests.
    """
    plain_keys = sorted(filter(_is_plain_key, mapping), key=str)
    entries: list[tuple[object, object]] = [(key, mapping[key]) for key in plain_keys]
    digests = [digest(mapping[key], depth) for key in mapping if not _is_plain_key(key)]
    entries.extend((None, value) for value in sorted(digests))
    return entries


def _is_plain_key(key: object) -> bool:
    if isinstance(key, tuple):
        return all(map(_is_plain_key, key))
    return isinstance(key, str | bytes | int | float | enum.Enum | np.generic | None)


def _flatten(value: object, depth: int) -> Iterator[object]:
    """Yield leaves and delimiters: ``{"x": [1]}`` yields ``"{", "x", "[", 1, "]", "}"``."""
    if depth > _MAX_NESTING:
        return
    if isinstance(value, Mapping):
        yield "{"
        for key, element in _ordered_entries(value, _batch_digest, depth + 1):
            if isinstance(key, str):  # Any other key may be the identity of an object.
                yield key
            yield from _flatten(element, depth + 1)
        yield "}"
    elif isinstance(value, list | tuple):
        yield "["
        for element in value:
            yield from _flatten(element, depth + 1)
        yield "]"
    elif dataclasses.is_dataclass(value):
        for field in dataclasses.fields(value):
            leaves = _flatten(getattr(value, field.name, None), depth + 1)
            yield from (leaf for leaf in leaves if isinstance(leaf, torch.Tensor | np.ndarray))
    else:
        yield value


def _update(hasher: xxhash.xxh3_64, tensors: list[torch.Tensor], value: object, depth: int) -> None:
    """Add a value to ``hasher``, except for its tensors, which are appended to ``tensors``.

    The caller hashes those in one batch, so that each device is synchronized only once.
    """
    if isinstance(value, torch.Tensor):
        shard = local(value)
        if has_plain_data(shard):
            tensors.append(shard)
    elif isinstance(value, np.ndarray | np.generic):
        if not value.dtype.hasobject:  # The bytes of an object array are addresses.
            hasher.update(value.tobytes())
    elif isinstance(value, bytes):
        hasher.update(value)
    elif isinstance(value, int | float | str):
        hasher.update(f"{value!a},".encode())
    elif depth >= _MAX_NESTING:
        return
    elif isinstance(value, Mapping):
        for _, element in _ordered_entries(value, _value_digest, depth + 1):
            _update(hasher, tensors, element, depth + 1)
    elif isinstance(value, list | tuple):
        for element in value:
            _update(hasher, tensors, element, depth + 1)

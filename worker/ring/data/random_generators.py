"""Seeds random number generators, so that results do not depend on which worker computes a micro-batch.

The global generators of torch, NumPy and ``random`` are always reseeded. Any other generator is
reseeded only if it is referenced by the dataset, the sampler or the collate function, is an
attribute of a tracked module, or is an item of the ``State``. Redundant computation detects a
generator that affects the gradients and is not reseeded.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.worker.process.object_walker import walk

_MAX_DEPTH = 4
_KINDS = {
    np.random.Generator: "numpy.random.Generator",
    np.random.RandomState: "numpy.random.RandomState",
    random.Random: "random.Random",
    torch.Generator: "torch.Generator",
}


class ReachableGenerators:
    """Finds and seeds the random number generators that objects such as a dataset or collate function refer to."""

    def __init__(self, **roots: Any) -> None:
        self._roots = roots
        self._found: list[Any] | None = None

    @property
    def generators(self) -> list[Any]:
        """The random number generators that were found in the given objects, in a deterministic order."""
        if self._found is None:
            self._found = find(self._roots)
        return self._found

    def seed(self, seed: int) -> None:
        """Give each random number generator a different seed that is derived from ``seed``."""
        for offset, generator in enumerate(self.generators):
            _seed(generator, (seed + offset) & 0x7FFFFFFFFFFFFFFF)

    def refresh(self) -> None:
        """Clear the cached list of random number generators, because a dataset may create one on its first access."""
        self._found = None


def find_declared(
    generators: Mapping[str, Any],
    modules: Mapping[str, torch.nn.Module],
    stateful: Mapping[str, Any],
) -> list[tuple[str, Any]]:
    """Return the generators that a script has declared in its ``State``, each with the key for its seed.

    Args:
        generators: The generators that were tracked directly, by name.
        modules: The tracked modules and all their submodules, by name. Their attributes are
            included.
        stateful: The other tracked objects. They save their own generators, so those are excluded.
    """
    saved = {id(generator) for generator in find(stateful)}
    attributes = {
        f"{name}.{attribute}": value
        for name, module in modules.items()
        for attribute, value in vars(module).items()
        if is_seedable(value) and id(value) not in saved
    }
    # The seeds depend on the format of the key, so it must not change.
    return [
        (f"script's {name} ({kind_of(value)})", value)
        for name, value in {**attributes, **generators}.items()
    ]


def seed_each(generators: Iterable[tuple[str, Any]], seed: int) -> None:
    """Seed each random number generator with a value derived from ``seed`` and the generator's name."""
    for key, generator in generators:
        _seed(generator, xxhash.xxh3_64_intdigest(key.encode(), seed=seed) >> 1)


def find(roots: Mapping[str, Any]) -> list[Any]:
    """Return the random number generators that are nested at most four levels deep in the objects in ``roots``."""
    return [
        value
        for _, _, value in walk(roots, _MAX_DEPTH, lambda one: not kind_of(one))
        if is_seedable(value)
    ]


def kind_of(value: Any) -> str:
    """Return the type name of a random number generator, or an empty string for any other value."""
    return next((name for kind, name in _KINDS.items() if isinstance(value, kind)), "")


def is_seedable(value: Any) -> bool:
    """Return whether ``value`` is a random number generator whose output is determined by a seed."""
    return bool(kind_of(value)) and not isinstance(value, random.SystemRandom)


def _seed(generator: Any, seed: int) -> None:
    match generator:
        case np.random.Generator():
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        case np.random.RandomState():
            generator.seed(seed & 0xFFFFFFFF)
        case torch.Generator():
            generator.manual_seed(seed)
        case random.Random():
            generator.seed(seed)

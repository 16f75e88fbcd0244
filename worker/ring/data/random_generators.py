"""Seeds random number generators, so that a micro-batch has the same result on every worker.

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

SEED_MASK = (1 << 63) - 1
_RANDOM_STATE_SEED_MASK = (1 << 32) - 1
_MAX_DEPTH = 4
_KINDS = {
    np.random.Generator: "numpy.random.Generator",
    np.random.RandomState: "numpy.random.RandomState",
    random.Random: "random.Random",
    torch.Generator: "torch.Generator",
}


class ReachableGenerators:
    """Finds and seeds the generators that objects such as a dataset or a sampler refer to."""

    def __init__(self, **roots: Any) -> None:
        self._roots = roots
        self._generators: list[Any] | None = None

    @property
    def generators(self) -> list[Any]:
        """The generators that the objects refer to, in a deterministic order."""
        if self._generators is None:
            self._generators = find(self._roots)
        return self._generators

    def seed(self, seed: int) -> None:
        """Give each random number generator a different seed that is derived from ``seed``."""
        for offset, generator in enumerate(self.generators):
            _seed(generator, (seed + offset) & SEED_MASK)

    def refresh(self) -> None:
        """Search again on next use, because a dataset may create a generator on first access."""
        self._generators = None


def find_declared(
    generators: Mapping[str, Any],
    modules: Mapping[str, torch.nn.Module],
    stateful: Mapping[str, Any],
) -> list[tuple[str, Any]]:
    """Return the generators in a script's ``State``, each with the key for its seed.

    Args:
        generators: The generators that were tracked directly, by name.
        modules: The tracked modules and all their submodules, by name. Their attributes are
            included.
        stateful: The other tracked objects. They save their own generators, so those are excluded.
    """
    saved = {id(generator) for generator in find(stateful)}
    declared = {}
    for name, module in modules.items():
        for attribute, value in vars(module).items():
            if is_seedable(value) and id(value) not in saved:
                declared[f"{name}.{attribute}"] = value
    declared.update(generators)

    # The seeds depend on the format of the key, so it must not change.
    return [(f"script's {name} ({kind_of(value)})", value) for name, value in declared.items()]


def seed_each(generators: Iterable[tuple[str, Any]], seed: int) -> None:
    """Seed each generator with a value that is derived from ``seed`` and the generator's key."""
    for key, generator in generators:
        _seed(generator, xxhash.xxh3_64_intdigest(key.encode(), seed=seed) >> 1)


def find(roots: Mapping[str, Any]) -> list[Any]:
    """Return the generators that are nested at most ``_MAX_DEPTH`` levels deep in ``roots``."""
    reachable = walk(roots, _MAX_DEPTH, lambda value: kind_of(value) is None)
    return [value for _, _, value in reachable if is_seedable(value)]


def kind_of(value: Any) -> str | None:
    """Return the type name of a random number generator, or None for any other value."""
    for kind, name in _KINDS.items():
        if isinstance(value, kind):
            return name
    return None


def is_seedable(value: Any) -> bool:
    """Return whether ``value`` is a generator whose output is determined by a seed."""
    return kind_of(value) is not None and not isinstance(value, random.SystemRandom)


def _seed(generator: Any, seed: int) -> None:
    match generator:
        case np.random.Generator():
            generator.bit_generator.state = type(generator.bit_generator)(seed).state
        case np.random.RandomState():
            generator.seed(seed & _RANDOM_STATE_SEED_MASK)
        case torch.Generator():
            generator.manual_seed(seed)
        case random.Random():
            generator.seed(seed)

"""Seeds random number generators, so that results do not depend on which worker computes a micro-batch.

The global generators of torch, NumPy and ``random`` are always reseeded. Any other generator is reseeded only if it is
referenced by the dataset, the sampler or the collate function, is an attribute of a tracked module, or was passed to
``ring.track``. Redundant computation detects a generator that affects the gradients and is not reseeded.
"""

from __future__ import annotations

import functools
import random
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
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


def seed_all(seed: int) -> None:
    """Seed the global generators of torch, its accelerator, NumPy and ``random``."""
    # `torch.manual_seed` takes milliseconds, because it formats the call stack for each unused kind of device.
    torch.default_generator.manual_seed(seed)
    if (module := _accelerator_module()) is not None:
        getattr(module, "manual_seed_all", torch.manual_seed)(seed)
    np.random.seed(seed & 0xFFFFFFFF)
    random.seed(seed)


@contextmanager
def preserve_rng() -> Iterator[None]:
    """Restore the global RNG states of torch, its accelerator, NumPy and ``random`` when the context exits."""
    module = _accelerator_module()
    # Reading a state would initialize an accelerator that the script has not used.
    is_readable = hasattr(module, "get_rng_state") and _is_initialized(module)
    device_states = [module.get_rng_state(index) for index in range(module.device_count())] if is_readable else []
    states = torch.get_rng_state(), np.random.get_state(), random.getstate()
    try:
        yield
    finally:
        torch.set_rng_state(states[0])
        np.random.set_state(states[1])
        random.setstate(states[2])
        for index, state in enumerate(device_states):
            module.set_rng_state(state, index)


def _accelerator_module() -> Any:
    """Return the module of the accelerator, such as ``torch.cuda``, or None if the machine has no such device."""
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None:
        return None
    module = torch.get_device_module(accelerator)
    # An initialized accelerator may have a device that was not visible when the devices were counted.
    return module if _is_initialized(module) or _has_devices(module) else None


def _is_initialized(module: Any) -> bool:
    """Return whether an accelerator is initialized. One that has no lazy initialization always is."""
    return not hasattr(module, "is_initialized") or module.is_initialized()


@functools.cache  # Counting is too slow to repeat for each micro-batch.
def _has_devices(module: Any) -> bool:
    return bool(module.device_count())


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
    generators: Mapping[str, Any], modules: Mapping[str, torch.nn.Module], stateful: Mapping[str, Any]
) -> list[tuple[str, Any]]:
    """Return the generators that a script has declared with ``ring.track``, each with the key for its seed.

    Args:
        generators: The generators that were tracked directly, by name.
        modules: The tracked modules and all their submodules, by name. Their attributes are included.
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
    return [(f"script's {name} ({kind_of(value)})", value) for name, value in {**attributes, **generators}.items()]


def seed_each(generators: Iterable[tuple[str, Any]], seed: int) -> None:
    """Seed each random number generator with a value derived from ``seed`` and the generator's name."""
    for key, generator in generators:
        _seed(generator, xxhash.xxh3_64_intdigest(key.encode(), seed=seed) >> 1)


def find(roots: Mapping[str, Any]) -> list[Any]:
    """Return the random number generators that are nested at most four levels deep in the objects in ``roots``."""
    return [value for _, _, value in walk(roots, _MAX_DEPTH, lambda one: not kind_of(one)) if is_seedable(value)]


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

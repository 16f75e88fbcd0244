"""Random generators that a script keeps for itself: what they give depends on who has drawn from them before.

Those that hang on the dataset or the collate function are seeded for each slot, as the global ones are. Those that the
script keeps are seeded for what it does before the slots of a step and after them, and named if a slot turns out not to
be reproducible.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Mapping
from types import FrameType
from typing import Any

import numpy as np
import torch
import xxhash

from reknit.worker.process.object_walker import variables, walk

_DEEPEST = 4
_SCRIPTS_DEEPEST = 2
_KINDS = {
    np.random.Generator: "numpy.random.Generator",
    np.random.RandomState: "numpy.random.RandomState",
    random.Random: "random.Random",
    torch.Generator: "torch.Generator",
}


class Own:
    """Random generators that hang on what a script has made: its dataset, say."""

    def __init__(self, **roots: Any) -> None:
        self._roots = roots
        self._found: list[tuple[str, Any]] | None = None

    def seed(self, seed: int) -> None:
        """Give each of them a seed of its own; where all draw from a seed of the slot, nothing depends on who drew."""
        for number, (_, generator) in enumerate(self._known()):
            _seed(generator, (seed + number) & 0x7FFFFFFFFFFFFFFF)

    def look_again(self) -> None:
        """Some are only made when the first sample is fetched."""
        self._found = None

    def _known(self) -> list[tuple[str, Any]]:
        if self._found is None:
            self._found = [one for one in find(self._roots) if not isinstance(one[1], random.SystemRandom)]
        return self._found


def seed_each(generators: Iterable[tuple[str, Any]], seed: int) -> None:
    """Give each of several generators a seed of its own, made of this one and its name."""
    for name, generator in generators:
        _seed(generator, xxhash.xxh3_64_intdigest(name.encode(), seed=seed) >> 1)


def kept_by_script(frame: FrameType | None, tracked: Mapping[str, Any]) -> list[tuple[str, Any]]:
    """Return the generators in a script's variables, or in their attributes, and where they hang; none `tracked`."""
    travels = {id(generator) for _, generator in find(tracked)}
    found = find({"script": variables(frame)}, deepest=_SCRIPTS_DEEPEST)
    return [one for one in found if id(one[1]) not in travels and not isinstance(one[1], random.SystemRandom)]


def find(roots: Mapping[str, Any], deepest: int = _DEEPEST) -> list[tuple[str, Any]]:
    """Return generators and where they hang, in words, such as `the dataset's own.rng (numpy.random.Generator)`.

    `deepest`: attributes of attributes, so many times.
    """
    found = []
    for root, path, value in walk(roots, deepest, lambda one: not isinstance(one, tuple(_KINDS))):
        kind = next((said for known, said in _KINDS.items() if isinstance(value, known)), "")
        if kind:
            found.append((f"{root}'s {path} ({kind})" if path else f"{root} ({kind})", value))
    return found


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

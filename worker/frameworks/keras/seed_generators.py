"""Keras's `SeedGenerator`s count their calls, so what they give would depend on which slots a worker has had.

While a model trains they stand still, and give what follows from the seed that the ring has given torch for the slot.
All of them: those of layers, those in a dataset, the global one. Two with the same `seed=` still give the same numbers,
as people count on to flip an image and its mask alike.
"""

from __future__ import annotations

import collections
import contextlib
from collections.abc import Iterator
from typing import Any

import keras
import torch
import xxhash
from keras.src.random import seed_generator

from .replaced import replaced

_calls: collections.Counter[Any] = collections.Counter()
"""Since `begin`, by generator; None stands for all that were given no seed."""


def begin() -> None:
    """Torch was seeded anew: for a slot, a batch, or what comes between two steps."""
    _calls.clear()


def _next(generator: Any, ordered: bool = True) -> Any:  # noqa: ARG001 - as in the library
    own = generator._initial_seed  # noqa: SLF001 - no public name tells whether it was given one
    key = None if own is None else generator
    _calls[key] += 1
    seed = xxhash.xxh3_64_intdigest(f"{torch.initial_seed()}/{own}/{_calls[key]}".encode()) >> 33
    return keras.ops.convert_to_tensor([seed, 0], dtype=generator.state.dtype)


@contextlib.contextmanager
def by_the_ring() -> Iterator[None]:
    """See the module."""
    seed_generator.global_seed_generator()  # made at its first use it would draw from `random`, in any slot
    with replaced(seed_generator.SeedGenerator, "next", _next):
        yield

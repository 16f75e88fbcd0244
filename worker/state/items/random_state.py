"""Saves, restores and compares the states of the global random number generators.

The generators belong to the whole process, so a restore also undoes the draws of other threads.
"""

from __future__ import annotations

import array
import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

import msgspec
import numpy as np
import torch
import xxhash


class RandomState(msgspec.Struct, frozen=True, array_like=True):
    """The states of the generators of Python, NumPy, torch and the rank's accelerator.

    Checkpoints store the fields by position, so a new field must be last and have a default.

    Attributes:
        python: The version, the words and the cached Gaussian of ``random.getstate()``.
        numpy: The state of NumPy's default MT19937 generator: the keys, the position, whether a
            Gaussian is cached, and that Gaussian.
        cpu: The state of torch's generator for the CPU.
        accelerator: Empty if the rank has no accelerator with a generator.
    """

    python: tuple[int, bytes, float | None]
    numpy: tuple[bytes, int, int, float]
    cpu: bytes
    accelerator: bytes = b""


def capture(device: torch.device | None) -> RandomState:
    """Return the states of the global generators, including that of ``device``, if any."""
    version, words, gauss = random.getstate()
    _, keys, position, has_gauss, cached = np.random.get_state()
    return RandomState(
        python=(version, array.array("I", words).tobytes(), gauss),
        numpy=(np.asarray(keys).tobytes(), int(position), int(has_gauss), float(cached)),
        cpu=to_bytes(torch.get_rng_state()),
        accelerator=_accelerator_state(device),
    )


def _accelerator_state(device: torch.device | None) -> bytes:
    if device is None:
        return b""
    backend = torch.get_device_module(device)
    if not hasattr(backend, "get_rng_state"):
        return b""
    return to_bytes(backend.get_rng_state(device))


def restore(state: RandomState, device: torch.device | None) -> None:
    """Restore the global random number generators to the states that :func:`capture` returned.

    The accelerator's generator is unchanged if ``device`` is None, or the state was saved without
    one.
    """
    version, words, gauss = state.python
    random.setstate((version, tuple(array.array("I", words)), gauss))
    keys, position, has_gauss, cached = state.numpy
    np.random.set_state(("MT19937", np.frombuffer(keys, np.uint32), position, has_gauss, cached))
    torch.set_rng_state(from_bytes(state.cpu))
    if state.accelerator and device is not None:
        torch.get_device_module(device).set_rng_state(from_bytes(state.accelerator), device)


@contextmanager
def preserved(device: torch.device | None) -> Iterator[None]:
    """Undo all draws that the enclosed code makes from the global random number generators."""
    before = capture(device)
    try:
        yield
    finally:
        if capture(device) != before:
            restore(before, device)


def digests(*states: RandomState) -> dict[str, int]:
    """Return one digest for each field of :class:`RandomState`, which covers all of ``states``.

    Ranks exchange the digests instead of the much larger states; see :func:`shared_generators`.
    """
    by_name = {}
    for name in RandomState.__struct_fields__:
        sequence = [getattr(state, name) for state in states]
        by_name[name] = xxhash.xxh3_64_intdigest(msgspec.msgpack.encode(sequence))
    return by_name


def shared_generators(by_rank: Sequence[Mapping[str, int]]) -> set[str]:
    """Return the names of the generators whose :func:`digests` are equal on all ranks.

    The script has seeded these generators identically, so a resize must keep them equal across the
    ranks, with :func:`merge`. ``by_rank`` must not be empty.
    """
    shared = set()
    for name, digest in by_rank[0].items():
        if all(other[name] == digest for other in by_rank):
            shared.add(name)
    return shared


def merge(own: RandomState, saved: RandomState, names: Collection[str]) -> RandomState:
    """Return a copy of ``own`` in which the fields ``names`` have the values of ``saved``."""
    return msgspec.structs.replace(own, **{name: getattr(saved, name) for name in names})


def to_bytes(state: torch.Tensor) -> bytes:
    """Convert the state of a torch generator to bytes."""
    return state.numpy().tobytes()


def from_bytes(state: bytes) -> torch.Tensor:
    """Convert bytes to the state of a torch generator."""
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)

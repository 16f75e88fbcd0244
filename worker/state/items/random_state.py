"""Saves, restores and compares the states of the global random number generators."""

from __future__ import annotations

import array
import base64
import json
import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import msgspec
import numpy as np
import torch
import xxhash

from reknit.worker.device.generators import device_state, set_device_state


class RandomState(msgspec.Struct, frozen=True, array_like=True):
    """The states of the generators of Python, NumPy, torch and the rank's accelerator."""

    python: tuple[int, bytes, float | None]
    numpy: str  # JSON, because some bit generators have integers that are too large for msgpack.
    cpu: bytes
    accelerator: bytes = b""


def capture(device: torch.device | None) -> RandomState:
    """Return the states of the global generators, including that of ``device``, if it has one."""
    version, words, gauss = random.getstate()
    return RandomState(
        (version, array.array("I", words).tobytes(), gauss),
        json.dumps(np.random.get_state(legacy=False), default=_encode_array),
        to_bytes(torch.get_rng_state()),
        b"" if device is None else to_bytes(device_state(device)),
    )


def restore(state: RandomState, device: torch.device | None) -> None:
    """Restore the global generators, which also undoes the draws of other threads."""
    version, words, gauss = state.python
    random.setstate((version, tuple(array.array("I", words)), gauss))
    numpy = json.loads(state.numpy, object_hook=_decode_array)
    kind = numpy["bit_generator"]
    if kind != np.random.get_state(legacy=False)["bit_generator"]:  # Training has replaced it.
        np.random.mtrand.set_bit_generator(getattr(np.random, kind)())
    np.random.set_state(numpy)
    torch.set_rng_state(from_bytes(state.cpu))
    if not state.accelerator or not device:
        return
    set_device_state(device, from_bytes(state.accelerator))


def _encode_array(words: Any) -> dict[str, str]:
    return {"dtype": words.dtype.str, "data": base64.b64encode(words).decode()}


def _decode_array(value: dict[str, Any]) -> Any:
    return (
        np.frombuffer(base64.b64decode(value["data"]), value["dtype"])
        if "dtype" in value
        else value
    )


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
    """Return a digest of each generator in all of ``states``, which is cheaper to exchange."""
    return {
        name: xxhash.xxh3_64_intdigest(
            msgspec.msgpack.encode([getattr(state, name) for state in states])
        )
        for name in RandomState.__struct_fields__
    }


def shared_generators(by_rank: Sequence[Mapping[str, int]]) -> set[str]:
    """Return the generators with equal :func:`digests` on all ranks, which a resize keeps equal."""
    return {name for name in by_rank[0] if len({rank[name] for rank in by_rank}) == 1}


def merge(own: RandomState, saved: RandomState, names: Collection[str]) -> RandomState:
    """Return a copy of ``own`` in which the fields ``names`` have the values of ``saved``."""
    return msgspec.structs.replace(own, **{name: getattr(saved, name) for name in names})


def to_bytes(state: torch.Tensor) -> bytes:
    """Convert the state of a torch generator to bytes."""
    return state.numpy().tobytes()


def from_bytes(state: bytes) -> torch.Tensor:
    """Convert bytes to the state of a torch generator."""
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)

"""The rules for the *frozen base*: the weights that all checkpoints of a training share.

A mode proposes the weights that it does not train. They form the base if they are large enough, and
each leaves it with its first change. A file is reused if it has the hash of the bytes to save, so a
wrong selection cannot save a stale value.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping

import torch

from reknit.worker.state.items.items import Items, nested_tensors

# A smaller base saves too little to justify checkpoints that depend on shared files.
_MIN_BYTES = 16 * 1024 * 1024
_MIN_SHARE = 1 / 3


FrozenBase = dict[str, int | None]
"""The checksum of each weight in the base by name, or None before its first comparison."""


def select_base(sizes: Mapping[str, int], frozen: Container[str]) -> list[str]:
    """Return the sorted names of the base, if there is one, given the bytes of all weights."""
    names = sorted(name for name in sizes if name in frozen)
    size = sum(sizes[name] for name in names)
    return names if size >= _MIN_BYTES and size > _MIN_SHARE * sum(sizes.values()) else []


def remove_changed(base: FrozenBase, checksums: Iterable[tuple[str, int]]) -> None:
    """Record each weight's first checksum, and remove the weights whose checksums have changed."""
    for name, checksum in checksums:
        if name in base and base[name] in (None, checksum):
            base[name] = checksum
        else:
            base.pop(name, None)


def live_weights(items: Items) -> Iterator[torch.Tensor]:
    """Yield the script's tensors that can stand in for a damaged base."""
    engines = items.engines()
    for item in items:
        if isinstance(item, torch.nn.Module) or any(item is engine for engine in engines):
            yield from (tensor for _, tensor in nested_tensors(item.state_dict(), ""))

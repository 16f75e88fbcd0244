"""The non-tensor part of a checkpoint's index, which is the same in both modes.

Each item of a ``State`` is stored as a list of its kind and of values in the form of
`non_tensor_codec.py`:

    ["module", state dict, extras]          The extras are what `state_dict()` omits.
    ["object", state dict]                  Also "generator" and "unstarted loader".
    ["value", value]                        Also "declared value", which is restored in place.

The name of an item that reknit adds for itself contains a dot.
"""

from __future__ import annotations

from typing import Any

import msgspec

FORMAT = 2
"""The version in ``Skeleton.format``. It is independent of the version of the manifest."""
RING = "ring.steps"
"""The name of the item that holds what only ring mode needs in order to resume."""


class SavedTensor(msgspec.Struct, frozen=True, array_like=True):
    """Where the data of a tensor is stored."""

    # The global shape of a sharded tensor, and otherwise empty.
    shape: tuple[int, ...]
    # For each shard, its index in `Layout.entries` and its offset in each dimension of the tensor.
    shards: tuple[tuple[int, tuple[int, ...]], ...]
    # The device type.
    device: str = "cpu"
    # Identifies a tensor that was passed to `State` in a container, and is restored in place. With
    # `State(stats=[mean, std])`, it is 0 for `mean` and 1 for `std`. Other tensors have -1.
    declared_index: int = -1
    # The index of the device, relative to that of the worker's first parameter.
    device_offset: int = 0


class SavedOptimizer(msgspec.Struct, frozen=True):
    """What the state dict of an optimizer does not record."""

    # The parameter names in each group, with "" for a parameter outside any module.
    groups: list[list[str]]


class Skeleton(msgspec.Struct, frozen=True, kw_only=True):
    """The items of a ``State``.

    In restart mode, they are those of rank 0, with the shards of all ranks.
    """

    format: int
    tensors: tuple[SavedTensor, ...]
    # The encoded items by name. They refer to `tensors` by index.
    items: dict[str, Any]
    optimizers: dict[str, SavedOptimizer] = {}
    # The modules that are wrapped in DDP.
    parallel: tuple[str, ...] = ()
    # The Hugging Face configuration files of each module.
    configurations: dict[str, dict[str, str]] = {}
    # False if parameters differ between ranks without being DTensors.
    has_all_parameters: bool = True

    @property
    def declared(self) -> dict[str, Any]:
        """The items that the script has declared."""
        return {name: encoded for name, encoded in self.items.items() if "." not in name}

"""Reads the items of a checkpoint of either mode, with placeholders for tensors whose data is copied later."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import torch

from reknit.checkpoint.formats.non_tensor_codec import decode, leaves, parse_dtype
from reknit.checkpoint.formats.state_dicts import read_skeleton
from reknit.checkpoint.restore import CheckpointReader
from reknit.checkpoint.storage import StoragePath
from reknit.checkpoint.tensor_layout import Entry
from reknit.runtime.errors import parsing
from reknit.worker.state import dtensors


class LazyCheckpoint:
    """A checkpoint of which only a few blocks and one tensor are in memory at a time.

    Raises:
        CheckpointError: If a file is missing or damaged.
    """

    def __init__(self, path: StoragePath) -> None:
        self._reader = CheckpointReader(path)
        self._index = self._reader.index
        self.skeleton = read_skeleton(self._index.layout)
        self._placeholders: dict[int, torch.Tensor] = {}
        self._indices: dict[int, int] = {}  # By the ID of a placeholder.

    @parsing("the index of the checkpoint")
    def state_dict(self, name: str) -> Any:
        """Return the state of an item, in which each tensor is a placeholder on the meta device."""
        coded = self.skeleton.items[name][1]
        arrays = {leaf[-1] for _, leaf in leaves(coded, "") if isinstance(leaf, list) and leaf[0] == "N"}
        return decode(coded, lambda i: self.read(self._placeholder(i)) if i in arrays else self._placeholder(i))

    def read(self, placeholder: torch.Tensor) -> torch.Tensor:
        """Return the whole tensor that a placeholder stands for."""
        tensor = torch.empty_like(placeholder, device="cpu")
        self.copy([(tensor, placeholder)])
        return tensor

    def copy(self, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Copy the data of each pair's placeholder into its tensor, which may be a DTensor.

        The blocks are read once and in order, and only if they contain a shard that this rank needs.
        """
        copies = []
        for target, placeholder in pairs:
            own = dtensors.own_block(target)
            for number, offset in self.skeleton.tensors[self._indices[id(placeholder)]].shards:
                entry = self._index.layout.entries[number]
                regions = dtensors.common_region(own, offset or (0,) * len(entry.shape), entry.shape)
                if regions is not None:
                    copies.append((entry, dtensors.local(target).detach(), *regions))
        for entry, target, ours, theirs in sorted(copies, key=lambda one: one[0].offset):
            target[ours].copy_(self._read_entry(entry)[theirs])

    def _placeholder(self, index: int) -> torch.Tensor:
        if index not in self._placeholders:
            saved = self.skeleton.tensors[index]
            entry = self._index.layout.entries[saved.shards[0][0]]
            tensor = torch.empty(saved.shape or entry.shape, dtype=parse_dtype(entry.dtype), device="meta")
            self._placeholders[index], self._indices[id(tensor)] = tensor, index
        return self._placeholders[index]

    def _read_entry(self, entry: Entry) -> torch.Tensor:
        data = bytearray(entry.size)
        self._reader.read(entry.offset, memoryview(data))
        return torch.frombuffer(data, dtype=torch.uint8).view(parse_dtype(entry.dtype)).view(entry.shape)

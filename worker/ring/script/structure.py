"""Detects a change of the modules after which a new process could not load their state."""

from __future__ import annotations

import operator
from typing import TYPE_CHECKING

from reknit._compat.torch_internals import is_persistent, own_buffers, own_parameters

if TYPE_CHECKING:
    import torch

    from reknit.worker.ring.tracked import Tracked

_FORM = operator.attrgetter("shape", "dtype")


class Structure:
    """The parameters and buffers that the script has created before its first step.

    A load can add a buffer to an existing layer or resize it, so neither counts as a change.
    """

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._version = -1
        self._paths = set(tracked.submodules())
        self._rescan()
        self._parameters = self._read_parameters()
        self._buffers = [
            (path, name)
            for path, layer in tracked.layers.items()
            for name, buffer in own_buffers(layer).items()
            if buffer is not None and is_persistent(layer, name)
        ]

    def _rescan(self) -> None:
        if (version := self._tracked.rescan_modules()) == self._version:
            return
        self._version = version
        layers = self._tracked.layers
        self._added = sorted(layers.keys() - self._paths)
        # A tied parameter appears only once, so tying and untying are changes.
        distinct = {
            id(weight): ((path, name), weight)
            for path, layer in layers.items()
            for name, weight in own_parameters(layer).items()
            if weight is not None
        }
        self._weights = dict(distinct.values())

    def _read_parameters(self) -> dict[tuple[str, str], tuple[torch.Size, torch.dtype]]:
        return dict(zip(self._weights, map(_FORM, self._weights.values()), strict=True))

    def find_change(self) -> str:
        """Describe a difference from the initial modules as a clause, if there is one."""
        self._rescan()
        layers = self._tracked.layers
        initial, current = self._parameters, self._read_parameters()
        if current != initial:
            if removed := initial.keys() - current:
                return f"the parameter {'.'.join(min(removed))} was removed or renamed"
            key, _ = min(current.items() - initial.items())
            change = "has changed its shape or dtype" if key in initial else "was added"
            return f"the parameter {'.'.join(key)} {change}"
        for path, name in self._buffers:
            if path not in layers or name not in own_buffers(layers[path]):
                return f"the buffer {path}.{name} was removed"
        for path in self._added:
            if any(is_persistent(layers[path], n) for n in own_buffers(layers[path])):
                return f"the layer {path} was added"
        return ""

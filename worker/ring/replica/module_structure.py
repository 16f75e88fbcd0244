"""Detects cheaply that a script has added, removed or replaced layers or parameters."""

from __future__ import annotations

import itertools
import operator
import weakref
from collections.abc import Iterable, Iterator

import torch

from reknit._compat import torch_internals

_VALUES = operator.methodcaller("values")


class ModuleStructure:
    """A cached list of the submodules and parameters of some root modules."""

    def __init__(self) -> None:
        # All modules as of the latest `rescan`. An empty list forces a new scan.
        self._all_modules: list[torch.nn.Module] = []
        # Their submodules and parameters at that time, which are compared by identity.
        self._children: list[object] = []
        # The parameters that a module has had. An optimizer may keep one after its layer was
        # replaced.
        self._past_parameters: weakref.WeakValueDictionary[int, torch.Tensor] = (
            weakref.WeakValueDictionary()
        )
        self._structure_version = 0

    def invalidate(self) -> None:
        """Force a new scan, because the root modules may have changed."""
        self._all_modules = []

    def rescan(self, roots: Iterable[torch.nn.Module]) -> int:
        """Update the cache if the structure has changed.

        Returns:
            A version that increases when modules or parameters are added or removed.
        """
        if not self._all_modules or self._has_structure_changed():
            self._all_modules = [part for root in roots for part in root.modules()]
            self._children = list(self._iter_children())
            tensors = [child for child in self._children if isinstance(child, torch.Tensor)]
            self._past_parameters.update({id(tensor): tensor for tensor in tensors})
            self._structure_version += 1
        return self._structure_version

    def _has_structure_changed(self) -> bool:
        children = list(self._iter_children())
        if len(children) != len(self._children):
            return True
        return any(map(operator.is_not, children, self._children))

    def _iter_children(self) -> Iterator[object]:
        """Iterate over all submodules and parameters.

        This avoids Python loops, because it runs several times per step.
        """
        dicts = itertools.chain(
            map(torch_internals.own_modules, self._all_modules),
            map(torch_internals.own_parameters, self._all_modules),
        )
        return itertools.chain.from_iterable(map(_VALUES, filter(None, dicts)))

    def buffer_count(self) -> int:
        """Return the number of buffers in the modules that `rescan` last found."""
        owned = filter(None, map(torch_internals.own_buffers, self._all_modules))
        return sum(buffer is not None for buffers in owned for buffer in buffers.values())

    def known_tensor_ids(self) -> set[int]:
        """Return the IDs of all buffers, and of all current and former parameters."""
        tracked_ids = set(self._past_parameters)
        for module in self._all_modules:
            tracked_ids.update(map(id, torch_internals.own_buffers(module).values()))
        return tracked_ids

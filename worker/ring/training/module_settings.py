"""Tracks plain attributes of modules that affect their output, and that a script may change during training.

Examples are the ``p`` of dropout, ``training``, the momentum of batch normalization, and a temperature. They are not in
``state_dict()``, but a worker that joins later has missed the change, so reknit includes them in the training state.

Attributes that change during a forward pass, such as a call counter or the length of a cached mask, are excluded
because they are specific to one worker. The attributes of torch's own modules are never excluded.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import torch

from reknit.runtime import _torch_compat
from reknit.worker.process import script_misuse

_EACH_MODULES = frozenset(vars(torch.nn.Module()))
_PLAIN = (bool, int, float, str, type(None))

Changed = dict[str, dict[str, tuple[Any, Any]]]
"""Maps a module's name and an attribute's name to (value before the first step, current value)."""


class ModuleSettings:
    """Detects which module attributes the script has changed since its first step.

    Args:
        modules: Returns the tracked root modules by name.
        structure: Returns a number that changes whenever modules are added, removed or replaced.
        caches: The names of buffers that the forward pass creates on demand.
    """

    def __init__(
        self, modules: Callable[[], Mapping[str, torch.nn.Module]], structure: Callable[[], int], caches: Container[str]
    ) -> None:
        self._modules = modules
        self._structure = structure
        self._caches = caches
        self._known = -1
        self._built: dict[tuple[str, str], Any] = {}
        self._forwards: set[tuple[str, str]] = set()
        self._watched: list[tuple[str, dict[str, Any], tuple[str, ...], Callable[[Any], Any]]] = []
        self._seen: list[Any] = []

    def begin(self) -> None:
        """Record the initial values of the modules' plain attributes, just before the first step."""
        self._built = {(name, key): value for name, _, key, value in self._all()}

    def before_micro_batches(self) -> None:
        """Record the modules' plain attributes before a step's forward passes, to detect which ones they modify."""
        if self._known != self._structure():
            self._known = self._structure()
            self._watched = []
            for name, module in self._named():
                keys = tuple(key for key in _settings(module) if key != "training")
                if keys and not _is_torch_module(module):
                    self._watched.append((name, vars(module), keys, operator.itemgetter(*keys)))
        self._seen = self._read()

    def after_micro_batches(self) -> None:
        """Exclude from the saved state any module attributes that this step's forward passes have modified."""
        now = self._read()
        if now != self._seen:
            for (name, _, keys, _), was, value in zip(self._watched, self._seen, now, strict=False):
                if was != value:
                    pairs = zip(keys, was, value, strict=True) if len(keys) > 1 else [(keys[0], was, value)]
                    self._forwards |= {(name, key) for key, one, other in pairs if one != other}
        self._seen = now

    def changed(self) -> Changed:
        """Return the module attributes, such as a dropout rate, that the script has changed since the first step."""
        found: Changed = {}
        for name, module, key, value in self._all():
            built = self._built.get((name, key))
            if (type(value) is not type(built) or value != built) and self._is_the_scripts(name, module, key):
                found.setdefault(name, {})[key] = (built, value)
        return found

    def take(self, changed: Mapping[str, Mapping[str, Iterable[Any]]]) -> None:
        """Apply saved changes to module attributes, except where this script sets a different initial value."""
        for name in changed.keys() - dict(self._named()).keys():  # Earlier versions also saved untracked modules.
            settings = ", ".join(changed[name])
            script_misuse.warn_once(
                f"settings {name}", f"{name} is not tracked, so its settings are not restored: {settings}"
            )
        for name, module in self._named():
            saved = {key: tuple(both) for key, both in changed.get(name, {}).items()}
            for key in {*saved, *_settings(module)}:
                built = self._built.get((name, key))
                initial, value = saved.get(key, (built, built))
                if initial == built and vars(module).get(key) != value and self._is_the_scripts(name, module, key):
                    setattr(module, key, value)
        self._seen = self._read()

    def _named(self) -> Iterator[tuple[str, torch.nn.Module]]:
        for root, top in self._modules().items():
            for path, module in top.named_modules():
                yield f"{root}.{path}" if path else root, module

    def _all(self) -> Iterator[tuple[str, torch.nn.Module, str, Any]]:
        for name, module in self._named():
            for key in _settings(module):
                yield name, module, key, vars(module)[key]

    def _read(self) -> list[Any]:
        try:
            return [read(held) for _, held, _, read in self._watched]
        except KeyError:  # The script has deleted an attribute.
            self._known = -1
            return []

    def _is_the_scripts(self, name: str, module: torch.nn.Module, key: str) -> bool:
        """Return whether a module attribute can be copied to other workers.

        Attributes that the forward pass modifies, or that may describe a cached tensor, are specific to one worker.
        """
        if key == "training" or _is_torch_module(module):
            return True
        kept = any(isinstance(value, torch.Tensor) for value in vars(module).values()) or any(
            f"{name}.{buffer}" in self._caches for buffer in _torch_compat.own_buffers(module)
        )
        return not kept and (name, key) not in self._forwards


def _settings(module: torch.nn.Module) -> list[str]:
    return [
        key
        for key, value in vars(module).items()
        if type(value) in _PLAIN and (key == "training" or key not in _EACH_MODULES)
    ]


def _is_torch_module(module: torch.nn.Module) -> bool:
    return type(module).__module__.partition(".")[0] == "torch"

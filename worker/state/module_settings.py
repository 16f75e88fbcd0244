"""Plain values on modules that steer what these compute, and that a script may change in mid run.

Dropout's `p`, `training`, the momentum of a batch norm, the label smoothing of a loss, a temperature: no `state_dict`
has them, since a script that is run from its beginning sets them again. A worker that joins later has not been there
when they were changed, so they belong to the state.

What changes while micro-batches are computed is left alone: it is forward's own, such as a count of its calls or the
length of a mask that it keeps, and says nothing on another worker. Settings of torch's own modules are never that.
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
"""Module -> setting -> what it was when the steps began, and what it is."""


class ModuleSettings:
    """Knows which settings the script has changed since its steps began.

    `modules` gives name -> root, and is asked again when the number that `structure` gives has changed; `caches` are
    names of buffers that forward makes as it needs them.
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
        """The script has made everything: its steps begin."""
        self._built = {(name, key): value for name, _, key, value in self._all()}

    def before_micro_batches(self) -> None:
        """From here on forward may change its own."""
        if self._known != self._structure():
            self._known = self._structure()
            self._watched = []
            for name, module in self._named():
                keys = tuple(key for key in _settings(module) if key != "training")
                if keys and not _is_torchs(module):
                    self._watched.append((name, vars(module), keys, operator.itemgetter(*keys)))
        self._seen = self._read()

    def after_micro_batches(self) -> None:
        """What has changed since `before_micro_batches` is forward's own; takes a microsecond a module."""
        now = self._read()
        if now != self._seen:
            for (name, _, keys, _), was, value in zip(self._watched, self._seen, now, strict=False):
                if was != value:
                    pairs = zip(keys, was, value, strict=True) if len(keys) > 1 else [(keys[0], was, value)]
                    self._forwards |= {(name, key) for key, one, other in pairs if one != other}
        self._seen = now

    def changed(self) -> Changed:
        """What a worker that was not there must be told."""
        found: Changed = {}
        for name, module, key, value in self._all():
            built = self._built.get((name, key))
            if (type(value) is not type(built) or value != built) and self._is_the_scripts(name, module, key):
                found.setdefault(name, {})[key] = (built, value)
        return found

    def take(self, changed: Mapping[str, Mapping[str, Iterable[Any]]]) -> None:
        """Have the settings that the run has, but where this script began otherwise: that is so on purpose."""
        for name in changed.keys() - dict(self._named()).keys():  # Earlier versions also saved untracked modules.
            settings = ", ".join(changed[name])
            script_misuse.tell(
                f"settings {name}", f"{name} is not tracked, so its settings are not restored: {settings}"
            )
        for name, module in self._named():
            theirs = {key: tuple(both) for key, both in changed.get(name, {}).items()}
            for key in {*theirs, *_settings(module)}:
                built = self._built.get((name, key))
                began, value = theirs.get(key, (built, built))
                if began == built and vars(module).get(key) != value and self._is_the_scripts(name, module, key):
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
        except KeyError:  # the script has deleted one
            self._known = -1
            return []

    def _is_the_scripts(self, name: str, module: torch.nn.Module, key: str) -> bool:
        """True if the value says the same on another worker; one beside a tensor that forward keeps may describe it."""
        if key == "training" or _is_torchs(module):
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


def _is_torchs(module: torch.nn.Module) -> bool:
    return type(module).__module__.partition(".")[0] == "torch"

"""Warns about attributes of the user's Trainer, module and callback classes that change but are not saved."""

from __future__ import annotations

import dis
import functools
from collections.abc import Callable, Collection, Mapping
from types import FunctionType, SimpleNamespace
from typing import Any

import torch

from reknit.runtime.formatting import some
from reknit.worker.process import script_misuse
from reknit.worker.process.object_walker import is_user_class
from reknit.worker.state.tracked import Tracked
from reknit.worker.training.untracked_state import MAX_NAMES, ChangeDetector, is_check_due, warn_not_restored


class AttributeCheck:
    """Names the attributes of user classes that change during training and are in no saved state.

    The Trainers track this object as ``own``. Earlier versions saved the attributes themselves under that name, so
    their checkpoints still load, with a warning.

    Args:
        objects: Returns the objects to check, by name. Instances of a library's classes are skipped.
        saved_names: Returns the keys of the state that an object saves through its framework's API.
        tracked: The tracked objects.
        hint: Tells the user how to save an attribute with this framework.
    """

    def __init__(
        self,
        objects: Callable[[], Mapping[str, Any]],
        saved_names: Callable[[Any], Collection[str]],
        tracked: Tracked,
        hint: str,
    ) -> None:
        self._objects, self._saved_names, self._tracked, self._hint = objects, saved_names, tracked, hint
        self._detector: ChangeDetector | None = None
        self._steps = 0

    def state_dict(self) -> dict[str, Any]:
        """Return an empty state."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Warn about the attributes in a checkpoint of an earlier version."""
        warn_not_restored(state.keys())

    def before_step(self) -> None:
        """Record the attributes before this worker's first step, and compare them before some of the later steps."""
        if self._detector is None:
            self._detector = ChangeDetector(self._attributes(), self._tracked)
        elif is_check_due(self._steps):
            self.check()
        self._steps += 1

    def check(self) -> None:
        """Print a warning if attributes have changed that no earlier warning has named."""
        if self._detector is None:
            return
        saved = [f"{name}.{key}." for name, one in self._user_objects().items() for key in self._saved_names(one)]
        # A private attribute is usually saved under its name without the underscore.
        saved += ["._".join(prefix.split(".", 1)) for prefix in saved]
        changed = self._detector.compare(self._attributes())
        if names := [path for path in changed if not f"{path}.".startswith(tuple(saved))]:
            listed = some(names, MAX_NAMES)
            script_misuse.tell(
                f"attributes {listed}",
                f"these attributes change during training, but no saved state has their names: {listed}. Joining "
                "workers and resumed runs start with their initial values. If the results depend on them, "
                f"{self._hint}",
            )

    def _user_objects(self) -> dict[str, Any]:
        return {name: one for name, one in self._objects().items() if is_user_class(type(one))}

    def _attributes(self) -> dict[str, SimpleNamespace]:
        found = {}
        for name, one in self._user_objects().items():
            inherited = _library_attributes(one.__class__)
            found[name] = SimpleNamespace(**{key: value for key, value in vars(one).items() if key not in inherited})
        return found


def named_callbacks(callbacks: Collection[Any]) -> dict[str, Any]:
    """Return callbacks by the name of their class. Further instances of a class get a number."""
    found: dict[str, Any] = {}
    for position, callback in enumerate(callbacks):
        name = type(callback).__name__
        found[f"{name}#{position}" if name in found else name] = callback
    return found


def state_keys(state: Any) -> list[str]:
    """Return the first component of each key of a state dictionary. Other kinds of state have no keys."""
    return [str(key).partition(".")[0] for key in state] if isinstance(state, Mapping) else []


@functools.cache
def _library_attributes(kind: type) -> frozenset[str]:
    """Return the names of the attributes that the library's base classes of a user class assign."""
    methods = [
        method
        for base in kind.__mro__
        if not is_user_class(base)
        for method in vars(base).values()
        if isinstance(method, FunctionType)
    ]
    modules = vars(torch.nn.Module()) if issubclass(kind, torch.nn.Module) else ()  # It bypasses `__setattr__`.
    return frozenset(modules) | {
        instruction.argval
        for method in methods
        for instruction in dis.get_instructions(method)
        if instruction.opname == "STORE_ATTR"
    }

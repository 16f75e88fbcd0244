"""Warns about attributes of the user's Trainer, module and callback classes that change but are not saved."""

from __future__ import annotations

import dis
import functools
import itertools
from collections.abc import Callable, Collection, Iterator, Mapping
from types import FunctionType, SimpleNamespace
from typing import Any

import torch

from reknit.runtime.formatting import format_names
from reknit.worker.process import script_misuse
from reknit.worker.process.object_walker import is_user_class
from reknit.worker.ring.training.tracked import Tracked
from reknit.worker.ring.training.untracked_state import MAX_NAMES, ChangeDetector, is_check_due, warn_not_restored


class AttributeCheck:
    """Warns about attributes of user-defined classes that change during training but are not checkpointed.

    The Trainers track this object as ``own``. Earlier versions saved the attributes themselves under that name, so
    their checkpoints still load, with a warning.

    Args:
        objects: Returns the objects to check, by name. Instances of a library's classes are skipped.
        saved_names: Returns the keys of the state that an object saves through its framework's API.
        tracked: The objects that were passed to ``ring.track``.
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
        """Return an empty dictionary, because this object only checks attributes and does not save them."""
        return {}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Warn that the user attributes stored in a checkpoint of an earlier reknit version are not restored."""
        warn_not_restored(state.keys())

    def before_step(self) -> None:
        """Periodically check for unsaved changes to user attributes. The first call records their initial values."""
        if self._detector is None:
            self._detector = ChangeDetector(self._attributes(), self._tracked)
        elif is_check_due(self._steps):
            self.check()
        self._steps += 1

    def check(self) -> None:
        """Warn, once per attribute, about attributes of user-defined classes that changed but are not saved."""
        if self._detector is None:
            return
        saved = [f"{name}.{key}." for name, obj in self._user_objects().items() for key in self._saved_names(obj)]
        # A private attribute is usually saved under its name without the underscore.
        saved += ["._".join(prefix.split(".", 1)) for prefix in saved]
        changed = self._detector.compare(self._attributes())
        if names := [path for path in changed if not f"{path}.".startswith(tuple(saved))]:
            listed = format_names(names, MAX_NAMES)
            script_misuse.warn_once(
                f"attributes {listed}",
                f"these attributes change during training, but no saved state has their names: {listed}. Joining "
                "workers and resumed runs start with their initial values. If the results depend on them, "
                f"{self._hint}",
            )

    def _user_objects(self) -> dict[str, Any]:
        return {name: obj for name, obj in self._objects().items() if is_user_class(type(obj))}

    def _attributes(self) -> dict[str, SimpleNamespace]:
        found = {}
        for name, obj in self._user_objects().items():
            inherited = _library_attributes(obj.__class__)
            found[name] = SimpleNamespace(**{key: value for key, value in vars(obj).items() if key not in inherited})
        return found


def named_callbacks(callbacks: Collection[Any]) -> dict[str, Any]:
    """Return a dictionary of callbacks keyed by class name, with a numeric suffix for duplicates."""
    found: dict[str, Any] = {}
    for position, callback in enumerate(callbacks):
        name = type(callback).__name__
        found[f"{name}#{position}" if name in found else name] = callback
    return found


def state_keys(state: Any) -> list[str]:
    """Return the top-level name in each key of a state dict, or an empty list if the state is not a mapping."""
    return [str(key).partition(".")[0] for key in state] if isinstance(state, Mapping) else []


@functools.cache
def _library_attributes(kind: type) -> frozenset[str]:
    """Return the names of the attributes that a user-defined class inherits from library base classes.

    The frameworks change many attributes of their own during training, which the user cannot save, and a comparison of
    values cannot tell which code changed an attribute. This function reads only the libraries' code, never the user's.
    """
    methods = [
        method
        for base in kind.__mro__
        if not is_user_class(base)
        for method in vars(base).values()
        if isinstance(method, FunctionType)
    ]
    modules = vars(torch.nn.Module()) if issubclass(kind, torch.nn.Module) else ()  # It bypasses `__setattr__`.
    return frozenset(modules).union(*map(_assigned_attributes, methods))


def _assigned_attributes(method: FunctionType) -> Iterator[str]:
    """Yield the attributes that a method assigns on ``self``, but not those on other objects such as ``self.state``."""
    instructions = (one for one in dis.get_instructions(method) if one.opname != "EXTENDED_ARG")
    for load, store in itertools.pairwise(instructions):
        # Since Python 3.13, one instruction can load both the value and the object.
        if store.opname == "STORE_ATTR" and load.argrepr.rpartition(", ")[2] == "self":
            yield store.argval

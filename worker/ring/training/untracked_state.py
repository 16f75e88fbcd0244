"""Detects training state that a script has not passed to ``ring.track``.

Only tracked objects are sent to joining workers and saved in checkpoints. This is the only module that inspects the
variables in the script's stack frames. It examines their types and values, but never transfers, seeds or modifies them.
Its only output is an error or a warning.
"""

from __future__ import annotations

import argparse
import collections
import contextlib
import enum
import inspect
import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch
import xxhash
from torch.optim.lr_scheduler import LRScheduler

from reknit.runtime import _torch_compat
from reknit.runtime.errors import UsageError
from reknit.runtime.formatting import format_names
from reknit.worker.process import script_misuse
from reknit.worker.process.object_walker import is_user_class, walk
from reknit.worker.process.script_snapshot import is_user_file
from reknit.worker.ring.data import random_generators

from .hooks import StepHook
from .serializability_check import is_tracked
from .tracked import Tracked

MAX_NAMES = 8
"""The maximum number of variable names that a warning lists."""
TRACK_HINT = "keep such values in a reknit.Values object and pass it to ring.track"
_SCALARS = (type(None), bool, int, float, complex, str, bytes, enum.Enum, np.generic)
_CONTAINERS = (dict, list, tuple, SimpleNamespace, argparse.Namespace)
_MAX_FRAMES = 6
_MAX_HASHED_BYTES = 1 << 16


def _script_variables() -> dict[str, Any]:
    """Return the variables of the script that runs the step loop, or none if one of reknit's Trainers runs it."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__", "").startswith("reknit.worker.ring.training."):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__", "").startswith("reknit."):
        return {}
    found: dict[str, Any] = {}
    for _ in range(_MAX_FRAMES):
        main_globals = frame.f_globals if frame.f_globals.get("__name__") == "__main__" else {}
        for name, value in (*frame.f_locals.items(), *main_globals.items()):
            if not name.startswith("__"):
                found.setdefault(name, value)  # An inner variable hides an outer one.
        if frame.f_code.co_name == "<module>" or frame.f_back is None:
            break
        frame = frame.f_back
    return found


def check_script(tracked: Tracked, *, init_from: bool) -> dict[str, torch.Tensor]:
    """Check that the script tracks its optimizers, and return the untracked parameters that they update."""
    script = _script_variables()
    untracked_parameters = check_optimizers(tracked, script)
    if init_from and (modules := untracked_modules(tracked, script)):
        script_misuse.print_notice(f"--init-from does not change modules that are not tracked: {', '.join(modules)}")
    return untracked_parameters


def check_optimizers(tracked: Tracked, script: Mapping[str, Any]) -> dict[str, torch.Tensor]:
    """Check that the script tracks its gradient scalers, and the optimizers and schedulers of tracked parameters.

    Returns:
        The parameters, by name, of optimizers that update no tracked parameter. Such an optimizer may be left over from
        earlier work, so ``ScriptChecks`` rejects it only if one of these parameters receives a gradient.

    Raises:
        UsageError: If an optimizer, a scheduler or a scaler is not tracked.
    """
    tracked_parameters = {id(parameter) for _, parameter in tracked.parameters()}
    names = {
        id(parameter): f"{path}.{name}"
        for path, module in script.items()
        if isinstance(module, torch.nn.Module)
        for name, parameter in module.named_parameters()
    }
    foreign: dict[str, torch.Tensor] = {}
    missing: dict[str, str] = {}
    for path, value in _named(script, 1, lambda one: not isinstance(one, ModuleType)):
        if not isinstance(value, torch.optim.Optimizer | LRScheduler | torch.amp.GradScaler):
            continue
        optimizer = getattr(value, "optimizer", value)
        if isinstance(value, torch.optim.Optimizer) and optimizer is not value:
            continue  # A wrapper, whose state is that of the optimizer inside it.
        if isinstance(value, torch.amp.GradScaler) and not value.is_enabled():
            continue
        parameters = [p for group in getattr(optimizer, "param_groups", ()) for p in group["params"]]
        if parameters and tracked_parameters.isdisjoint(map(id, parameters)):
            for number, parameter in enumerate(parameters):
                foreign[names.get(id(parameter), f"parameter {number} of {path}")] = parameter
        elif not is_tracked(value, tracked.others.values()):
            missing[path] = type(value).__name__
    if missing:
        listed = ", ".join(f"{path} ({kind})" for path, kind in missing.items())
        arguments = ", ".join(re.sub(r"\W", "_", path) + "=…" for path in missing)
        raise UsageError(
            f"the script does not track {listed}, so joining workers and resumed runs would start with a "
            "different state",
            hint=f"call ring.track({arguments}) before ring.steps, or delete the object if it is not used",
        )
    return foreign


def untracked_modules(tracked: Tracked, script: Mapping[str, Any]) -> list[str]:
    """Return the names of the script's modules that have parameters which no tracked module has."""
    known = {id(parameter) for _, parameter in tracked.parameters()}
    return [
        path
        for path, value in _named(script, 1, _is_user_data)
        if isinstance(value, torch.nn.Module) and not known.issuperset(map(id, value.parameters()))
    ]


class ChangeDetector:
    """Finds the script's variables whose values have changed since the start of training.

    Variables that are first assigned inside the step loop, such as the batch and the loss, are ignored. The comparison
    is shallow, so it can miss a change.

    Args:
        initial: The variables before the first step.
        tracked: The tracked objects. They and their parts are ignored.
    """

    def __init__(self, initial: Mapping[str, Any], tracked: Tracked) -> None:
        self._tracked = tracked
        self._names = set(initial)
        self._initial = self._fingerprints(initial)
        self._changed: set[str] = set()

    def compare(self, current: Mapping[str, Any]) -> list[str]:
        """Record the variables that have changed, and return those that no earlier call has returned."""
        now = self._fingerprints({name: value for name, value in current.items() if name in self._names})
        changed = {path for path, value in now.items() if self._initial.get(path) != value}
        new = [path for path in _drop_nested_paths(changed | self._changed) if path not in self._changed]
        self._changed |= changed
        return new

    @property
    def changed(self) -> list[str]:
        """The names of all script variables that :meth:`compare` has found to change between steps."""
        return _drop_nested_paths(self._changed)

    def _fingerprints(self, values: Mapping[str, Any]) -> dict[str, object]:
        ignored = _tracked_ids(self._tracked)
        found = {}
        for path, value in _named(values, 2, lambda one: id(one) not in ignored and _is_user_data(one)):
            if id(value) not in ignored:
                with contextlib.suppress(RuntimeError, ValueError):  # Lazy, meta and sparse tensors cannot be read.
                    found[path] = _fingerprint(value, ignored)
        return found


class UntrackedVariables(StepHook):
    """Detects script variables that change between steps but were not passed to ``ring.track``.

    If a worker skips steps, because it resumed from a checkpoint or received a peer's state, these variables are
    outdated and the worker prints a warning. Their names are stored in snapshots and checkpoints, so the warning also
    covers variables that changed only during the skipped steps. Workers that skipped no steps report the variables only
    if their results differ from those of their peers. A random number generator that reknit does not reseed is reported
    as soon as the script uses it.
    """

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._detector = ChangeDetector({}, tracked)
        self._generators: dict[str, str] = {}  # The type of each generator that is not reseeded, by its path.
        self._steps_done = self._resumed_step = 0
        self._warned: set[str] = set()

    def start(self) -> None:
        """Record the script's variables before the first step."""
        script, ignored = _script_variables(), _tracked_ids(self._tracked)
        self._detector = ChangeDetector(script, self._tracked)
        self._generators = {
            path: random_generators.kind_of(value)
            for path, value in _named(script, 2, _is_user_data)
            if random_generators.kind_of(value) and id(value) not in ignored
        }

    def after_step(self, _step: int) -> None:
        """Check the script's untracked variables for changes after steps 1, 2, 4, 8 and so on."""
        self._steps_done += 1
        if is_check_due(self._steps_done):
            self.check()

    def generator_names(self) -> list[str]:
        """Return the names of the script's random generators that are not reseeded, for use in error messages."""
        return [f"the script's {path} ({kind})" for path, kind in self._generators.items()]

    def check(self) -> list[str]:
        """Compare the script's variables with their initial values, and return all that are known to change."""
        names = self._detector.compare(_script_variables())
        for path in filter(self._generators.__contains__, names):
            script_misuse.warn_once(
                f"generator {path}",
                f"warning: the script draws from the random generator {path}, which is not tracked, so the results "
                "can depend on the number of workers and on failures. Pass it to ring.track, which reseeds it for "
                "each micro-batch",
            )
        if self._resumed_step > 0:
            self._warn(names)
        return sorted({*self._detector.changed, *self._warned})

    def resumed(self, step: int, changed: Collection[str] = ()) -> None:
        """Record that this worker resumes at `step`, and warn about the untracked variables that are now outdated."""
        self._resumed_step = step
        self._warn([*changed, *self._detector.changed])

    def _warn(self, names: Iterable[str]) -> None:
        if new := sorted(set(names) - self._warned - self._generators.keys()):
            self._warned.update(new)
            listed = format_names(new, MAX_NAMES)
            script_misuse.warn_once(
                f"untracked {listed}",
                f"this worker continues at step {self._resumed_step} with outdated values of untracked variables that "
                f"change between steps: {listed}. If the results depend on them, {TRACK_HINT}",
            )

    def names(self) -> str:
        """Return the names of the untracked variables that are known to change, formatted for a message."""
        return format_names(self._detector.changed, MAX_NAMES)


def is_check_due(steps_done: int) -> bool:
    """Return whether to check the script's variables for changes, which happens after 1, 2, 4, 8, ... steps."""
    return steps_done > 0 and steps_done.bit_count() == 1


def _named(
    roots: Mapping[str, Any], max_depth: int, descend: Callable[[Any], bool] = lambda _value: True
) -> Iterator[tuple[str, Any]]:
    for root, path, value in walk(roots, max_depth, descend):
        yield f"{root}.{path}" if path else root, value


def _drop_nested_paths(paths: Collection[str]) -> list[str]:
    """Return the dotted paths in sorted order, omitting any path whose parent is also listed."""
    return sorted(path for path in paths if not any(path[:n] in paths for n, char in enumerate(path) if char == "."))


def _is_user_data(value: Any) -> bool:
    """Return whether the attributes or items of an object belong to the script, rather than to a library."""
    if isinstance(value, FunctionType):  # Its closure can hold a counter.
        return is_user_file(value.__code__.co_filename)
    return isinstance(value, (*_CONTAINERS, torch.nn.Module)) or is_user_class(type(value))


def _tracked_ids(tracked: Tracked) -> set[int]:
    parts: Iterable[Any] = (
        *tracked.reseeded,
        *tracked.submodules().values(),
        *(place.tensor for place in tracked.places()),
        *(value for _, _, value in walk(tracked.others, 2, lambda one: not type(one).__module__.startswith("reknit."))),
    )
    return {id(part) for part in parts if not isinstance(part, _SCALARS)}


def _fingerprint(value: Any, ignored: Collection[int]) -> object:  # noqa: PLR0911 - One return per type.
    """Return a small value that usually changes when the object changes. It keeps no reference to the object."""
    if isinstance(value, _SCALARS):
        return repr(value)
    if isinstance(value, torch.Tensor):
        # An update through `.data` does not increment the version, so one element is sampled as well.
        sample = value.detach()[tuple(size // 2 for size in value.shape)].item() if value.numel() else None
        return _torch_compat.tensor_version(value), repr(sample)
    if isinstance(value, torch.nn.Module):
        tensors = (*value.parameters(), *value.buffers())
        return [_fingerprint(tensor, ignored) for tensor in tensors if id(tensor) not in ignored]
    if isinstance(value, np.ndarray):
        return xxhash.xxh3_64_intdigest(value.tobytes()) if value.nbytes <= _MAX_HASHED_BYTES else id(value)
    if random_generators.is_seedable(value):
        return random_generators.state_digest(value)
    if isinstance(value, collections.deque):
        return len(value), _fingerprint(value[-1], ignored) if value else None
    if isinstance(value, dict | list | tuple | set):
        return len(value)
    return type(value)

"""What a script carries from step to step and trains by (`carried_slice`): it has to be the same in all processes.

A worker has one set of variables for all the processes that it stands for. So a running mean of each one's own losses
is refused. What is the same in all of them goes along to who comes later, also where `script_variables` does not look:
arrays, closures, `__slots__`, attributes of modules, classes, functions and of a library's objects.
"""

from __future__ import annotations

import copy
import dataclasses
import sys
from collections.abc import Iterable
from types import CellType, FrameType, FunctionType, MemberDescriptorType
from typing import Any

import numpy as np
import torch

from reknit.core import log
from reknit.core.errors import StateError
from reknit.worker.process import script_misuse
from reknit.worker.script import resolve_objects, value_snapshot
from reknit.worker.script.expression_flow import TRAINERS
from reknit.worker.script.resolve_objects import Variable
from reknit.worker.torchrun_script.loops.loop_steering import Around

from . import array_changes
from .array_changes import FirstContents
from .carried_slice import CarriedSlice, Source, Suspect
from .table_aliases import is_array

_log = log.get("script")
_EVERY = 100
"""Later in a run, the first few of so many steps are looked at, and only what is made of batches."""
_MANY = 1000
"""Items of a list or a table up to which arrays are sought in it."""
_NO_VALUES = sys.stdlib_module_names | {"torch", "numpy", "accelerate", "reknit", "tqdm"}
_NOT_WALKED = (torch.nn.Module, CellType, FunctionType, type)
_RESTART = "or start the script with `reknit run --restart`"


@dataclasses.dataclass(slots=True)
class _Watched:
    suspect: Suspect
    mark: object  # when the step began
    number: float | None = None
    slots: set[object] = dataclasses.field(default_factory=set)  # marks behind each of the step's
    changes: set[object] = dataclasses.field(default_factory=set)  # from step to step
    moves: int = 0


class _Item(Variable):
    def get(self) -> Any:
        return self.holder[self.name]

    def set(self, value: Any) -> None:
        self.holder[self.name] = value


class CarriedValues:
    """See the module; made in the first round of the loop `at`, for `size` processes. For the rest see `CarriedSlice`.

    Attributes:
        watched: if there are none, `step_begins` and `slot_ends` need not be called.
        frame: where the script goes through its batches.
    """

    def __init__(self, at: Around, source: Source, *, size: int, draws: bool) -> None:
        self.frame = at.frame
        self.watched: list[_Watched] = []
        self._iterators: tuple[Variable, ...] = ()
        self._variables: dict[str, Variable] = {}
        self._arrays: dict[str, FirstContents] = {}
        self._step = -1
        try:
            found = CarriedSlice(at.frame, at.place.first, source)
            for one in found.suspects():
                if size > 1 or not (one.of_batch or one.unseen):
                    self.watched.append(_Watched(one, self._note(one.variable.path, one.variable.get())))
            self._iterators = found.iterators()
            self._variables = {one.path: one for one in _opened(found.steering_variables(draws=draws))}
        except Exception as error:  # noqa: BLE001 - scripts hold anything; nobody's training ends because it is odd
            _log.debug("the script was not looked through", exc_info=error)
            script_misuse.tell("unread", "what the loop keeps from step to step was not found out: audits alone see it")
        self._first = {path: self._note(path, value) for path, value in self._values().items()}

    def first_step(self, step: int) -> None:
        """This worker begins here. Raises UsageError: the training goes by an iterator, which cannot travel."""
        self._step = -1 if step else 0
        for one in self._iterators:
            text = f"the training goes by next({one.name}), and a worker that comes later would begin that anew"
            script_misuse.refuse(step, one.path, text, hint=f"compute it from the number of the step, {_RESTART}")

    def steers(self, one: Variable) -> bool:
        """True if the training may go by this variable."""
        named = (self._here(other) for other in self._variables.values() if other.name == one.name)
        return any(other.holder is one.holder for other in named)

    def slot_ends(self) -> None:
        """The last gradient of a slot is there."""
        for one in self.watched if self._step >= 0 else ():
            one.slots.add(self._mark(one.suspect.variable.path, self._here(one.suspect.variable).get()))

    def step_begins(self, frame: FrameType, step: int, *, begins_epoch: bool) -> None:
        """The step before is over. Raises UsageError: in the first ones, if it has left what processes differ in."""
        self.frame = frame
        follows, self._step = self._step >= 0, step if step % _EVERY < script_misuse.EARLY else -1
        if step >= script_misuse.EARLY:
            self.watched = [one for one in self.watched if one.suspect.of_batch]
        for one in list(self.watched) if self._step >= 0 else ():
            value = self._here(one.suspect.variable).get()
            mark, number = self._mark(one.suspect.variable.path, value), _number(value)
            if follows and mark is not None and mark != one.mark:
                # Behind the gradient one slot is seen only. But a count of tokens that grows evenly is everybody's.
                one.moves += not begins_epoch
                if number is None:
                    one.changes.add(mark)
                elif one.number is not None and not begins_epoch:
                    one.changes.add(f"{number - one.number:.5g}")
                uneven = one.suspect.of_batch and len(one.changes) > 1
                if len(one.slots) > 1 or uneven or ((one.suspect.lags or one.suspect.unseen) and one.moves > 1):
                    self.watched.remove(one)
                    _refuse(one.suspect, step)
            one.mark, one.number, one.slots = mark, number, set()

    def state_dict(self) -> dict[str, Any]:
        """Path -> how it has changed and its value, or the path of a variable that holds the same array."""
        state: dict[str, Any] = {}
        paths: dict[int, str] = {}
        for path, value in self._values().items():
            if not self._has_changed(path, value):
                continue
            if is_array(value) and paths.setdefault(id(value), path) != path:
                state[path] = ["as", paths[id(value)]]
            else:
                same = path in self._arrays and self._arrays[path].array() is value
                state[path] = ["in place" if same else "anew", value]
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Change them as they were changed elsewhere: others may hold the same array, or the one before."""
        variables = self._with_items()
        for path, (how, value) in state.items():
            if path not in variables and "[" in path:
                raise StateError(
                    f"the training goes by the large array {path}, which was not there when it began",
                    hint=f"make it before the training loop, {_RESTART}",
                )
            if path not in variables:
                continue
            self._first.pop(path, None)
            one = variables[path]
            here = one.get()
            if how == "as":
                one.set(variables[value].get())
            elif how == "in place" and is_array(here) and here.shape == value.shape:
                here[...] = value
            elif isinstance(value, torch.Tensor):
                one.set(value.to(here.device if isinstance(here, torch.Tensor) else value.device, copy=True))
            else:
                one.set(copy.copy(value))

    def _note(self, path: str, value: Any) -> object:
        """Return the mark of what a variable holds at first."""
        if not is_array(value):
            return self._mark(path, value)
        if path not in self._arrays:
            self._arrays[path] = FirstContents(value)
        return self._arrays[path].first

    def _mark(self, path: str, value: Any) -> object:
        """See `value_snapshot.mark`; of arrays of any size."""
        if is_array(value):
            return self._arrays[path].mark(value) if path in self._arrays else array_changes.mark(value)
        return None if isinstance(value, torch.Tensor | np.ndarray) else value_snapshot.mark(value)

    def _has_changed(self, path: str, value: Any) -> bool:
        if is_array(value):
            return path not in self._first or path not in self._arrays or self._arrays[path].differ_from(value)
        return self._mark(path, value) not in (None, self._first.get(path))

    def _values(self) -> dict[str, Any]:
        """Of those that go along in no other way."""
        found = {}
        for path, one in self._with_items().items():
            value, holder = one.get(), one.holder
            hidden = isinstance(holder, _NOT_WALKED) or _is_a_librarys(holder) or _is_a_slot(one)
            if isinstance(value, torch.Tensor):
                goes = hidden or (isinstance(holder, FrameType | dict) and value.numel() > 64)
            else:
                goes = is_array(value) or (hidden and isinstance(value, int | float) and one.name != "training")
            if goes or (isinstance(value, np.number) and value.dtype != np.float64):
                found[path] = value
        return found

    def _with_items(self) -> dict[str, Variable]:
        """The variables, and the arrays in those that hold too much to go along as a whole."""
        found = {path: self._here(one) for path, one in self._variables.items()}
        for one in list(found.values()):
            items = list(_arrays_in(one))
            if sum(item.get().nbytes for item in items) > value_snapshot.MOST_BYTES:
                found |= {item.path: item for item in items}
        return found

    def _here(self, one: Variable) -> Variable:
        """The same variable in the present call of its function."""
        frame = self.frame if isinstance(one.holder, FrameType) else None
        while frame is not None and frame.f_code is not one.holder.f_code:
            frame = frame.f_back
        return one if frame is None else Variable(one.path, frame, one.name)


def _refuse(suspect: Suspect, step: int) -> None:
    path = suspect.variable.path
    if suspect.unseen:
        text = f"the training goes by {path}, which changes from step to step, and the source does not show by what"
        script_misuse.tell(path, f"{text}. It must be the same in all processes: see to that, {_RESTART}")
        return
    if suspect.of_batch:
        text = f"{path} is made of each process's own batches, and a worker has one for all that it stands for"
        hint = f"make it of what all processes have (all_reduce before loss.backward()), {_RESTART}"
    else:
        text = f"{path} depends on how many batches a worker has had, or on which"
        hint = f"count in a variable of the training loop's body, and compute it from that; {_RESTART}"
    if suspect.later:  # under torchrun the processes would part there, so mostly it is a way that is never gone
        script_misuse.tell(path, f"{text}. If the training goes by it behind the loop, {hint}")
    else:
        script_misuse.refuse(step, path, f"the training goes by what earlier steps have left: {text}", hint=hint)


def _arrays_in(one: Variable, depth: int = 3) -> Iterable[Variable]:
    held = one.get()
    if depth and isinstance(held, dict | list | tuple) and len(held) <= _MANY:
        for key, value in list(held.items() if isinstance(held, dict) else enumerate(held)):
            if isinstance(value, np.ndarray | dict | list | tuple):
                item = _Item(f"{one.path}[{key!r}]", held, key)
                yield from [item] if is_array(value) else _arrays_in(item, depth - 1)


def _opened(variables: Iterable[Variable]) -> Iterable[Variable]:
    """They, and the attributes of a library's objects in them: no source tells which of those steer."""
    for one in variables:
        yield one
        if _is_a_librarys(held := one.get()) and not isinstance(held, torch.nn.Module):
            attributes = getattr(held, "__dict__", {}).items()  # a private flag may say that a cache is filled
            names = [name for name, value in attributes if not (isinstance(value, bool) and name.startswith("_"))]
            yield from (Variable(f"{one.path}.{name}", held, name) for name in names)


def _is_a_slot(one: Variable) -> bool:
    return isinstance(getattr(type(one.holder), one.name, None), MemberDescriptorType)


def _is_a_librarys(one: Any) -> bool:
    known = type(one).__module__.partition(".")[0] in _NO_VALUES or isinstance(one, (*TRAINERS, type))
    return not known and resolve_objects.is_a_librarys(type(one))


def _number(value: Any) -> float | None:
    single = isinstance(value, int | float | np.number) or (is_array(value) and set(value.shape) <= {1})
    return float(value.item() if is_array(value) else value) if single else None

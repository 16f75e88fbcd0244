"""What belongs to the state of an unchanged script's run: nobody has named it, so it is found.

Models that are trained, optimizers, schedulers and scalers are noted when the script makes them. What follows the model
(an average of its weights, a teacher) hangs in the script's variables: a module, or tensors in a table of its own.
"""

from __future__ import annotations

import re
import weakref
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch

from reknit.core.errors import UsageError
from reknit.worker.script import value_snapshot
from reknit.worker.state.value_bytes import from_bytes, to_bytes
from reknit.worker.torchrun_script.distributed_model import SteeredModel

from . import script_variables
from .array_changes import FirstContents
from .carried_values import CarriedValues

_Covers = Callable[[FrameType | None], Callable[[str, torch.Tensor], bool]]
_HUGE = 256 << 20
"""Bytes of a tensor that is too large for an index."""
_NO_NAME = re.compile(r"\W+")


class Made:
    """Notes objects of some kinds when their `__init__` is called, in that order."""

    def __init__(self) -> None:
        self.objects: list[Any] = []

    def listen(self, *kinds: type) -> None:
        """From now on."""
        for kind in kinds:
            plain = vars(kind)["__init__"]

            def noted(one: Any, *args: Any, _plain: Any = plain, **options: Any) -> None:
                if not any(one is other for other in self.objects):
                    self.objects.append(one)
                _plain(one, *args, **options)

            setattr(kind, "__init__", noted)  # noqa: B010 - mypy is right, and this is what is meant


class LooseTensors:
    """Tensors that the script keeps in tables and attributes, as far as they change: the shadow of an average, say.

    Args:
        frame: where the script goes through its batches; as long as it is there.
        carried: what else goes along.
        late: tells what goes along in another way: see `LateObjects.covers`.
    """

    def __init__(self, frame: FrameType, carried: CarriedValues | None = None, late: _Covers | None = None) -> None:
        self._carried, self._late = carried, late
        self._shapes = {one.shape for model in SteeredModel.made for one in model.parameters()}
        self._frame: FrameType | None = frame
        self._first = {path: _Seen(tensor) for path, _, _, tensor in script_variables.large_tensors(frame)}

    def follow(self, frame: FrameType) -> None:
        """The script is in another call of that function."""
        self._frame = frame
        if self._carried is not None:
            self._carried.frame = frame

    def state_dict(self) -> dict[str, Any]:
        """Path -> tensor of those that have changed."""
        here = script_variables.large_tensors(self._frame)
        carried = self._carried and self._carried.state_dict()
        state: dict[str, Any] = {"carried": carried} if carried else {}
        if self._late is not None and here:
            covers = self._late(self._frame)
            here = [one for one in here if not covers(one[0], one[3])]
        return state | {
            path: tensor.detach() if self._all_have(path, tensor) else to_bytes(tensor.detach(), path)
            for path, _, _, tensor in here
            if path not in self._first or self._first[path].has_changed(tensor)
        }

    def _all_have(self, path: str, tensor: torch.Tensor) -> bool:
        """True if every worker is likely to have a tensor of this size here: a padded batch in a table has its own.

        Several workers write a checkpoint's tensors together; bytes are in its index, which one of them writes.
        """
        like_weights = tensor.is_floating_point() and tensor.shape in self._shapes
        return tensor.nbytes > _HUGE or (path in self._first and (like_weights or self._first[path].tensor() is tensor))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """In place if they fit."""
        if self._carried is not None:
            self._carried.load_state_dict(state.get("carried", {}))
        here = {
            path: (holder, name, tensor) for path, holder, name, tensor in script_variables.large_tensors(self._frame)
        }
        for path, held in state.items():
            if path in here:
                value = from_bytes(held) if isinstance(held, bytes) else held
                holder, name, tensor = here[path]
                if tensor.shape == value.shape and tensor.dtype == value.dtype and not tensor.is_inference():
                    with torch.no_grad():
                        tensor.copy_(value)
                else:
                    holder[name] = value.to(tensor.device)


class _Seen:
    """A tensor as it was; it is not kept alive, and one that takes its place in memory is another one."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor, self._version = weakref.ref(tensor), value_snapshot.version(tensor)
        self._first = FirstContents(tensor) if _is_dense(tensor) else None

    def has_changed(self, tensor: torch.Tensor) -> bool:
        """True if it holds something else: data may have been read again."""
        if self._first is not None and _is_dense(tensor):
            return self._first.differ_from(tensor)
        return self.tensor() is not tensor or value_snapshot.version(tensor) != self._version


def _is_dense(tensor: torch.Tensor) -> bool:
    return tensor.layout == torch.strided and not tensor.is_meta


def name_all(models: list[Any], made: list[Any], found: list[tuple[str, torch.nn.Module]]) -> dict[str, Any]:
    """Names for what is tracked, the same on each worker.

    Args:
        models: wrapped by the script, in the order in which it did so.
        made: optimizers and the like, in their order.
        found: path -> module that hangs in the script's variables.
    """
    named: dict[str, Any] = {}

    def add(name: str, value: Any) -> None:
        number = 1
        while (numbered := name if number == 1 else f"{name}{number}") in named:
            number += 1
        named[numbered] = value

    parts = {id(part) for model in models for part in model.modules()}
    for model in models:
        add("model", model)
    for one in made:
        add(_kind(one), one)
    for path, module in found:
        inside = any(True for _ in module.parameters()) or any(True for _ in module.buffers())
        if id(module) not in parts and inside:
            parts |= {id(part) for part in module.modules()}
            add(_NO_NAME.sub("_", path.rpartition("().")[2]).strip("_") or "module", module)
    held = {id(one) for module in named.values() if isinstance(module, torch.nn.Module) for one in module.parameters()}
    groups = [group for one in made if _kind(one) == "optimizer" for group in getattr(one, "param_groups", ())]
    if bare := [
        one for group in groups for one in group["params"] if id(one) not in held
    ]:  # a learned weight of a loss
        add("parameters", _module_of(bare))
    return named


def _module_of(bare: list[torch.Tensor]) -> torch.nn.Module:
    """Raises UsageError: one of them is a plain tensor, which no module takes as its parameter."""
    for one in bare:
        if not isinstance(one, torch.nn.Parameter):
            raise UsageError(
                f"an optimizer trains a tensor of {tuple(one.shape)} that is no torch.nn.Parameter",
                hint="make it one: torch.nn.Parameter(tensor); or start the script with `reknit run --restart`",
            )
    return torch.nn.ParameterList(bare)


def _kind(one: Any) -> str:
    if isinstance(one, torch.optim.Optimizer):
        return "optimizer"
    return "scaler" if isinstance(one, torch.amp.GradScaler) else "scheduler"

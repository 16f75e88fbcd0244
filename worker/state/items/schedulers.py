"""Finds the schedulers of the declared optimizers, and saves those that are not declared."""

from __future__ import annotations

import collections
import gc
from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from reknit._utils.errors import CONTINUE_HINT, UsageError
from reknit.worker.process.object_walker import reachable

from .capture import serialization_problem
from .frameworks import is_engine, unwrap_optimizer
from .items import Items

_MAX_DEPTH = 5


class Schedulers:
    """The schedulers of one training. Its ``state_dict()`` has only the undeclared ones.

    Args:
        given: The schedulers by name, if a framework knows and saves them.

    Attributes:
        named: Each scheduler that no other one chains. It may be of another library than torch.
        undeclared: Those of ``named`` that no item saves.
        problem: The error for an undeclared scheduler whose state a restart loses, if any.
    """

    def __init__(self, items: Items, given: Mapping[str, Any] | None = None) -> None:
        self.problem: UsageError | None = None
        self.undeclared: dict[str, LRScheduler] = {}
        self.named = _find_held(items.values if given is None else given)
        if given is not None:
            return
        for name, item in items.values.items():
            if isinstance(item, Optimizer) and not self.of(unwrap_optimizer(item)):
                self._adopt(name, _find_referring(item))

    def _adopt(self, optimizer: str, found: list[LRScheduler]) -> None:
        # The order in which they are found differs between processes, so the class is the name.
        counts = collections.Counter(map(type, found))
        for scheduler in found:
            kind = type(scheduler).__name__
            name = f"{optimizer}.{kind}"
            if counts[type(scheduler)] > 1 or serialization_problem(scheduler.state_dict(), name):
                self.problem = UsageError(
                    f"the {kind} of {optimizer} is not declared in the State, so its schedule "
                    "would start again after a restart",
                    hint=f"declare it, as in State(..., scheduler=scheduler); {CONTINUE_HINT}",
                )
            else:
                self.named[name] = self.undeclared[name] = scheduler

    def of(self, optimizer: Optimizer) -> dict[str, Any]:
        """Return the schedulers of one optimizer by name."""
        groups = getattr(optimizer, "param_groups", None)  # Wrappers share this list.
        return {
            name: scheduler
            for name, scheduler in self.named.items()
            if getattr(scheduler.optimizer, "param_groups", None) is groups
        }

    def state_dict(self) -> dict[str, Any]:
        """Return the states of the undeclared schedulers."""
        return {name: self.undeclared[name].state_dict() for name in sorted(self.undeclared)}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        """Restore the undeclared schedulers. One that has no saved state becomes the `problem`."""
        for name, scheduler in self.undeclared.items():
            if name in saved:
                scheduler.load_state_dict(copy_containers(saved[name]))
            else:
                self.problem = UsageError(
                    f"the saved state does not contain {name}, so its schedule would start again; "
                    "no state was lost",
                    hint=f"use the scheduler of the run that saved it; {CONTINUE_HINT}",
                )


def members(scheduler: Any) -> Iterator[LRScheduler]:
    """Yield the schedulers that a scheduler chains, at any depth."""
    for value in vars(scheduler).values():
        for member in value if isinstance(value, list | tuple) else ():
            if isinstance(member, LRScheduler):
                yield member
                yield from members(member)


def copy_containers(value: Any) -> Any:
    """Copy the lists, dicts and tensors in a value, but no other object, such as an optimizer."""
    if isinstance(value, Tensor):
        return value.detach().clone()
    if type(value) is list:
        return [copy_containers(member) for member in value]
    if type(value) is dict:
        return {key: copy_containers(member) for key, member in value.items()}
    return value


def _is_scheduler(value: object) -> bool:
    kind = type(value)  # `isinstance` would run the code of a proxy.
    if issubclass(kind, LRScheduler):
        return hasattr(value, "optimizer")
    # Those of timm and DeepSpeed have no common base class.
    if issubclass(kind, Optimizer | nn.Module) or not hasattr(kind, "step"):
        return False
    is_named_so = kind.__name__.endswith(("Scheduler", "LR", "OneCycle"))
    return is_named_so and "optimizer" in getattr(value, "__dict__", ())


def _find_held(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the schedulers among some items, and inside items that are expected to save them."""
    roots = {
        name: getattr(value, "lr_scheduler", None) if is_engine(value) else value
        for name, value in values.items()
    }

    def descend(value: object) -> bool:
        return not issubclass(type(value), Tensor | nn.Module)

    found = {
        visit.path.removesuffix("."): visit.value
        for visit in reachable(roots, _MAX_DEPTH, descend)
        if _is_scheduler(visit.value)
    }
    chained = {id(member) for scheduler in found.values() for member in members(scheduler)}
    return {name: scheduler for name, scheduler in found.items() if id(scheduler) not in chained}


def _find_referring(optimizer: Optimizer) -> list[LRScheduler]:
    """Search the process for the schedulers of an optimizer that no other one chains.

    Only the references reveal a scheduler. ``ReduceLROnPlateau`` adds no ``initial_lr`` to the
    groups, and a schedule that the script computes from its step may add one.
    """
    referrers = gc.get_referrers(optimizer, unwrap_optimizer(optimizer))
    if attributes := [one for one in referrers if type(one) is dict and "last_epoch" in one]:
        referrers += gc.get_referrers(*attributes)
    found = {id(one): one for one in referrers if issubclass(type(one), LRScheduler)}
    chained = {id(member) for scheduler in found.values() for member in members(scheduler)}
    return [scheduler for key, scheduler in found.items() if key not in chained]

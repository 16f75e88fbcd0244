"""What an optimizer needs besides tensors: its groups, the order of its parameters, and the types of its moments."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterable, Iterator
from typing import Any

import torch

from reknit.runtime.errors import StateError

from .tracked import Tracked


def regroup(tracked: Tracked, name: str, optimizer: torch.optim.Optimizer, groups: list[list[str]]) -> None:
    """Give the optimizer the groups that it has in the run by now."""
    if tracked.groups()[name] == groups:
        return
    parameters = {place.name: place.tensor for place in tracked.places() if place.kind == "parameter"}
    missing = next((parameter for group in groups for parameter in group if parameter not in parameters), None)
    if missing is not None:
        raise StateError(f"{name} updates {missing or 'a tensor that is in no module any more'} in the run, not here")
    del optimizer.param_groups[len(groups) :]
    for group in optimizer.param_groups:
        group["params"] = []
    for number, members in enumerate(groups):
        tensors = [parameters[parameter] for parameter in members]
        if number < len(optimizer.param_groups):
            optimizer.param_groups[number]["params"] = tensors
        else:
            optimizer.add_param_group({"params": tensors})


@contextlib.contextmanager
def added_already(objects: Iterable[object]) -> Iterator[None]:
    """A script does once more what led to this state: optimizers among the objects pass over groups that they have."""
    optimizers = [one for one in objects if isinstance(one, torch.optim.Optimizer)]
    for optimizer in optimizers:
        vars(optimizer)["add_param_group"] = functools.partial(_add_unless_there, optimizer)
    try:
        yield
    finally:
        for optimizer in optimizers:
            vars(optimizer).pop("add_param_group", None)


def _add_unless_there(optimizer: torch.optim.Optimizer, group: dict[str, Any]) -> None:
    given = group["params"]
    group["params"] = given = [given] if isinstance(given, torch.Tensor) else list(given)
    tensors = [one[1] if isinstance(one, tuple) else one for one in given]  # some come with their names
    there = {id(parameter) for one in optimizer.param_groups for parameter in one["params"]}
    if not tensors or not there.issuperset(map(id, tensors)):
        type(optimizer).add_param_group(optimizer, group)


def alike(one: list[list[str]], other: list[list[str]]) -> bool:
    """True if two optimizers were made with the same groups; one made of a `set` has another order in each process."""
    return [sorted(group) for group in one] == [sorted(group) for group in other]


def check_order(name: str, saved: list[list[str]], here: list[list[str]]) -> None:
    """An optimizer's state is known by its parameters' order only: it must be the same one."""
    then, now = ([parameter for group in groups for parameter in group] for groups in (saved, here))
    if then != now and len(then) == len(now):
        first = next((a, b) for a, b in zip(then, now, strict=True) if a != b)
        raise StateError(
            f"{name} updates its parameters in another order here: {first[1] or 'a tensor'} where the state has "
            f"{first[0] or 'a tensor'}",
            hint="make the optimizer's groups as the run did that the state is of",
        )


def load_object(name: str, other: Any, value: Any) -> None:
    """Give an object its state back. Raises StateError: it does not take it."""
    try:
        other.load_state_dict(value)
    except Exception as error:  # the user's own method: whatever it raises, the state did not fit
        raise StateError(f"{name} did not take its state ({type(error).__name__}: {error})") from error
    if isinstance(other, torch.optim.Optimizer):
        _restore_optimizer_tensors(other, value)


def _restore_optimizer_tensors(optimizer: torch.optim.Optimizer, saved: dict[str, Any]) -> None:
    # Optimizer.load_state_dict casts floating state to the parameter's dtype: fp32 moments of a bf16 parameter would
    # lose their low bits, so those tensors are put back as they were. And they are saved contiguous, but a fused
    # optimizer pairs them with a channels_last parameter by their place in memory.
    numbers = [number for group in saved["param_groups"] for number in group["params"]]
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    for number, parameter in zip(numbers, parameters, strict=True):
        state = optimizer.state.get(parameter)
        for key, value in saved["state"].get(number, {}).items():
            if state is None or not isinstance(value, torch.Tensor):
                continue
            now = state.get(key)
            if isinstance(now, torch.Tensor) and now.dtype != value.dtype:
                state[key] = now = value.to(now.device)
            if isinstance(now, torch.Tensor) and now.shape == parameter.shape and not parameter.is_contiguous():
                state[key] = torch.empty_like(parameter, dtype=now.dtype, device=now.device).copy_(now)

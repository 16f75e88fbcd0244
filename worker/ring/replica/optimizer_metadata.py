"""Restores and checks an optimizer's parameter groups, which ``load_state_dict`` does not.

Groups are lists of parameter names. A tensor that belongs to no module has an empty name.
"""

from __future__ import annotations

import torch

from reknit._utils.errors import StateError

from .tracked import Tracked


def regroup(
    tracked: Tracked, name: str, optimizer: torch.optim.Optimizer, groups: list[list[str]]
) -> None:
    """Change the optimizer's parameter groups to ``groups``, which lists the parameters' names."""
    if tracked.groups()[name] == groups:
        return

    parameters = {
        place.name: place.tensor
        for place in tracked.tensor_locations()
        if place.kind == "parameter"
    }
    for parameter in _flatten(groups):
        if parameter not in parameters:
            missing = parameter or "a tensor that is no longer in any module"
            raise StateError(
                f"in the saved state, {name} updates {missing}, which this worker does not have"
            )

    del optimizer.param_groups[len(groups) :]
    for group in optimizer.param_groups:
        group["params"] = []
    for number, members in enumerate(groups):
        tensors = [parameters[parameter] for parameter in members]
        if number < len(optimizer.param_groups):
            optimizer.param_groups[number]["params"] = tensors
        else:
            optimizer.add_param_group({"params": tensors})


def has_same_groups(left: list[list[str]], right: list[list[str]]) -> bool:
    """Return whether two optimizers have the same groups, ignoring the order within each."""
    return [sorted(group) for group in left] == [sorted(group) for group in right]


def check_order(name: str, saved: list[list[str]], current: list[list[str]]) -> None:
    """Raise `StateError` if an optimizer's parameters are not in their saved order."""
    saved_names = _flatten(saved)
    current_names = _flatten(current)
    if len(saved_names) != len(current_names):
        return  # Loading the state reports this mismatch.

    for expected, actual in zip(saved_names, current_names, strict=True):
        if expected == actual:
            continue
        raise StateError(
            f"the parameters of {name} are in a different order than in the saved state: found "
            f"{actual or 'a tensor'}, expected {expected or 'a tensor'}",
            hint=(
                "create the optimizer's parameter groups in the same order as the run that saved "
                "the state"
            ),
        )


def _flatten(groups: list[list[str]]) -> list[str]:
    return [parameter for group in groups for parameter in group]

"""Restores the parts of an optimizer's state that ``load_state_dict`` does not: its groups and their order."""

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
        place.name: place.tensor for place in tracked.places() if place.kind == "parameter"
    }
    missing = next(
        (parameter for group in groups for parameter in group if parameter not in parameters), None
    )
    if missing is not None:
        raise StateError(
            f"in the saved state, {name} updates "
            f"{missing or 'a tensor that is no longer in any module'}, which this worker does not "
            "have"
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


def has_same_groups(one: list[list[str]], other: list[list[str]]) -> bool:
    """Return whether two optimizers have the same parameter groups, ignoring the order within each group."""
    return [sorted(group) for group in one] == [sorted(group) for group in other]


def check_order(name: str, saved: list[list[str]], here: list[list[str]]) -> None:
    """Raise `StateError` if an optimizer's parameters are in a different order than in the saved state."""
    then, now = ([parameter for group in groups for parameter in group] for groups in (saved, here))
    if then != now and len(then) == len(now):
        first = next((a, b) for a, b in zip(then, now, strict=True) if a != b)
        raise StateError(
            f"the parameters of {name} are in a different order than in the saved state: found "
            f"{first[1] or 'a tensor'}, expected {first[0] or 'a tensor'}",
            hint=(
                "create the optimizer's parameter groups in the same order as the run that saved "
                "the state"
            ),
        )

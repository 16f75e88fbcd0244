"""Optimizers, schedulers and scalers that a script holds and has not tracked.

Nobody means to leave out a scheduler: who comes later would go on with another rate. So what steps with something that
is tracked is tracked too. Something else that is stepped, a loss with weights of its own, say, would be trained by each
worker for itself: `LoopCheck` refuses it once it has a gradient.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from types import FrameType
from typing import Any

import torch

from reknit.worker.data.variables_in_scope import walk
from reknit.worker.state.serializability_check import belongs, why_not
from reknit.worker.state.tracked import Tracked

from .expression_flow import TRAINERS

_ON_THE_WAY = ("reknit.worker.training", "reknit.worker.training")


def track(tracked: Tracked, seen: Mapping[str, Any], frame: FrameType | None) -> dict[str, torch.Tensor]:
    """Track them, if it is the script itself that asks for its steps, and no trainer that knows what it has.

    Args:
        tracked: the tracked objects.
        seen: variables of the script.
        frame: where `ring.steps` is on its way.

    Returns:
        Parameters that an optimizer has and no tracked module, by name.
    """
    while frame is not None and frame.f_globals.get("__name__", "").startswith(_ON_THE_WAY):
        frame = frame.f_back
    if frame is None or frame.f_globals.get("__name__", "").startswith("reknit."):
        return {}
    ours = {id(parameter) for _, parameter in tracked.parameters()}
    found = [(path, one) for _, path, one in walk({"": seen}, 2) if isinstance(one, TRAINERS)]
    names = {
        id(parameter): f"{path}.{name}"
        for path, module in seen.items()
        if isinstance(module, torch.nn.Module)
        for name, parameter in module.named_parameters()
    }
    strangers: dict[str, torch.Tensor] = {}
    for path, one in sorted(found, key=lambda item: not isinstance(item[1], torch.optim.Optimizer)):
        stepped = getattr(one, "optimizer", one)  # a scheduler has one
        parameters = [p for group in getattr(stepped, "param_groups", ()) for p in group["params"]]
        name = re.sub(r"\W", "_", path)
        if stepped is not one and isinstance(one, torch.optim.Optimizer):
            continue  # something around another one, which is found as well
        if parameters and ours.isdisjoint(map(id, parameters)):
            strangers |= {names.get(id(p), f"parameter {n} of {path}"): p for n, p in enumerate(parameters)}
        elif name not in tracked.objects and not belongs(one, tracked.others.values()) and not why_not(name, one):
            tracked.add(**{name: one})
            tracked.found.add(name)
    return strangers

"""Detects optimizers that update tracked parameters, but are missing from the ``State``."""

from __future__ import annotations

from collections.abc import Callable, Iterable

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook

from reknit._utils.errors import UsageError
from reknit.worker.process.object_walker import walk

from .tracked import Tracked

# Bounds the cost of `is_tracked`. An object behind more attributes or items counts as untracked.
_SEARCH_DEPTH = 4
UNSAVABLE_CONSEQUENCE = "so no checkpoint can be written, and no worker can join or be replaced"


class UntrackedOptimizerCheck:
    """Inspects every optimizer of the process through a global hook, until `close` is called.

    Args:
        warn: Called with a warning if an untracked optimizer starts in the middle of the run.
    """

    def __init__(self, tracked: Tracked, warn: Callable[[str], None]) -> None:
        self._tracked = tracked
        self._warn = warn
        self._steps = 0
        # The value of `_steps` when any optimizer first stepped.
        self._first_optimizer_step = 0
        # The references prevent a new optimizer from reusing the `id()` of an inspected one.
        self._seen_optimizers: dict[int, torch.optim.Optimizer] = {}
        self._hook = register_optimizer_step_post_hook(self._after_optimizer_step)

    def count_step(self) -> None:
        """Record that a step starts."""
        self._steps += 1

    def close(self) -> None:
        """Remove the global optimizer step hook that detects untracked optimizers."""
        self._hook.remove()

    def _after_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Inspect an optimizer after its first step, in case it is untracked.

        An untracked optimizer that runs from the start is an error if it has state. One that starts
        later only causes a warning and prevents saving, so that a run in progress does not fail.
        """
        if id(optimizer) in self._seen_optimizers:
            return
        if not self._seen_optimizers:
            self._first_optimizer_step = self._steps
        self._seen_optimizers[id(optimizer)] = optimizer

        name = self._first_tracked_parameter(optimizer)
        if name is None:
            return
        is_late = self._steps > self._first_optimizer_step
        if not is_late and not _has_state(optimizer):
            return  # Every worker creates an identical optimizer.
        if is_tracked(optimizer, self._tracked.non_modules.values()):
            return

        if not is_late:
            raise UsageError(
                f"the {type(optimizer).__name__} that updates {name} is not tracked, so joining "
                "workers and resumed runs would start with a different state",
                hint="track the optimizer and its scheduler together with the model",
            )
        self._tracked.mark_unresumable(
            f"the {type(optimizer).__name__} that has started to update {name} is not tracked"
        )
        self._warn(
            f"{self._tracked.unresumable_reason}, {UNSAVABLE_CONSEQUENCE}. Create the optimizer "
            "before ring.steps and declare it in the State. It may contain frozen parameters, or "
            "you can add them later with add_param_group"
        )

    def _first_tracked_parameter(self, optimizer: torch.optim.Optimizer) -> str | None:
        names = {id(parameter): name for name, parameter in self._tracked.parameters()}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if id(parameter) in names:
                    return names[id(parameter)]
        return None


def is_tracked(target: object, tracked_objects: Iterable[object]) -> bool:
    """Return whether an object is tracked, or is held by a tracked object that should save it."""
    skipped: tuple[type, ...] = (torch.Tensor, torch.nn.Module)
    if isinstance(target, torch.optim.Optimizer):
        skipped += (LRScheduler,)  # A scheduler refers to its optimizer, but does not save it.
    roots = {str(number): root for number, root in enumerate(tracked_objects)}
    reachable = walk(roots, _SEARCH_DEPTH, lambda value: not isinstance(value, skipped))
    return any(value is target for _, _, value in reachable)


def _has_state(optimizer: torch.optim.Optimizer) -> bool:
    has_scheduler = any("initial_lr" in group for group in optimizer.param_groups)
    return has_scheduler or any(optimizer.state.values())

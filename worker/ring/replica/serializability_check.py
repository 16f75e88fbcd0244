"""Checks during training that the state can still be saved and sent to joining workers.

A ``state_dict`` can gain new values after the initial check. For example, an optimizer creates its
state in its first step. A value that cannot be serialized does not affect the running workers, so
the problem would otherwise go unnoticed until a worker has to be replaced. This module reports it
early with a single warning.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from reknit._utils.errors import StateError, UsageError
from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor
from reknit.worker.process.object_walker import walk
from reknit.worker.state.declared.items import has_state_dict

from .tracked import Tracked

_TIME_BUDGET = 0.002
"""The fraction of the training time that may be spent on the checks."""
_SEARCH_DEPTH = 4
_CONSEQUENCE = "so no checkpoint can be written, and no worker can join or be replaced"


class SerializabilityCheck:
    """Periodically checks that the tracked objects are serializable.

    Use it from the training thread only.

    Args:
        warn: Called with a warning, once for each object that cannot be serialized.
    """

    def __init__(
        self,
        tracked: Tracked,
        warn: Callable[[str], None],
        *,
        clock: Callable[[], float] = time.perf_counter,
    ) -> None:
        # The objects that currently cannot be serialized.
        self._reported: set[str] = set()
        self._tracked = tracked
        self._warn = warn
        self._clock = clock
        # The sizes of the optimizers' groups at the previous check, to detect added parameters.
        self._group_sizes: list[int] = []
        self._steps = 0
        # The value of `_steps` when any optimizer first stepped.
        self._first_optimizer_step = 0
        self._seen_optimizers: dict[int, torch.optim.Optimizer] = {}
        self._hook: RemovableHandle | None = None
        # By item name: when its next check is due, and its `_state_size` at the previous one.
        self._next_check_at: dict[str, float] = {}
        self._state_sizes: dict[str, tuple[int, ...]] = {}

    def listen(self) -> None:
        """Start detecting untracked optimizers that update tracked parameters."""
        self._hook = register_optimizer_step_post_hook(self._after_optimizer_step)

    def close(self) -> None:
        """Remove the global optimizer step hook that detects untracked optimizers."""
        if self._hook is not None:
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
        self._tracked.unresumable_reason = (
            f"the {type(optimizer).__name__} that has started to update {name} is not tracked"
        )
        self._warn(
            f"{self._tracked.unresumable_reason}, {_CONSEQUENCE}. Create the optimizer before "
            "ring.steps and declare it in the State. It may contain frozen parameters, or you "
            "can add them later with add_param_group"
        )

    def _first_tracked_parameter(self, optimizer: torch.optim.Optimizer) -> str | None:
        names = {id(parameter): name for name, parameter in self._tracked.parameters()}
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if id(parameter) in names:
                    return names[id(parameter)]
        return None

    def check(self) -> None:
        """Between two steps, check the tracked objects as far as the time budget allows.

        Raises:
            StateError: If an optimizer updates an untracked tensor, which would differ between
                workers.
        """
        self._steps += 1
        now = self._clock()
        optimizers = self._tracked.optimizers().values()
        sizes = [
            len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups
        ]
        if sizes != self._group_sizes:
            self._group_sizes = sizes
            self._tracked.check()

        items = self._tracked.non_modules | self._tracked.items.plain_values()
        for name, item in items.items():
            size = _state_size(item)
            if size == self._state_sizes.get(name) and now < self._next_check_at.get(name, 0.0):
                continue
            self._state_sizes[name] = size

            started = self._clock()
            problem = serialization_problem(name, item)
            ended = self._clock()
            # Each item gets an equal share of the budget, so a slow one is checked less often.
            self._next_check_at[name] = ended + (ended - started) * len(items) / _TIME_BUDGET

            if problem is None:
                self._reported.discard(name)
            elif name not in self._reported:
                self._warn(f"{problem}, {_CONSEQUENCE}")
                self._reported.add(name)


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


def _state_size(item: Any) -> tuple[int, ...]:
    """Count an optimizer's state entries and groups, to detect cheaply that it has grown."""
    if not isinstance(item, torch.optim.Optimizer):
        return ()
    return len(item.state), len(item.param_groups)


def serialization_problem(name: str, item: Any) -> str | None:
    """Return why an object's state or a plain value cannot be serialized, or None if it can."""

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        return 0

    try:
        state = item.state_dict() if has_state_dict(item) else item
        Encoder(take).encode(state, name)
    except StateError as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - reknit's own call must not fail the script.
        return f"{name}.state_dict() failed ({type(error).__name__}: {error})"
    return None

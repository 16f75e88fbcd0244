"""Checks during training that the state can still be saved and sent to joining workers.

A ``state_dict`` can gain new values after the initial check. For example, an optimizer creates its
state in its first step. A value that cannot be serialized does not affect the running workers, so
the problem would otherwise go unnoticed until a worker has to be replaced. This module reports it
early with a single warning.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import torch

from reknit._utils.errors import StateError
from reknit.checkpoint.codec import Encoder, check_tensor
from reknit.worker.state.items.items import has_state_dict

from .tracked import Tracked
from .untracked_optimizers import UNSAVABLE_CONSEQUENCE

_TIME_BUDGET = 0.002
"""The fraction of the training time that may be spent on the checks."""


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
        # By item name: when its next check is due, and its `_state_size` at the previous one.
        self._next_check_at: dict[str, float] = {}
        self._state_sizes: dict[str, tuple[int, ...]] = {}

    def check(self) -> None:
        """Between two steps, check the tracked objects as far as the time budget allows.

        A new item, or an optimizer whose state has changed in size, is always checked.

        Raises:
            StateError: If an optimizer updates an untracked tensor, which would differ between
                workers.
        """
        now = self._clock()
        optimizers = self._tracked.optimizers().values()
        sizes = [
            len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups
        ]
        if sizes != self._group_sizes:
            self._group_sizes = sizes
            self._tracked.check_optimizer_parameters()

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
                self._warn(f"{problem}, {UNSAVABLE_CONSEQUENCE}")
                self._reported.add(name)


def _state_size(item: Any) -> tuple[int, ...]:
    """Count an optimizer's state entries and groups, to detect cheaply that it has grown."""
    if not isinstance(item, torch.optim.Optimizer):
        return ()
    return len(item.state), len(item.param_groups)


def serialization_problem(name: str, item: Any) -> str | None:
    """Return why an object's state or a plain value cannot be serialized, or None if it can."""

    def on_tensor(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        return 0  # Any tensor index works, because the encoded state is discarded.

    try:
        state = item.state_dict() if has_state_dict(item) else item
        Encoder(on_tensor).encode(state, name)
    except StateError as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - reknit's own call must not fail the script.
        return f"{name}.state_dict() failed ({type(error).__name__}: {error})"
    return None

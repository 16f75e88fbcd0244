"""Checks during training that the tracked state can still be serialized for checkpoints and joining workers.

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

SHARE = 0.002
"""Fraction of the training time that may be spent on checking that the tracked state is
serializable.
"""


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
        # Maps an object's name to the reason why it cannot be serialized.
        self.found: dict[str, str] = {}
        self._tracked = tracked
        self._warn = warn
        self._clock = clock
        self._sizes: list[int] = []
        self._steps = self._first = 0
        self._seen_optimizers: dict[int, torch.optim.Optimizer] = {}
        self._hook: RemovableHandle | None = None
        self._due: dict[str, float] = {}
        self._forms: dict[str, tuple[int, ...]] = {}

    def listen(self) -> None:
        """Start detecting untracked optimizers that update tracked parameters."""
        self._hook = register_optimizer_step_post_hook(self._stepped)

    def close(self) -> None:
        """Remove the global optimizer step hook that detects untracked optimizers."""
        if self._hook is not None:
            self._hook.remove()

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if id(optimizer) in self._seen_optimizers:
            return
        if not self._seen_optimizers:
            self._first = self._steps
        self._seen_optimizers[id(optimizer)] = optimizer
        here = {id(parameter): name for name, parameter in self._tracked.parameters()}
        names = [here.get(id(p), "") for group in optimizer.param_groups for p in group["params"]]
        name = next(filter(None, names), "")
        late = self._steps > self._first
        has_state = any(optimizer.state.values()) or any(
            "initial_lr" in group for group in optimizer.param_groups
        )
        if (
            not name
            or not (late or has_state)
            or is_tracked(optimizer, self._tracked.others.values())
        ):
            return
        if not late:
            raise UsageError(
                f"the {type(optimizer).__name__} that updates {name} is not tracked, so joining "
                "workers and resumed runs would start with a different state",
                hint="track the optimizer and its scheduler together with the model",
            )
        self._tracked.obstacle = (
            f"the {type(optimizer).__name__} that has started to update {name} is not tracked"
        )
        self._warn(
            f"{self._tracked.obstacle}, {_CONSEQUENCE}. Create the optimizer before ring.steps "
            "and declare it in the State. It may contain frozen parameters, or you can add them "
            "later with add_param_group"
        )

    def check(self) -> None:
        """Between two steps, check that the tracked objects are still serializable, within a time budget.

        Raises:
            StateError: If an optimizer updates an untracked tensor, which would differ between
                workers.
        """
        self._steps += 1
        now = self._clock()
        optimizers = [
            o for o in self._tracked.others.values() if isinstance(o, torch.optim.Optimizer)
        ]
        sizes = [
            len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups
        ]
        if sizes != self._sizes:
            self._sizes = sizes
            self._tracked.check()
        checked = self._tracked.others | self._tracked.items.plain_values()
        for name, other in checked.items():
            form = _state_size(other)
            if form == self._forms.get(name) and now < self._due.get(name, 0.0):
                continue
            self._forms[name] = form
            started = self._clock()
            problem = serialization_problem(name, other)
            ended = self._clock()
            self._due[name] = ended + (ended - started) * len(checked) / SHARE
            if problem and name not in self.found:
                self._warn(f"{problem}, {_CONSEQUENCE}")
            if problem:
                self.found[name] = problem
            else:
                self.found.pop(name, None)


def is_tracked(one: object, others: Iterable[object]) -> bool:
    """Return whether an object is tracked, or is held by a tracked object that is expected to save it."""
    # A scheduler refers to its optimizer, but does not save it.
    skipped = (
        torch.Tensor,
        torch.nn.Module,
        *([LRScheduler] if isinstance(one, torch.optim.Optimizer) else []),
    )
    roots = {str(number): other for number, other in enumerate(others)}
    return any(
        value is one for _, _, value in walk(roots, 4, lambda held: not isinstance(held, skipped))
    )


def _state_size(other: Any) -> tuple[int, ...]:
    """Return the number of an optimizer's state entries and groups, as a cheap way to detect that it has grown."""
    if not isinstance(other, torch.optim.Optimizer):
        return ()
    return len(other.state), len(other.param_groups)


def serialization_problem(name: str, other: Any) -> str:
    """Return the reason why an object's state or a plain value cannot be serialized, or an empty string if it can."""

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        return 0

    try:
        Encoder(take).encode(other.state_dict() if has_state_dict(other) else other, name)
    except StateError as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - reknit made this call, so it must not fail the script
        return f"{name}.state_dict() failed ({type(error).__name__}: {error})"
    return ""

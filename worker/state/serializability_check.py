"""Looks, while a run goes on, whether the tracked state can still travel: to who joins, and into checkpoints.

At the start everything is looked at anyway. Later a `state_dict` may hold what it did not hold before: an optimizer's
states are made at its first step, a history begins with the second epoch. Who trains is not hurt by that, so nobody who
trains is ended by it; but it is said once, by name, when it is there, and not when the first worker is to be replaced.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from reknit.checkpoint.formats.non_tensor_codec import Encoder, check_tensor
from reknit.runtime.errors import StateError
from reknit.worker.process.object_walker import walk

from .tracked import Stateful, Tracked

SHARE = 0.002
"""Part of the time that looking may take, for all objects: a small one is looked at often, a large one seldom."""


_SO = "so from here on no checkpoint is written, and no worker can join or be replaced"


class Inspection:
    """See the module; main thread.

    Args:
        say: told once of each object that cannot travel, and why.
    """

    def __init__(
        self, tracked: Tracked, say: Callable[[str], None], *, clock: Callable[[], float] = time.perf_counter
    ) -> None:
        self.found: dict[str, str] = {}  # name of an object -> why it cannot travel
        self._tracked = tracked
        self._say = say
        self._clock = clock
        self._sizes: list[int] = []
        self._steps = self._first = 0
        self._heard: dict[int, torch.optim.Optimizer] = {}
        self._hook: RemovableHandle | None = None
        self._due: dict[str, float] = {}
        self._forms: dict[str, tuple[int, ...]] = {}

    def listen(self) -> None:
        """Notice optimizers that step tracked parameters and are tracked by nobody."""
        self._hook = register_optimizer_step_post_hook(self._stepped)

    def close(self) -> None:
        """Listen no more."""
        if self._hook is not None:
            self._hook.remove()

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        if id(optimizer) in self._heard:
            return
        if not self._heard:
            self._first = self._steps
        self._heard[id(optimizer)] = optimizer
        here = {id(parameter): name for name, parameter in self._tracked.parameters()}
        names = [here.get(id(p), "") for group in optimizer.param_groups for p in group["params"]]
        name = next(filter(None, names), "")
        late = self._steps > self._first
        if not name or not (late or any(optimizer.state.values())) or belongs(optimizer, self._tracked.others.values()):
            return
        self._tracked.obstacle = (
            f"the {type(optimizer).__name__} that updates {name} {'since this step ' if late else ''}is not tracked"
        )
        self._say(
            f"{self._tracked.obstacle}, {_SO}. Make it before ring.steps and give it to ring.track; "
            "what is frozen may be in it, or come later by add_param_group"
        )

    def look(self) -> None:
        """Between two steps; an optimizer that updates what nobody tracks is a `StateError`: all would differ."""
        self._steps += 1
        now = self._clock()
        optimizers = [o for o in self._tracked.others.values() if isinstance(o, torch.optim.Optimizer)]
        sizes = [len(group["params"]) for optimizer in optimizers for group in optimizer.param_groups]
        if sizes != self._sizes:
            self._sizes = sizes
            self._tracked.check()
        for name, other in self._tracked.others.items():
            form = _form(other)
            if form == self._forms.get(name) and now < self._due.get(name, 0.0):
                continue
            self._forms[name] = form
            began = self._clock()
            why = why_not(name, other)
            ended = self._clock()
            self._due[name] = ended + (ended - began) * len(self._tracked.others) / SHARE
            if why and name not in self.found:
                self._say(f"{why}, {_SO}")
            if why:
                self.found[name] = why
            else:
                self.found.pop(name, None)


def belongs(one: object, others: Iterable[object]) -> bool:
    """Return whether an object is tracked, or is held by a tracked object that is expected to save it."""
    # A scheduler refers to its optimizer, but does not save it.
    skipped = (torch.Tensor, torch.nn.Module, *([LRScheduler] if isinstance(one, torch.optim.Optimizer) else []))
    roots = {str(number): other for number, other in enumerate(others)}
    return any(value is one for _, _, value in walk(roots, 4, lambda held: not isinstance(held, skipped)))


def _form(other: Stateful) -> tuple[int, ...]:
    """What is quickly seen of an optimizer: it has made states for more parameters, or has more groups."""
    if not isinstance(other, torch.optim.Optimizer):
        return ()
    return len(other.state), len(other.param_groups)


def why_not(name: str, other: Stateful) -> str:
    """Why an object's state cannot travel; empty if it can."""

    def take(tensor: torch.Tensor, path: str) -> int:
        check_tensor(tensor, path)
        return 0

    try:
        Encoder(take).encode(other.state_dict(), name)
    except StateError as error:
        return str(error)
    except Exception as error:  # noqa: BLE001 - the user's own method, and it is we who call it
        return f"{name}.state_dict() fails ({type(error).__name__}: {error})"
    return ""

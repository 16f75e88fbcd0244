"""Steps that take several rounds of slots: what the rounds have come to so far, and the learning rate for them.

For the ring each round is a step: plan, order of samples and ledger are what they are without. Only the optimizer waits
for the last one. So the sum of the rounds before belongs to the run's state, and is tracked as an optimizer is.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import types
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypeAlias

import msgspec
import torch

from reknit.runtime.errors import UsageError
from reknit.worker.collective.step_agreement import Settled

from . import rounds_per_step
from .rounds_per_step import GradientNoise, Noise
from .sum_over_rounds import GradientSum

SQUARE = "squared_gradient_of_a_slot"
"""A metric of each micro-batch where the noise of the gradients is asked for; the ledger has it too."""
LrRule: TypeAlias = Literal["linear", "sqrt"]
_RULES: dict[str, Callable[[float], float]] = {"linear": float, "sqrt": math.sqrt}


class Whole(msgspec.Struct, frozen=True):
    """What the rounds of a step have come to besides their gradient."""

    rounds: int
    samples: int
    metrics: dict[str, float]  # means over all micro-batches that gave them
    nonfinite: tuple[tuple[int, tuple[int, ...]], ...]  # as in `Step`
    noise: float  # the noise scale in samples, if it is looked at


class Accumulation:
    """See the module; main thread.

    Args:
        slots: of a round.
        said: rounds a step, as `Ring.steps` takes them.
        lr_rule: how the learning rate follows them; None: not at all.

    Raises:
        UsageError: something else was said.
    """

    def __init__(
        self, slots: int, said: int | Mapping[int, int] | GradientNoise = 1, lr_rule: LrRule | None = None
    ) -> None:
        if lr_rule is not None and lr_rule not in _RULES:
            raise UsageError(f"there is no lr_rule {lr_rule!r}", hint=f"one of {', '.join(_RULES)}, or leave it out")
        if isinstance(said, GradientNoise) and slots < 2:
            raise UsageError(
                "GradientNoise compares the micro-batches of a step, and there is one", hint="take two slots or more"
            )
        self._slots = slots
        self._noise = said if isinstance(said, GradientNoise) else None
        # as in `Terms.accumulate`
        self.terms = {-1: said.largest} if isinstance(said, GradientNoise) else rounds_per_step.schedule(said)
        self.done = 0  # rounds of the present step that are committed
        self.gradients = GradientSum(measures=self.measures)
        self.noise = Noise()
        self._factor, self._rule = 1.0, _RULES.get(lr_rule or "")
        self._scaled: set[int] = set()  # groups of optimizers that are stepping
        self._clear()

    def _clear(self) -> None:
        self.done = self.samples = 0
        self.metrics: dict[str, tuple[float, float]] = {}  # name -> (mean, weight)
        self.nonfinite: tuple[tuple[int, tuple[int, ...]], ...] = ()
        self.gradients.clear()

    @property
    def measures(self) -> bool:
        """Each micro-batch has to tell how large its gradient is."""
        return self._noise is not None

    def goes_on(self, step: int) -> bool:
        """True if the optimizer's step takes another round after `step` of the ring, the one that is computed."""
        if not self.terms:
            return False
        rounds = self.noise.rounds if self._noise else rounds_per_step.rounds_at(self.terms, step - self.done)
        return self.done + 1 < rounds

    def add(self, settled: Settled, samples: int) -> None:
        """A round of so many samples is committed."""
        for (name, mean), weight in zip(settled.metrics.items(), settled.weights_of_metrics, strict=True):
            before, known = self.metrics.get(name, (mean, 0.0))
            if known and weight:
                self.metrics[name] = (before * known + mean * weight) / (known + weight), known + weight
            else:  # the bits of a single round's mean stay what they are
                self.metrics[name] = (before, known) if known else (mean, weight)
        if settled.nonfinite:
            self.nonfinite += tuple((slot + self.done * self._slots, ids) for slot, ids in settled.nonfinite)
        self.samples += samples
        self.done += 1

    def end(self) -> Whole:
        """The last round is in: return what the script sees of the step."""
        each, count = self.metrics.pop(SQUARE, (0.0, 0.0))
        if self._noise:
            self.noise = rounds_per_step.observe(
                self.noise,
                each=each,
                mean=self.gradients.square,
                count=count,
                slots=self._slots,
                largest=self._noise.largest,
            )
        self._factor = self._rule(self.done) if self._rule else 1.0
        metrics = {name: mean for name, (mean, _) in sorted(self.metrics.items())}
        noise = self.noise.scale * self.samples / count if count else 0.0
        whole = Whole(self.done, self.samples, metrics, self.nonfinite, noise)
        self._clear()
        return whole

    # ------------------------------------------------------------------------------------------------ learning rate

    def steer(self, optimizers: Iterable[torch.optim.Optimizer]) -> None:
        """Have optimizers step with a learning rate for the batch; what schedulers see and set stays the script's.

        Raises:
            UsageError: one has no learning rate of its own.
        """
        for optimizer in {id(one): one for one in optimizers}.values() if self._rule else ():
            if any(not isinstance(group.get("lr"), float | int | torch.Tensor) for group in optimizer.param_groups):
                raise UsageError(
                    f"lr_rule has nothing to act on: {type(optimizer).__name__} finds its learning rate by itself",
                    hint="leave lr_rule out",
                )
            steered = self._steered(type(optimizer).__name__, optimizer.step)
            vars(optimizer)["step"] = types.MethodType(steered, optimizer)

    def _steered(self, name: str, step: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(step)  # schedulers look for their mark on it
        def steered(optimizer: torch.optim.Optimizer, closure: Any = None, **options: Any) -> Any:
            if closure is not None:
                raise UsageError(
                    f"lr_rule does not go with {name}.step(closure): the batch is not known before the closure has run",
                    hint="compute the gradient first, then call step() without a closure; or leave lr_rule out",
                )
            if self._factor == 1.0:
                return step(**options)
            # an optimizer may be wrapped in another one that has the same groups
            own = [(group, group["lr"]) for group in optimizer.param_groups if id(group) not in self._scaled]
            for group, lr in own:
                group["lr"] = lr * self._factor
                self._scaled.add(id(group))
            try:
                return step(**options)
            finally:
                for group, lr in own:
                    group["lr"] = lr
                    self._scaled.remove(id(group))

        return steered

    def close(self) -> None:
        """The run is over: what the script does with its optimizers from here on is its own."""
        self._factor = 1.0

    # ------------------------------------------------------------------------------------------------------ as state

    def state_dict(self) -> dict[str, Any]:
        """What who comes later must know: the rounds of a step that are done already, and what the noise was so far."""
        return {
            "done": self.done,
            "samples": self.samples,
            "metrics": self.metrics,
            "nonfinite": self.nonfinite,
            "gradients": self.gradients.export(),
            "noise": dataclasses.astuple(self.noise),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Undo `state_dict`."""
        self.done, self.samples = state["done"], state["samples"]
        self.metrics, self.nonfinite = dict(state["metrics"]), state["nonfinite"]
        self.gradients.take(state["gradients"])
        self.noise = Noise(*state["noise"])

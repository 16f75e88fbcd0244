"""Detects a script that expects one of several optimizers to accumulate gradients across steps.

Each step overwrites ``.grad``, so this script would lose half of the generator's gradients::

    discriminator_optimizer.step()
    if step.index % 2:
        generator_optimizer.step()
        generator_optimizer.zero_grad()
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator
from functools import partial
from typing import NamedTuple

import torch

from reknit.worker.process import script_misuse
from reknit.worker.ring.gradients.flat_buffer import StepSummary
from reknit.worker.ring.replica.tracked import Tracked

from .hooks import StepHook
from .step_api import Step


class _MissedGradient(NamedTuple):
    """A gradient that was overwritten before its optimizer stepped."""

    computed_step: int
    update_step: int  # The later step in which the optimizer stepped without that gradient.


@dataclasses.dataclass(slots=True)
class _History:
    """What one optimizer has done with its gradients."""

    # Whether the optimizer has stepped since the latest gradient was written to `.grad`.
    has_stepped: bool = False
    # The first step whose gradient was neither used nor cleared by the script.
    unused_since: int | None = None
    missed_gradient: _MissedGradient | None = None
    # The script clears its gradients after its step.
    clears_gradients: bool = False

    def record_idle(self, step: int, gradient: torch.Tensor | None) -> None:
        """Record that the optimizer has skipped a step, and any nonzero gradient that remains.

        A non-finite gradient does not count, because a `GradScaler` skips such steps on purpose.
        """
        if gradient is None:
            self.unused_since = None
        elif self.unused_since is None and torch.isfinite(gradient).all():
            self.unused_since = step

    def record_cleared(self) -> None:
        """Record that the script has cleared the gradients after the optimizer's step."""
        self.unused_since = None
        self.clears_gradients = True

    def record_update(self, step: int) -> None:
        """Record that the optimizer is about to step, so that any unused gradient is missed."""
        if self.unused_since is not None:
            self.missed_gradient = _MissedGradient(self.unused_since, step)
            self.unused_since = None

    def take_reportable_gradient(self) -> _MissedGradient | None:
        """Return and forget `missed_gradient`, once the script is known to clear its gradients."""
        if not self.clears_gradients:
            return None
        missed = self.missed_gradient
        self.missed_gradient = None
        return missed


class LostGradientCheck(StepHook):
    """Detects an optimizer whose gradient is overwritten although the script expects to keep it.

    The check needs two observations, which can occur in either order:

    * The optimizer skips a step, the script leaves the gradient in ``.grad``, and the optimizer
      steps later (`_History.missed_gradient`).
    * The script clears the gradients after the optimizer's step (`_History.clears_gradients`),
      which shows that it expects them to accumulate otherwise.

    The first alone is not a mistake: a script that never calls ``zero_grad()`` relies on each step
    to overwrite ``.grad``. The check raises an error early in a run, and only warns later.

    In each step, the hooks update an optimizer's `_History` in this order::

        before_micro_batches      Sets `unused_since` or `clears_gradients` from the previous step.
        after_micro_batches       Resets `has_stepped`.
        _before_optimizer_step    Turns `unused_since` into `missed_gradient`.
        _after_optimizer_step     Sets `has_stepped`.
    """

    def __init__(self, tracked: Tracked) -> None:
        self._optimizers = tracked.optimizers()
        self._histories = {name: _History() for name in self._optimizers}
        self._hooks = []
        for name, optimizer in self._optimizers.items():
            # The name is bound, because the hooks of a wrapper may receive the optimizer inside it.
            self._hooks += [
                optimizer.register_step_post_hook(partial(self._after_optimizer_step, name)),
                optimizer.register_step_pre_hook(partial(self._before_optimizer_step, name)),
            ]
        # The latest step whose gradient was written to `.grad`.
        self._gradient_step: int | None = None
        # The latest step that was inspected. A script can iterate over a step again.
        self._inspected_step: int | None = None

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._hooks:
            self._hooks.pop().remove()

    def after_micro_batches(self, step: Step, _summary: StepSummary) -> None:
        """Record that a new gradient is in place."""
        self._gradient_step = step.index
        for history in self._histories.values():
            history.has_stepped = False

    def before_micro_batches(self, step: int) -> None:
        """Inspect the gradients that this step will overwrite, which may reject the script."""
        if step == self._inspected_step or self._gradient_step is None:
            return
        self._inspected_step = step

        stepped = [name for name, history in self._histories.items() if history.has_stepped]
        if not stepped:
            return  # `GradientUseCheck` covers this case.

        # The gradient of a shared parameter is used if any of its optimizers has stepped.
        used = {id(p) for name in stepped for p in parameters_of(self._optimizers[name])}
        for name, optimizer in self._optimizers.items():
            if name not in stepped:
                unused = (p for p in parameters_of(optimizer) if id(p) not in used)
                gradient = first_nonzero_gradient(unused)
                self._histories[name].record_idle(self._gradient_step, gradient)

        for name in stepped:
            self._check_cleared_gradients(name, step)

    def _check_cleared_gradients(self, name: str, step: int) -> None:
        """Record whether the script has cleared the gradients, which may reject the script."""
        history = self._histories[name]
        # Reading gradients waits for the device, so later steps do it only after a missed gradient.
        should_inspect = step < script_misuse.EARLY or history.missed_gradient is not None
        if should_inspect and first_nonzero_gradient(parameters_of(self._optimizers[name])) is None:
            history.record_cleared()
            self._check_lost_gradients(name)

    def _after_optimizer_step(self, name: str, *_: object) -> None:
        self._histories[name].has_stepped = True

    def _before_optimizer_step(self, name: str, *_: object) -> None:
        """Detect a step that lacks an earlier, unused gradient, which may reject the script."""
        if self._gradient_step is not None:
            self._histories[name].record_update(self._gradient_step)
            self._check_lost_gradients(name)

    def _check_lost_gradients(self, name: str) -> None:
        """Reject a script that skips optimizer steps and expects the gradients to accumulate.

        A script that clears the gradients after the optimizer's step assumes that they are kept
        until then.
        """
        missed = self._histories[name].take_reportable_gradient()
        if missed is None:
            return

        since, step = missed
        script_misuse.refuse(
            step,
            f"lost gradient of {name}",
            f"{name} did not step in step {since}, and that gradient is not included in step "
            f"{step}: ring mode does not accumulate gradients across steps",
            hint=(
                f"call {name}.step() in every step, or call {name}.zero_grad() to discard the "
                "gradient"
            ),
        )


def parameters_of(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    """Iterate over the parameters in all groups of an optimizer."""
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def first_nonzero_gradient(parameters: Iterable[torch.Tensor]) -> torch.Tensor | None:
    """Return the first gradient that has a nonzero element, if any."""
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.any():
            return parameter.grad
    return None

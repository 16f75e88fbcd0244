"""Detects a script that expects one of several optimizers to accumulate gradients across steps.

Each step overwrites ``.grad``, so this script would lose half of the generator's gradients::

    discriminator_optimizer.step()
    if step.index % 2:
        generator_optimizer.step()
        generator_optimizer.zero_grad()
"""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Iterable, Iterator

import torch

from reknit.worker.process import script_misuse
from reknit.worker.ring.gradients.flat_buffer import StepSummary
from reknit.worker.ring.replica.tracked import Tracked

from .hooks import StepHook
from .step_api import Step


@dataclasses.dataclass(slots=True)
class _History:
    """What one optimizer has done with its gradients."""

    # It has stepped since the latest gradient was applied.
    has_stepped: bool = False
    # The first step whose gradient was neither used nor cleared by the script.
    unused_since: int | None = None
    # That step, and the later step in which the optimizer stepped without that gradient.
    missed_steps: tuple[int, int] | None = None
    # The script clears its gradients after its step.
    clears_gradients: bool = False


class LostGradientCheck(StepHook):
    """Rejects a script once an optimizer has both missed a gradient and had its gradients cleared.

    The two observations can occur in either order.
    """

    def __init__(self, tracked: Tracked) -> None:
        self._optimizers = tracked.optimizers()
        # By ID. The hooks of a wrapper may receive the optimizer inside it.
        self._histories: dict[int, _History] = collections.defaultdict(_History)
        self._hooks = []
        for optimizer in self._optimizers.values():
            self._hooks.append(optimizer.register_step_post_hook(self._after_optimizer_step))
            self._hooks.append(optimizer.register_step_pre_hook(self._before_optimizer_step))
        # The latest step whose gradient was written to `.grad`.
        self._applied_step: int | None = None
        # The latest step that was inspected. A script can iterate over a step again.
        self._entered_step: int | None = None

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._hooks:
            self._hooks.pop().remove()

    def after_micro_batches(self, step: Step, _summary: StepSummary) -> None:
        """Record that a new gradient is in place."""
        self._applied_step = step.index
        for history in self._histories.values():
            history.has_stepped = False

    def before_micro_batches(self, step: int) -> None:
        """Inspect the gradients that this step will overwrite, which may reject the script."""
        if step == self._entered_step or self._applied_step is None:
            return
        self._entered_step = step

        stepped = []
        idle = []
        for optimizer in self._optimizers.values():
            if self._histories[id(optimizer)].has_stepped:
                stepped.append(optimizer)
            else:
                idle.append(optimizer)
        if not stepped:
            return  # `GradientUseCheck` covers this case.

        used = {id(p) for optimizer in stepped for p in parameters_of(optimizer)}
        for optimizer in idle:
            history = self._histories[id(optimizer)]
            gradient = first_nonzero_gradient(
                p for p in parameters_of(optimizer) if id(p) not in used
            )
            if gradient is None:
                history.unused_since = None
            elif history.unused_since is None and torch.isfinite(gradient).all():
                history.unused_since = self._applied_step

        for optimizer in stepped:
            self._check_if_cleared(optimizer, step)

    def _check_if_cleared(self, optimizer: torch.optim.Optimizer, step: int) -> None:
        history = self._histories[id(optimizer)]
        is_relevant = step < script_misuse.EARLY or history.missed_steps is not None
        if is_relevant and first_nonzero_gradient(parameters_of(optimizer)) is None:
            history.unused_since = None
            history.clears_gradients = True
            self._check_lost_gradients(optimizer)

    def _after_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._histories[id(optimizer)].has_stepped = True

    def _before_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Detect a step that lacks an earlier, unused gradient, which may reject the script."""
        history = self._histories[id(optimizer)]
        if history.unused_since is not None:
            assert self._applied_step is not None
            history.missed_steps = history.unused_since, self._applied_step
            history.unused_since = None
            self._check_lost_gradients(optimizer)

    def _check_lost_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Reject a script that skips optimizer steps and expects the gradients to accumulate.

        A script that clears the gradients after the optimizer's step assumes that they are kept
        until then.
        """
        history = self._histories[id(optimizer)]
        if not history.clears_gradients or history.missed_steps is None:
            return

        since, step = history.missed_steps
        history.missed_steps = None
        name = next(name for name, candidate in self._optimizers.items() if candidate is optimizer)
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

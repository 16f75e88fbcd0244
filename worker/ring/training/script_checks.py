"""Detects mistakes in a training loop that raise no error but produce wrong weights.

Examples are a gradient that no optimizer uses before the next step overwrites it, a gradient that
only this worker has, and a loss that does not depend on any tracked parameter. Most of these
mistakes are errors in the first steps of a run and warnings later (see ``script_misuse``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.process.object_walker import walk
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.replica.serializability_check import is_tracked
from reknit.worker.ring.replica.tracked import Tracked

from .hooks import StepHook
from .step_api import Step

_SCHEDULER_SEARCH_DEPTH = 4


class _GradientVersion(NamedTuple):
    """Changes whenever a gradient is replaced or modified in place."""

    tensor_id: int
    version: int | None


class ScriptChecks(StepHook):
    """Checks what the script does with the parameters, gradients and optimizers in each step.

    Each check records something in one hook, and compares it in a later one (see `StepHook` for
    their order):

    * Parameters changed in a micro-batch: from `before_slot` to `after_slot`.
    * Gradients changed in a micro-batch: from `after_backward` to `after_slot`.
    * An untracked parameter is trained: from `before_micro_batches` to `after_micro_batches`.
    * A gradient is unused, or weights change without one: from `after_micro_batches` to
      `after_step`.
    * One of several optimizers skips a gradient: from `before_micro_batches` to that optimizer's
      next step.

    Most values are recorded only in the first ``script_misuse.EARLY`` steps. An empty list means
    that there is nothing to compare.

    Args:
        tracked: The tracked objects.
        flat: The layout of the trained parameters.
    """

    def __init__(self, tracked: Tracked, flat: FlatPacker) -> None:
        self._tracked = tracked
        self._flat = flat
        self._optimizers = tracked.optimizers()
        self._hooks = []
        for optimizer in self._optimizers.values():
            self._hooks.append(optimizer.register_step_post_hook(self._after_optimizer_step))
            self._hooks.append(optimizer.register_step_pre_hook(self._before_optimizer_step))
        self._global_hook = register_optimizer_step_post_hook(self._note_untracked_parameters)

        # The latest step whose gradient was written to `.grad`.
        self._applied_step: int | None = None
        self._entered_step: int | None = None
        # The IDs of the optimizers that have stepped since the last gradient was applied.
        self._stepped_optimizers: set[int] = set()
        # By optimizer ID: the first step whose gradient was neither used nor cleared by the script.
        self._unused_since: dict[int, int] = {}
        # By optimizer ID: that step, and the later step in which the optimizer stepped without that
        # gradient.
        self._missed_gradient_steps: dict[int, tuple[int, int]] = {}
        # The IDs of the optimizers whose gradients the script clears after their step.
        self._clears_gradients: set[int] = set()
        self._optimizer_ever_stepped = False
        # Whether no micro-batch of the applied step produced a gradient, a loss or a metric.
        self._no_contribution = False
        self._is_step_nonfinite = False

        self._named_parameters: list[tuple[str, torch.nn.Parameter]] = []
        # One element of each of `_named_parameters`, from before the micro-batch.
        self._probed_elements: list[bytes] = []
        # The parameters' version counters from before the optimizer step.
        self._versions_before_update: list[int] = []
        self._versions_after_backward: list[int | None] = []
        # The parameters that only untracked optimizers hold, with their descriptions, by ID.
        self._untracked_parameters: dict[int, tuple[str, torch.Tensor]] = {}
        # The versions of their gradients before the micro-batches.
        self._untracked_gradients: list[_GradientVersion] = []

        for name, optimizer in self._optimizers.items():
            _warn_about_untracked_scheduler(name, optimizer, tracked)

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._hooks:
            self._hooks.pop().remove()
        self._global_hook.remove()

    def _note_untracked_parameters(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Record an untracked optimizer's parameters, which must not receive gradients later."""
        if self._applied_step is not None and self._applied_step >= script_misuse.EARLY:
            return
        if optimizer in self._optimizers.values():
            return

        tracked_ids = {id(parameter) for _, parameter in self._tracked.parameters()}
        for number, parameter in enumerate(_parameters(optimizer)):
            if id(parameter) not in tracked_ids:
                description = f"parameter {number} of the {type(optimizer).__name__}"
                self._untracked_parameters[id(parameter)] = (description, parameter)

    def _after_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._optimizer_ever_stepped = True
        self._stepped_optimizers.add(id(optimizer))

    def _before_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Record that an optimizer steps without a gradient that it left unused earlier."""
        since = self._unused_since.pop(id(optimizer), None)
        if since is not None:
            assert self._applied_step is not None
            self._missed_gradient_steps[id(optimizer)] = since, self._applied_step
            self._check_lost_gradients(optimizer)

    def _on_gradients_cleared(self, optimizer: torch.optim.Optimizer) -> None:
        self._unused_since.pop(id(optimizer), None)
        self._clears_gradients.add(id(optimizer))
        self._check_lost_gradients(optimizer)

    def _check_lost_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Reject a script that skips optimizer steps and expects the gradients to accumulate.

        A script that clears the gradients after the optimizer's step assumes that they are kept
        until then.
        """
        key = id(optimizer)
        if key not in self._clears_gradients or key not in self._missed_gradient_steps:
            return

        since, step = self._missed_gradient_steps.pop(key)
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

    def before_micro_batches(self, step: int) -> None:
        """Record which optimizers have not used the gradients that this step will overwrite."""
        self._untracked_gradients = []
        if step < script_misuse.EARLY:
            self._untracked_gradients = self._untracked_gradient_versions()
        if step == self._entered_step or self._applied_step is None or len(self._optimizers) < 2:
            return
        self._entered_step = step

        stepped = []
        idle = []
        for optimizer in self._optimizers.values():
            if id(optimizer) in self._stepped_optimizers:
                stepped.append(optimizer)
            else:
                idle.append(optimizer)
        if not stepped:
            return  # `after_step` has checked this case.

        used = {id(p) for optimizer in stepped for p in _parameters(optimizer)}
        for optimizer in idle:
            gradient = _first_nonzero_gradient(
                p for p in _parameters(optimizer) if id(p) not in used
            )
            if gradient is None:
                self._unused_since.pop(id(optimizer), None)
            elif bool(torch.isfinite(gradient).all()):
                self._unused_since.setdefault(id(optimizer), self._applied_step)

        for optimizer in stepped:
            is_relevant = step < script_misuse.EARLY or id(optimizer) in self._missed_gradient_steps
            if is_relevant and _first_nonzero_gradient(_parameters(optimizer)) is None:
                self._on_gradients_cleared(optimizer)

    def _untracked_gradient_versions(self) -> list[_GradientVersion]:
        return [
            _GradientVersion(id(p.grad), _version(p.grad))
            for _, p in self._untracked_parameters.values()
        ]

    def _check_untracked(self, step: int) -> None:
        """Reject the script if the micro-batches left a gradient in an untracked parameter."""
        before = self._untracked_gradients
        self._untracked_gradients = []
        if not before:
            return

        now = self._untracked_gradient_versions()
        for (name, parameter), old, new in zip(
            self._untracked_parameters.values(), before, now, strict=False
        ):
            if old != new and _first_nonzero_gradient([parameter]) is not None:
                script_misuse.refuse(
                    step,
                    f"untracked {name}",
                    f"{name} is trained but belongs to no tracked module, so each worker would "
                    "train a separate copy",
                    hint="track the module that contains it, and its optimizer",
                )

    def before_slot(self, step: int) -> None:
        """In the first steps, sample each parameter to detect changes during a micro-batch."""
        self._named_parameters = self._tracked.parameters() if step < script_misuse.EARLY else []
        self._probed_elements = self._probe()

    def after_backward(self, step: int, scaler: torch.amp.GradScaler | None) -> None:
        """In the first steps, check the scaler, and record the gradients' version counters."""
        if step >= script_misuse.EARLY:
            return
        self._versions_after_backward = self._grad_versions()
        if scaler is None or not scaler.is_enabled():
            return
        if not is_tracked(scaler, self._tracked.non_modules.values()):
            raise UsageError(
                "the GradScaler is not tracked, so joining workers and resumed runs would start "
                "with a different scale",
                hint="track it together with the model and the optimizer",
            )

    def after_slot(self) -> None:
        """Check that the script has changed neither parameters nor gradients in a micro-batch."""
        self._reject_changed_parameters()
        self._warn_about_changed_gradients()

    def _reject_changed_parameters(self) -> None:
        before = self._probed_elements
        self._probed_elements = []
        if not before:
            return

        for (name, _), old, now in zip(self._named_parameters, before, self._probe(), strict=False):
            if old != now:
                raise UsageError(
                    f"parameters were changed inside the loop over the micro-batches: {name}",
                    hint=(
                        "call optimizer.step() and update moving averages after that loop, once "
                        "per step; the number of its iterations depends on the number of workers"
                    ),
                )

    def _warn_about_changed_gradients(self) -> None:
        before = self._versions_after_backward
        self._versions_after_backward = []
        if not before:
            return

        pairs = zip(before, self._grad_versions(), strict=False)
        if any(old != now and None not in (old, now) for old, now in pairs):
            script_misuse.warn_once(
                "changed gradients",
                "the script modifies gradients inside the loop over the micro-batches, for "
                "example by clipping. That affects each micro-batch separately. To modify the "
                "step's gradient, do so after the loop, for example with ring.clip_grad_norm_",
            )

    def _probe(self) -> list[bytes]:
        """Return one element of each parameter. Version counters miss changes through ``.data``."""
        return [_middle_element(parameter.detach()) for _, parameter in self._named_parameters]

    def _parameter_versions(self) -> list[int]:
        return [torch_internals.tensor_version(p) for p in self._flat.parameters]

    def _grad_versions(self) -> list[int | None]:
        return [_version(p.grad) for p in self._flat.parameters]

    def after_micro_batches(self, complete_step: Step, summary: StepSummary) -> None:
        """Report a script error if a step has a loss but no tracked parameter has a gradient."""
        step = complete_step.index
        self._check_untracked(step)
        self._applied_step = step
        self._stepped_optimizers.clear()
        self._is_step_nonfinite = bool(complete_step.nonfinite)
        # A script can also train on metrics.
        self._no_contribution = not summary.weight and not complete_step.metrics

        is_early = step < script_misuse.EARLY
        self._versions_before_update = []
        if is_early or self._no_contribution:
            self._versions_before_update = self._parameter_versions()

        if not is_early or summary.loss is None:
            return
        if all(p.grad is None for p in self._flat.parameters):
            script_misuse.refuse(
                step,
                "no gradient",
                f"no tracked parameter received a gradient in step {step}",
                hint=(
                    "track the model that computes the loss, and call neither "
                    "optimizer.zero_grad() nor optimizer.step() between step.backward(loss) and "
                    "the end of the loop over the micro-batches"
                ),
            )

    def after_step(self, step: int) -> None:
        """Report a script error if the gradient was not used, or weights changed without one."""
        weights_changed = (
            bool(self._versions_before_update)
            and self._versions_before_update != self._parameter_versions()
        )
        if self._no_contribution:
            if weights_changed:
                script_misuse.refuse(
                    step,
                    "update without gradient",
                    f"the weights changed after step {step}, although no micro-batch produced a "
                    "gradient, so the other workers cannot apply the same update",
                    hint="call step.backward(loss) or set p.grad inside `for batch in step:`",
                )
        elif not weights_changed and self._has_unused_gradient():
            script_misuse.refuse(
                step,
                "unused gradient",
                f"no optimizer used the gradient of step {step}, and the next step replaces it: "
                "ring mode does not accumulate gradients across steps",
                hint=(
                    "to accumulate gradients, use ring.steps(accumulate=…); to discard a "
                    "gradient, call optimizer.zero_grad()"
                ),
            )

    def _has_unused_gradient(self) -> bool:
        """Return whether the step has a finite, nonzero gradient that no optimizer has used."""
        if not self._hooks or self._stepped_optimizers or self._is_step_nonfinite:
            return False
        if not self._versions_before_update and not self._optimizer_ever_stepped:
            return False  # The script may be updating the weights by hand.

        gradients = [p.grad for p in self._flat.parameters if p.grad is not None]
        if not any(gradient.any() for gradient in gradients):
            return False
        return all(gradient.isfinite().all() for gradient in gradients)


def _warn_about_untracked_scheduler(
    name: str, optimizer: torch.optim.Optimizer, tracked: Tracked
) -> None:
    """Warn if no scheduler is tracked for an optimizer that has one.

    Schedulers store ``initial_lr`` in its groups.
    """
    if not any("initial_lr" in group for group in optimizer.param_groups):
        return

    objects = walk(
        tracked.non_modules,
        _SCHEDULER_SEARCH_DEPTH,
        lambda value: not isinstance(value, torch.Tensor | torch.nn.Module),
    )
    schedulers = (value for _, _, value in objects if isinstance(value, LRScheduler))
    groups = optimizer.param_groups  # A wrapper shares them with the optimizer inside it.
    if not any(scheduler.optimizer.param_groups is groups for scheduler in schedulers):
        script_misuse.warn_once(
            f"scheduler of {name}",
            f"warning: the parameter groups of {name} have an initial_lr, but no scheduler of "
            f"{name} is tracked. If the script has one, track it, because joining workers and "
            "resumed runs would restart its schedule",
        )


def _middle_element(values: torch.Tensor) -> bytes:
    """Return the bytes of a tensor's middle element.

    Unlike its value, they compare equal for NaN.
    """
    if not values.numel() or values.layout is not torch.strided:
        return b""
    element = values.reshape(-1)[values.numel() // 2].cpu()
    return element.reshape(1).view(torch.uint8).numpy().tobytes()


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _first_nonzero_gradient(parameters: Iterable[torch.Tensor]) -> torch.Tensor | None:
    for parameter in parameters:
        if parameter.grad is not None and parameter.grad.any():
            return parameter.grad
    return None


def _version(gradient: torch.Tensor | None) -> int | None:
    if gradient is None:
        return None
    return torch_internals.tensor_version(gradient)

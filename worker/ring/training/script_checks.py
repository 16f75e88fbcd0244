"""Detects mistakes in a training loop that raise no error but produce wrong weights.

Examples are a gradient that no optimizer uses before the next step overwrites it, a gradient that
only this worker has, and a loss that does not depend on any tracked parameter. Most checks
call ``script_misuse.refuse``, which raises in the first ``EARLY`` steps and only warns later.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook

from reknit._compat import torch_internals
from reknit._utils.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.process.object_walker import walk
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.replica.tracked import Tracked
from reknit.worker.ring.replica.untracked_optimizers import is_tracked

from .hooks import StepHook
from .lost_gradients import LostGradientCheck, first_nonzero_gradient, parameters_of
from .step_api import Step

_SCHEDULER_SEARCH_DEPTH = 4  # The levels of attributes that are searched for a wrapped scheduler.


class _GradientVersion(NamedTuple):
    """Changes whenever a gradient is replaced or modified in place."""

    tensor_id: int
    version: int | None


def create_script_checks(tracked: Tracked, flat: FlatPacker) -> list[StepHook]:
    """Warn about untracked schedulers, and return the checks that run in each step."""
    for name, optimizer in tracked.optimizers().items():
        _warn_about_untracked_scheduler(name, optimizer, tracked)

    checks = [
        MicroBatchCheck(tracked, flat),
        UntrackedParameterCheck(tracked),
        GradientUseCheck(tracked, flat),
    ]
    if len(tracked.optimizers()) > 1:
        checks.append(LostGradientCheck(tracked))
    return checks


class UntrackedParameterCheck(StepHook):
    """In the first steps, rejects a script that trains a parameter outside the tracked modules.

    For example, a script trains a temperature with a second optimizer, and passes neither to
    ``State``. The temperature's gradient is then never all-reduced. A global optimizer hook finds
    the parameter when that optimizer steps, and the next step checks whether it gets a gradient.
    """

    def __init__(self, tracked: Tracked) -> None:
        self._tracked = tracked
        self._optimizers = tracked.optimizers()
        self._global_hook = register_optimizer_step_post_hook(self._note_untracked_parameters)
        # The latest step whose gradient was written to `.grad`.
        self._applied_step: int | None = None
        # The parameters that only untracked optimizers hold, with their descriptions, by ID.
        self._untracked_parameters: dict[int, tuple[str, torch.Tensor]] = {}
        # The versions of their gradients before the micro-batches.
        self._untracked_gradients: list[_GradientVersion] | None = None

    def close(self) -> None:
        """Remove the global optimizer hook."""
        self._global_hook.remove()

    def _note_untracked_parameters(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Record an untracked optimizer's parameters, which must not receive gradients later."""
        if self._applied_step is not None and self._applied_step >= script_misuse.EARLY:
            return
        if optimizer in self._optimizers.values():
            return

        tracked_ids = {id(parameter) for _, parameter in self._tracked.parameters()}
        for number, parameter in enumerate(parameters_of(optimizer)):
            if id(parameter) not in tracked_ids:
                description = f"parameter {number} of the {type(optimizer).__name__}"
                self._untracked_parameters[id(parameter)] = (description, parameter)

    def before_micro_batches(self, step: int) -> None:
        """Record the versions of the untracked parameters' gradients."""
        self._untracked_gradients = None
        if step < script_misuse.EARLY:
            self._untracked_gradients = self._untracked_gradient_versions()

    def _untracked_gradient_versions(self) -> list[_GradientVersion]:
        return [
            _GradientVersion(id(p.grad), _version(p.grad))
            for _, p in self._untracked_parameters.values()
        ]

    def after_micro_batches(self, complete_step: Step, _summary: StepSummary) -> None:
        """Reject the script if the micro-batches left a gradient in an untracked parameter."""
        step = complete_step.index
        self._applied_step = step
        before = self._untracked_gradients
        self._untracked_gradients = None
        if before is None:
            return

        now = self._untracked_gradient_versions()
        for (name, parameter), old, new in zip(
            self._untracked_parameters.values(), before, now, strict=False
        ):
            if old != new and first_nonzero_gradient([parameter]) is not None:
                script_misuse.refuse(
                    step,
                    f"untracked {name}",
                    f"{name} is trained but belongs to no tracked module, so each worker would "
                    "train a separate copy",
                    hint="track the module that contains it, and its optimizer",
                )


class MicroBatchCheck(StepHook):
    """In the first steps, detects changes of parameters or gradients inside a micro-batch."""

    def __init__(self, tracked: Tracked, flat: FlatPacker) -> None:
        self._tracked = tracked
        self._flat = flat
        self._named_parameters: list[tuple[str, torch.nn.Parameter]] = []
        # One element of each of `_named_parameters`, from before the micro-batch.
        self._probed_elements: list[bytes] | None = None
        self._versions_after_backward: list[int | None] | None = None

    def before_slot(self, step: int) -> None:
        """In the first steps, sample each parameter to detect changes during a micro-batch."""
        self._probed_elements = None
        if step < script_misuse.EARLY:
            self._named_parameters = self._tracked.parameters()
            self._probed_elements = self._probe()
        else:
            self._named_parameters.clear()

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
        self._probed_elements = None
        if before is None:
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
        self._versions_after_backward = None
        if before is None:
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

    def _grad_versions(self) -> list[int | None]:
        return [_version(p.grad) for p in self._flat.parameters_in_model_order]


class GradientUseCheck(StepHook):
    """Rejects a step whose gradient is missing or unused, or whose weights change without one.

    These are typical causes:

    * Missing gradient: the script computes the loss with a model that is not tracked.
    * Unused gradient: the script calls ``optimizer.step()`` only in every fourth step, as it would
      to accumulate gradients with DDP.
    * Update without a gradient: the script skips all micro-batches, and then changes the weights.
    """

    def __init__(self, tracked: Tracked, flat: FlatPacker) -> None:
        self._flat = flat
        self._optimizers = tracked.optimizers()
        self._hooks = [
            optimizer.register_step_post_hook(self._after_optimizer_step)
            for optimizer in self._optimizers.values()
        ]
        self._optimizer_ever_stepped = False

        # `after_micro_batches` resets the remaining fields, and `after_step` evaluates them.
        # Whether an optimizer has stepped since the latest gradient was applied.
        self._has_stepped = False
        # Whether no micro-batch of the applied step produced a gradient, a loss or a metric.
        self._no_contribution = False
        self._is_step_nonfinite = False
        # The parameters' version counters from before the optimizer step. They reveal manual
        # updates, and are recorded only in the early steps and in steps without a contribution.
        self._versions_before_update: list[int] | None = None

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._hooks:
            self._hooks.pop().remove()

    def _after_optimizer_step(self, *_: object) -> None:
        self._optimizer_ever_stepped = True
        self._has_stepped = True

    def _parameter_versions(self) -> list[int]:
        return [torch_internals.tensor_version(p) for p in self._flat.parameters_in_model_order]

    def after_micro_batches(self, complete_step: Step, summary: StepSummary) -> None:
        """Report a script error if a step has a loss but no tracked parameter has a gradient."""
        step = complete_step.index
        self._has_stepped = False
        self._is_step_nonfinite = bool(complete_step.nonfinite)
        # All workers receive the same metrics, so an update that is computed from them is valid.
        self._no_contribution = not summary.weight and not complete_step.metrics

        is_early = step < script_misuse.EARLY
        self._versions_before_update = None
        if is_early or self._no_contribution:
            self._versions_before_update = self._parameter_versions()

        if not is_early or summary.loss is None:
            return
        if all(p.grad is None for p in self._flat.parameters_in_model_order):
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
        if not self._optimizers or self._has_stepped or self._is_step_nonfinite:
            return False
        can_detect_manual_update = bool(self._versions_before_update)
        if not can_detect_manual_update and not self._optimizer_ever_stepped:
            return False  # The script may be updating the weights by hand.

        gradients = [p.grad for p in self._flat.parameters_in_model_order if p.grad is not None]
        if not any(gradient.any() for gradient in gradients):
            return False
        return all(gradient.isfinite().all() for gradient in gradients)


def _warn_about_untracked_scheduler(
    name: str, optimizer: torch.optim.Optimizer, tracked: Tracked
) -> None:
    """Warn if no scheduler is tracked for an optimizer that has one.

    A scheduler is detected by the ``initial_lr`` that it adds to the optimizer's parameter groups.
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


def _version(gradient: torch.Tensor | None) -> int | None:
    if gradient is None:
        return None
    return torch_internals.tensor_version(gradient)

"""Detects mistakes in a training loop that raise no error, but train or resume incorrectly.

The checks that read tensors run in the first ``EARLY`` steps. After those, ``refuse`` only warns.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.optim.optimizer import register_optimizer_step_post_hook

from reknit._compat.torch_internals import tensor_version
from reknit._utils.errors import UsageError
from reknit.worker.device.checksums import checksums
from reknit.worker.process.object_walker import reachable
from reknit.worker.process.script_misuse import EARLY, refuse
from reknit.worker.ring.tracked import Contents, Tracked
from reknit.worker.state.items.optimizers import parameters_of

if TYPE_CHECKING:
    from reknit.worker.ring.gradients.step_gradients import StepGradients, StepSummary

_SEARCH_DEPTH = 4  # An object behind more attributes of a tracked one counts as untracked.
_SAMPLING_PERIOD = 32  # In steps. A script may start to change its parameters after a warmup.
_SERIALIZATION_BUDGET = 0.002  # The share of the training time for checking serializability.
_UNSAVABLE = "so no checkpoint can be written, and no worker can join or be replaced"


class ScriptChecks:
    """The checks of a step, in the order of their calls. ``notify`` prints on the main process."""

    def __init__(
        self,
        tracked: Tracked,
        gradients: StepGradients,
        notify: Callable[[str], None],
        *,
        slots: int,
        stops_at_mismatch: bool,
    ) -> None:
        self._tracked = tracked
        self._gradients = gradients
        self._notify = notify
        self._slots = slots
        self._stops_at_mismatch = stops_at_mismatch
        self._optimizers = tracked.optimizers()
        self._step = 0

        self._sizes: list[int] = []  # They change if the state gains items or optimizers grow.
        self._serialize_at: dict[str, float] = {}
        self.unsavable: set[str] = set()  # The items whose latest serialization has failed.

        # The references to all optimizers that have stepped prevent the reuse of their IDs.
        self._seen: dict[int, Optimizer] = {}
        self._first_optimizer_step = 0
        # The names of the parameters that only untracked optimizers hold.
        self._untracked: dict[torch.Tensor, str] = {}
        self._untracked_gradients: dict[torch.Tensor, object] = {}

        self._sampled: Mapping[str, torch.Tensor] = {}  # The parameters, in some steps.
        self._samples: dict[str, int] = {}
        self._gradients_after_backward: dict[torch.Tensor, object] = {}

        # These describe the latest gradient that was written to `.grad`.
        self._stepped: set[str] = set()
        self._has_contribution = True
        self._is_finite = True
        self._versions_before_update: list[int] = []
        self._has_ever_stepped = False
        self._lost = _LostGradients(self._optimizers) if len(self._optimizers) > 1 else None

        if error := tracked.settings.schedulers.problem:
            self._stop_or_warn(error)
        self._hooks = [register_optimizer_step_post_hook(self._inspect_optimizer)]
        for name, optimizer in self._optimizers.items():
            # The name is bound, because the hooks of a wrapper may receive the optimizer inside it.
            self._hooks.append(optimizer.register_step_post_hook(partial(self._on_update, name)))

    def _stop_or_warn(self, error: UsageError) -> None:
        if self._stops_at_mismatch:
            raise error
        self._notify(f"warning: {error}")

    def _find_tracked(self, kind: type, *opaque: type) -> list[Any]:
        """Return the objects of a kind that are tracked, or held by one that should save them."""
        opaque += torch.Tensor, torch.nn.Module
        visits = reachable(
            self._tracked.non_modules, _SEARCH_DEPTH, lambda value: not isinstance(value, opaque)
        )
        return [visit.value for visit in visits if isinstance(visit.value, kind)]

    def before_step(self, step: int) -> None:
        """Check that the state can still be saved, before a failure makes that necessary."""
        self._step = step
        self._tracked.check_members()
        sizes = [len(self._tracked.items.declared)]
        for optimizer in self._optimizers.values():
            sizes.append(len(optimizer.state))
            sizes += [len(group["params"]) for group in optimizer.param_groups]
        if sizes != self._sizes:
            self._sizes = sizes
            self._tracked.check_optimizer_parameters()
            self._serialize_at = dict.fromkeys(self._tracked.other_items(), 0.0)

        for name, due in self._serialize_at.items():
            started = time.perf_counter()
            if started < due:
                continue
            problems = Contents({name: self._tracked.items.values.get(name)}).problems
            # Each item gets an equal share of the budget, so a slow one is checked less often.
            cost = (time.perf_counter() - started) * len(self._serialize_at)
            self._serialize_at[name] = started + cost / _SERIALIZATION_BUDGET
            if not problems:
                self.unsavable.discard(name)
            elif name not in self.unsavable:
                self.unsavable.add(name)
                self._notify(f"{problems[name]}, {_UNSAVABLE}")

    def before_micro_batches(self, step: int) -> None:
        """Inspect the gradients that the step will overwrite."""
        if step < EARLY:
            # This omits the parameters that a slot creates, such as an adversarial perturbation.
            versions = _gradient_versions(self._untracked)
            self._untracked_gradients = dict.fromkeys(self._untracked) | versions
        if self._lost and self._stepped:  # `after_step` covers a step without any update.
            self._lost.inspect(step, self._stepped)

    def before_slot(self, step: int) -> None:
        """Sample each parameter, since version counters miss changes through ``.data``."""
        self._gradients_after_backward = {}
        is_sampled = step < EARLY or step % _SAMPLING_PERIOD == 0
        self._sampled = dict(self._tracked.parameters()) if is_sampled else {}
        self._samples = _middle_elements(self._sampled)

    def after_backward(self, step: int, scaler: torch.amp.GradScaler | None) -> None:
        """Check the scaler, and record the gradients' versions."""
        if step >= EARLY:
            return
        self._gradients_after_backward = _gradient_versions(self._gradients.parameters)
        if scaler and scaler.is_enabled() and scaler not in self._find_tracked(type(scaler)):
            raise UsageError(
                "the GradScaler is not tracked, so joining workers and resumed runs would start "
                "with a different scale",
                hint="track it together with the model and the optimizer",
            )

    def after_slot(self) -> None:
        """Check that the script has changed neither parameters nor gradients in a micro-batch."""
        for name, element in _middle_elements(self._sampled).items():
            if element != self._samples[name]:
                raise UsageError(
                    f"parameters were changed inside the loop over the micro-batches: {name}",
                    hint="call optimizer.step() and update moving averages after that loop, once "
                    "per step; the number of its iterations depends on the number of workers",
                )
        before = self._gradients_after_backward
        # The gradient of a single micro-batch is that of the step.
        if before and self._slots > 1 and _gradient_versions(before).items() - before.items():
            raise UsageError(
                "the script modifies the gradients of a micro-batch after its backward pass, for "
                "example by clipping, which would affect each micro-batch separately",
                hint="modify the step's gradient after the loop over the micro-batches, as with "
                "ring.clip_grad_norm_, or in a callback's on_pre_optimizer_step; to modify each "
                "micro-batch's gradient on purpose, use a hook from parameter.register_hook",
            )

    def after_micro_batches(
        self, step: int, summary: StepSummary, *, has_metrics: bool, is_finite: bool
    ) -> None:
        """Check that the tracked parameters have received gradients, and that no others have."""
        parameters = self._gradients.parameters
        self._stepped.clear()
        self._is_finite = is_finite
        # All workers receive the same metrics, so an update that is computed from them is valid.
        self._has_contribution = has_metrics or bool(summary.weight)
        self._versions_before_update = []
        if step < EARLY or not self._has_contribution:
            self._versions_before_update = list(map(tensor_version, parameters))
        if self._lost:
            self._lost.gradient_step = step
        if step >= EARLY:
            return

        for parameter, version in _gradient_versions(self._untracked_gradients).items():
            if version != self._untracked_gradients[parameter] and _has_gradient([parameter]):
                refuse(
                    step,
                    "untracked parameter",
                    f"{self._untracked[parameter]} is trained but belongs to no tracked module, so "
                    "each worker would train a separate copy",
                    hint="track the module that contains it, and its optimizer",
                )
        if summary.loss is not None and not _gradient_versions(parameters):
            refuse(
                step,
                "no gradient",
                f"no tracked parameter received a gradient in step {step}",
                hint="track the model that computes the loss, and call neither "
                "optimizer.zero_grad() nor optimizer.step() between step.backward(loss) and "
                "the end of the loop over the micro-batches",
            )

    def _on_update(self, name: str, *_: object) -> None:
        self._stepped.add(name)
        self._has_ever_stepped = True
        if self._lost:
            self._lost.on_update(name)

    def _inspect_optimizer(self, optimizer: Optimizer, *_: object) -> None:
        """Inspect each optimizer of the process after its first step, in case it is untracked."""
        if id(optimizer) in self._seen:
            return
        if not self._seen:
            self._first_optimizer_step = self._step
        self._seen[id(optimizer)] = optimizer
        if optimizer in self._optimizers.values():
            return
        kind = type(optimizer).__name__
        names: dict[torch.Tensor, str] = {
            parameter: name for name, parameter in self._tracked.parameters()
        }
        updated = []
        for number, parameter in enumerate(parameters_of(optimizer)):
            if parameter in names:
                updated.append(names[parameter])
            elif self._step < EARLY:
                self._untracked[parameter] = f"parameter {number} of the {kind}"

        # A scheduler refers to its optimizer, but does not save it.
        if not updated or optimizer in self._find_tracked(Optimizer, LRScheduler):
            return
        if self._step > self._first_optimizer_step:  # A run in progress must not fail.
            reason = f"the {kind} that has started to update {updated[0]} is not tracked"
            self._tracked.unresumable_reason = reason
            self._notify(
                f"{reason}, {_UNSAVABLE}. Create the optimizer before ring.steps and declare it in "
                "the State. It may contain frozen parameters, or you can add them later with "
                "add_param_group"
            )
        elif _has_scheduler(optimizer) or any(optimizer.state.values()):
            raise UsageError(
                f"the {kind} that updates {updated[0]} is not tracked, so joining workers and "
                "resumed runs would start with a different state",
                hint="track the optimizer and its scheduler together with the model",
            )

    def after_step(self, step: int) -> None:
        """Reject an ignored edit, an update without a gradient, and a gradient without one."""
        self._tracked.settings.check(self._stop_or_warn, self._notify)
        parameters = self._gradients.parameters
        before = self._versions_before_update
        if before and before != list(map(tensor_version, parameters)):
            if not self._has_contribution:
                refuse(
                    step,
                    "update without gradient",
                    f"the weights changed after step {step}, although no micro-batch produced a "
                    "gradient, so the other workers cannot apply the same update",
                    hint="call step.backward(loss) or set p.grad inside `for batch in step:`",
                )
            return
        if self._stepped or not (self._optimizers and self._has_contribution and self._is_finite):
            return
        # Without the versions, an update by hand would look like no update.
        if (before or self._has_ever_stepped) and _has_finite_gradient(parameters):
            refuse(
                step,
                "unused gradient",
                f"no optimizer used the gradient of step {step}, and the next step replaces it: "
                "ring mode does not accumulate gradients across steps",
                hint="to accumulate gradients, use ring.steps(accumulate=…); to discard a "
                "gradient, call optimizer.zero_grad()",
            )

    def close(self) -> None:
        """Remove the optimizer hooks."""
        for hook in self._hooks:
            hook.remove()


class _LostGradients:
    """Detects a script that expects one of several optimizers to accumulate across steps.

    Each step overwrites ``.grad``, so this would lose half of the generator's gradients::

        discriminator_optimizer.step()
        if step.index % 2:
            generator_optimizer.step()
            generator_optimizer.zero_grad()

    A skipped gradient is a mistake only if the script clears its gradients after the optimizer's
    step. Otherwise it relies on each step to overwrite them. Either may be observed first.
    """

    def __init__(self, optimizers: dict[str, Optimizer]) -> None:
        self.gradient_step: int | None = None  # The latest step that has written `.grad`.
        self._optimizers = optimizers
        self._inspected_step = -1  # A script can iterate over a step again.
        self._unused_since: dict[str, int] = {}  # The step of a gradient that was left in place.
        self._missed: dict[str, tuple[int, int]] = {}  # That step, and that of the next update.
        self._clearing: set[str] = set()

    def inspect(self, step: int, stepped: set[str]) -> None:
        if step == self._inspected_step or self.gradient_step is None:
            return
        self._inspected_step = step
        # The gradient of a shared parameter is used if any of its optimizers has stepped.
        used = {weight for name in stepped for weight in parameters_of(self._optimizers[name])}
        for name, optimizer in self._optimizers.items():
            parameters = set(parameters_of(optimizer))
            if name in stepped:
                # Reading gradients waits for the device, so later steps need a reason.
                if (step < EARLY or name in self._missed) and not _has_gradient(parameters):
                    self._clearing.add(name)
                    self._check(name)
            elif not _has_gradient(parameters - used):
                self._unused_since.pop(name, None)
            elif name not in self._unused_since and _has_finite_gradient(parameters - used):
                self._unused_since[name] = self.gradient_step

    def on_update(self, name: str) -> None:
        if name in self._unused_since and self.gradient_step is not None:
            self._missed[name] = self._unused_since.pop(name), self.gradient_step
            self._check(name)

    def _check(self, name: str) -> None:
        if name in self._missed and name in self._clearing:
            since, step = self._missed.pop(name)
            refuse(
                step,
                f"lost gradient of {name}",
                f"{name} did not step in step {since}, and that gradient is not included in step "
                f"{step}: ring mode does not accumulate gradients across steps",
                hint=f"call {name}.step() in every step, or call {name}.zero_grad() to discard the "
                "gradient",
            )


def _has_scheduler(optimizer: Optimizer) -> bool:
    return any("initial_lr" in group for group in optimizer.param_groups)


def _largest_gradient(parameters: Iterable[torch.Tensor]) -> float:
    """Return the largest magnitude in the gradients, with a few kernels and one wait."""
    present = (weight.grad for weight in parameters if weight.grad is not None)
    dense = [grad.coalesce().values() if grad.is_sparse else grad for grad in present]
    return float(torch.nn.utils.get_total_norm([each for each in dense if each.numel()], math.inf))


def _has_gradient(parameters: Iterable[torch.Tensor]) -> bool:
    return _largest_gradient(parameters) != 0


def _has_finite_gradient(parameters: Iterable[torch.Tensor]) -> bool:
    """Return whether there is a nonzero gradient that a ``GradScaler`` would not skip."""
    return 0 < _largest_gradient(parameters) < math.inf


def _gradient_versions(parameters: Iterable[torch.Tensor]) -> dict[torch.Tensor, object]:
    """Identify each existing gradient, until it is replaced or modified in place."""
    return {
        weight: (id(weight.grad), tensor_version(weight.grad))
        for weight in parameters
        if weight.grad is not None
    }


def _middle_elements(parameters: Mapping[str, torch.Tensor]) -> dict[str, int]:
    """Return a checksum of one element of each parameter, with one wait for the device."""
    elements = []
    for parameter in parameters.values():
        middle = parameter.numel() // 2
        elements.append(parameter.detach().reshape(-1)[middle : middle + 1])
    return dict(zip(parameters, checksums(elements), strict=True))

"""Detects mistakes in a training loop that raise no error but produce wrong weights.

Examples are a gradient that no optimizer uses before the next step overwrites it, a gradient that only this worker has,
and a loss that does not depend on any tracked parameter. Most of these mistakes are errors in the first steps of a run
and warnings later (see ``script_misuse``).
"""

from __future__ import annotations

import inspect
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType, TracebackType
from typing import Any, Self

import torch

from reknit.runtime import _torch_compat
from reknit.runtime.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.process.failure import one_line
from reknit.worker.process.script_snapshot import is_user_file

from .flat_buffer import FlatLayout, StepSummary
from .hooks import StepHook
from .step_api import Step
from .tracked import Tracked


class ScriptChecks(StepHook):
    """Checks what the script does with the parameters, the gradients and the optimizers in each step.

    Args:
        tracked: The tracked objects.
        flat: The layout of the trained parameters.
        untracked: The parameters, by name, that one of the script's optimizers updates but that are not tracked.
    """

    def __init__(self, tracked: Tracked, flat: FlatLayout, untracked: Mapping[str, torch.Tensor]) -> None:
        self._flat = flat
        self._optimizers = {n: x for n, x in tracked.others.items() if isinstance(x, torch.optim.Optimizer)}
        self._hooks = [
            optimizer.register_step_post_hook(self._after_optimizer_step) for optimizer in self._optimizers.values()
        ]
        self._hooks += [
            optimizer.register_step_pre_hook(self._before_optimizer_step) for optimizer in self._optimizers.values()
        ]
        self._applied_step = self._entered_step = -1
        self._stepped_optimizers: set[int] = set()
        # By optimizer ID: the first step whose gradient was neither used nor cleared by the script.
        self._unused_since: dict[int, int] = {}
        # By optimizer ID: that step, and the later step in which the optimizer stepped without that gradient.
        self._stepped_without: dict[int, tuple[int, int]] = {}
        self._calls_zero_grad: set[int] = set()
        if len(self._optimizers) > 1:
            for optimizer in self._optimizers.values():
                self._wrap_zero_grad(optimizer)
        self._optimizer_stepped = self._optimizer_ever_stepped = False
        self._no_contribution = False
        self._nonfinite = False
        self._named_parameters = tracked.parameters()
        self._probes: list[bytes] = []
        self._versions: list[int] = []
        self._versions_after_backward: list[int] = []
        self._untracked = dict(untracked)
        self._untracked_gradients: list[tuple[int, int]] = []

    def close(self) -> None:
        """Remove the hooks from the optimizers."""
        while self._hooks:
            self._hooks.pop().remove()
        for optimizer in self._optimizers.values():
            vars(optimizer).pop("zero_grad", None)

    def _after_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._optimizer_stepped = self._optimizer_ever_stepped = True
        self._stepped_optimizers.add(id(optimizer))

    def _before_optimizer_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        since = self._unused_since.pop(id(optimizer), -1)
        if since >= 0:
            self._stepped_without[id(optimizer)] = since, self._applied_step
            self._check_lost_gradients(optimizer)

    def _on_zero_grad(self, optimizer: torch.optim.Optimizer) -> None:
        self._unused_since.pop(id(optimizer), None)
        self._calls_zero_grad.add(id(optimizer))
        self._check_lost_gradients(optimizer)

    def _check_lost_gradients(self, optimizer: torch.optim.Optimizer) -> None:
        """Reject a script that skips optimizer steps and expects the gradients to accumulate in the meantime.

        A script that calls the optimizer's ``zero_grad`` assumes that gradients are kept until that call.
        """
        if id(optimizer) not in self._calls_zero_grad or id(optimizer) not in self._stepped_without:
            return
        since, at = self._stepped_without.pop(id(optimizer))
        name = next(name for name, candidate in self._optimizers.items() if candidate is optimizer)
        script_misuse.refuse(
            at,
            f"lost gradient of {name}",
            f"{name} did not step in step {since}, and that gradient is not included in step {at}: ring mode does "
            "not accumulate gradients across steps",
            hint=f"call {name}.step() in every step, or call {name}.zero_grad() to discard the gradient",
        )

    def _wrap_zero_grad(self, optimizer: torch.optim.Optimizer) -> None:
        """Wrap an optimizer's ``zero_grad`` to detect calls, since reknit clears the gradients itself anyway."""
        zero, weak_self = type(optimizer).zero_grad, weakref.ref(self)

        def zero_grad(set_to_none: bool = True) -> None:
            zero(optimizer, set_to_none)
            check = weak_self()
            if check is not None:
                check._on_zero_grad(optimizer)  # noqa: SLF001 - It is this class.

        vars(optimizer)["zero_grad"] = zero_grad

    def before_micro_batches(self, step: int) -> None:
        """Record which optimizers have not used their gradients, which this step is about to overwrite."""
        self._untracked_gradients = self._untracked_gradient_versions() if step < script_misuse.EARLY else []
        if step == self._entered_step or self._applied_step < 0 or len(self._optimizers) < 2:
            return
        self._entered_step = step
        stepped = [o for o in self._optimizers.values() if id(o) in self._stepped_optimizers]
        idle = [o for o in self._optimizers.values() if id(o) not in self._stepped_optimizers]
        if not stepped:
            return  # `after_step` has checked this case.
        used = {id(p) for optimizer in stepped for p in _parameters(optimizer)}
        for optimizer in idle:
            gradient = _first_nonzero_gradient(p for p in _parameters(optimizer) if id(p) not in used)
            if gradient is None:
                self._unused_since.pop(id(optimizer), None)
            elif bool(torch.isfinite(gradient).all()):
                self._unused_since.setdefault(id(optimizer), self._applied_step)
        for optimizer in stepped if step < script_misuse.EARLY else ():
            if _first_nonzero_gradient(_parameters(optimizer)) is None:  # For example, after `model.zero_grad()`.
                self._on_zero_grad(optimizer)

    def _untracked_gradient_versions(self) -> list[tuple[int, int]]:
        return [(id(p.grad), _version(p.grad)) for p in self._untracked.values()]

    def _check_untracked(self, step: int) -> None:
        """Reject the script if the micro-batches left a gradient in an untracked parameter."""
        before, self._untracked_gradients = self._untracked_gradients, []
        now = self._untracked_gradient_versions() if before else []
        for (name, parameter), old, new in zip(self._untracked.items(), before, now, strict=False):
            if old != new and _first_nonzero_gradient([parameter]) is not None:
                module = "loss" if " " in name else name.partition(".")[0]  # As in "parameter 0 of self.optimizer".
                script_misuse.refuse(
                    step,
                    f"stranger {name}",
                    f"{name} is trained but belongs to no tracked module, so each worker would train a separate copy",
                    hint=f"track the module that contains it, and its optimizer: ring.track({module}={module}, …)",
                )

    def before_slot(self, step: int) -> None:
        """In the first steps of a run, record one element of each parameter to detect changes during a micro-batch."""
        self._probes = self._probe() if step < script_misuse.EARLY else []

    def after_backward(self, step: int) -> None:
        """In the first steps of a run, record the gradients' version counters to detect later in-place changes."""
        if step < script_misuse.EARLY:
            self._versions_after_backward = self._grad_versions()

    def after_slot(self) -> None:
        """Reject changes to parameters, and warn about changes to gradients, inside the micro-batch loop."""
        before, self._probes = self._probes, []
        for (name, _), old, now in zip(self._named_parameters, before, self._probe() if before else (), strict=False):
            if old != now:
                raise UsageError(
                    f"parameters were changed inside the loop over the micro-batches: {name}",
                    hint="call optimizer.step() and update moving averages after that loop, once per step; the number "
                    "of its iterations depends on the number of workers",
                )
        versions, self._versions_after_backward = self._versions_after_backward, []
        if versions and any(old != -1 != now != old for old, now in zip(versions, self._grad_versions(), strict=False)):
            script_misuse.warn_once(
                "changed gradients",
                "the script modifies gradients inside the loop over the micro-batches, for example by clipping. "
                "That affects each micro-batch separately. To modify the step's gradient, do so after the loop, "
                "for example with ring.clip_grad_norm_",
            )

    def _probe(self) -> list[bytes]:
        """Return one element of each parameter, to detect changes through ``.data``, which version counters miss."""
        return [_middle_element(parameter.detach()) for _, parameter in self._named_parameters]

    def _grad_versions(self) -> list[int]:
        return [_version(p.grad) for p in self._flat.parameters]

    def after_micro_batches(self, complete_step: Step, summary: StepSummary) -> None:
        """Report a script error if a step has a loss but no tracked parameter has received a gradient."""
        step = complete_step.index
        self._check_untracked(step)
        self._optimizer_stepped = False
        self._applied_step = step
        self._stepped_optimizers.clear()
        self._nonfinite = bool(complete_step.nonfinite)
        self._no_contribution = not summary.weight and not complete_step.metrics  # A script can also train on metrics.
        early = step < script_misuse.EARLY
        self._versions = (
            [_torch_compat.tensor_version(p) for p in self._flat.parameters] if early or self._no_contribution else []
        )
        if early and summary.loss is not None and all(p.grad is None for p in self._flat.parameters):
            script_misuse.refuse(
                step,
                "no gradient",
                f"no tracked parameter received a gradient in step {step}",
                hint="track the model that computes the loss, and call neither optimizer.zero_grad() nor "
                "optimizer.step() between step.backward(loss) and the end of the loop over the micro-batches",
            )

    def after_step(self, step: int) -> None:
        """Report a script error if the step's gradient was not used, or if the weights changed without a gradient."""
        changed = bool(self._versions) and self._versions != [
            _torch_compat.tensor_version(p) for p in self._flat.parameters
        ]
        if self._no_contribution:
            if changed:
                script_misuse.refuse(
                    step,
                    "gradients of its own",
                    f"the weights changed after step {step}, although no micro-batch produced a gradient, so the "
                    "other workers cannot apply the same update",
                    hint="call step.backward(loss) or set p.grad inside `for batch in step:`",
                )
            return
        if (
            self._optimizer_stepped
            or changed
            or self._nonfinite
            or not self._hooks
            or not (self._versions or self._optimizer_ever_stepped)
        ):
            return
        gradients = [p.grad for p in self._flat.parameters if p.grad is not None]
        if any(bool(g.any()) for g in gradients) and all(bool(torch.isfinite(g).all()) for g in gradients):
            script_misuse.refuse(
                step,
                "unused gradient",
                f"no optimizer used the gradient of step {step}, and the next step replaces it: ring mode does "
                "not accumulate gradients across steps",
                hint="to accumulate gradients, use ring.steps(accumulate=…); to discard a gradient, call "
                "optimizer.zero_grad()",
            )


def _middle_element(values: torch.Tensor) -> bytes:
    """Return the bytes of a tensor's middle element. Unlike its value, they compare equal for NaN."""
    if not values.numel() or values.layout is not torch.strided:
        return b""
    return values.reshape(-1)[values.numel() // 2].cpu().reshape(1).view(torch.uint8).numpy().tobytes()


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _first_nonzero_gradient(parameters: Iterable[torch.Tensor]) -> torch.Tensor | None:
    return next((p.grad for p in parameters if p.grad is not None and bool(p.grad.any())), None)


def _version(gradient: torch.Tensor | None) -> int:
    return -1 if gradient is None else _torch_compat.tensor_version(gradient)


class ExceptionTracer:
    """Records the exceptions that reach the script's own functions on this thread, even if they are caught.

    ``except RuntimeError: step.skip()`` drops a micro-batch for a reason that may be specific to one worker, such as a
    lack of memory. Python does not report caught exceptions, so the step loop computes a dropped micro-batch again
    inside this context manager. It does nothing if a debugger has installed a trace function.
    """

    def __init__(self) -> None:
        self.error = ""  # A one-line description of the latest exception, or empty if there was none.
        self._traced: list[FrameType] = []

    def __enter__(self) -> Self:
        """Install a trace function that records the exceptions raised in the script's code."""
        if sys.gettrace() is None:
            frame = inspect.currentframe()
            while frame is not None:
                if _is_user_code(frame):
                    frame.f_trace, frame.f_trace_lines = self._trace, False
                    self._traced.append(frame)
                frame = frame.f_back
            sys.settrace(self._trace_call)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Remove the trace function that records the script's exceptions."""
        if sys.gettrace() == self._trace_call:
            sys.settrace(None)
        while self._traced:
            frame = self._traced.pop()
            frame.f_trace, frame.f_trace_lines = None, True

    def _trace_call(self, frame: FrameType, _event: str, _value: Any) -> Any:
        if not _is_user_code(frame):
            return None
        frame.f_trace_lines = False
        return self._trace

    def _trace(self, _frame: FrameType, event: str, value: Any) -> Any:
        if event == "exception" and not issubclass(value[0], StopIteration | GeneratorExit):
            error = value[1] if isinstance(value[1], BaseException) else value[0](value[1])
            self.error = one_line(error)
        return self._trace


def _is_user_code(frame: FrameType) -> bool:
    file = frame.f_code.co_filename
    return not file.startswith("<") and is_user_file(file)  # Not frozen modules or generated code.

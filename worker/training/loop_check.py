"""Ways through the loop by which something else would be trained than the script means, found out in the step itself.

Each of them leaves the process well and the weights wrong: gradients that no optimizer used and that the next step
replaces, gradients that this worker alone has, losses that have nothing to do with what is tracked.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Iterator, Mapping

import torch

from reknit.runtime import _torch_compat
from reknit.runtime.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.state.tracked import Tracked

from .gradient.flat_buffer import Flat, Summary


class LoopCheck:
    """Looks at what the script does with a step's result; `strangers`: what it steps and does not track, by name."""

    def __init__(self, tracked: Tracked, flat: Flat, strangers: Mapping[str, torch.Tensor]) -> None:
        self._flat = flat
        self._optimizers = {n: x for n, x in tracked.others.items() if isinstance(x, torch.optim.Optimizer)}
        self._hooks = [optimizer.register_step_post_hook(self._stepped) for optimizer in self._optimizers.values()]
        self._hooks += [optimizer.register_step_pre_hook(self._steps) for optimizer in self._optimizers.values()]
        self._at = self._entered = -1
        self._stepping: set[int] = set()
        self._lost: dict[int, int] = {}
        """Optimizer -> first step whose gradient it has not used, and the script has not dropped."""
        self._missed: dict[int, tuple[int, int]] = {}
        """The same of those that have stepped since, and when."""
        self._zeroing: set[int] = set()
        """Optimizers whose gradients the script drops itself: it counts on it that what it does not drop adds up."""
        if len(self._optimizers) > 1:
            for optimizer in self._optimizers.values():
                self._listen_to_zeroing(optimizer)
        self._used = self._ever = False
        self._nobody = False
        self._skips = False
        self._all = tracked.parameters()
        self._before: list[bytes] = []
        self._versions: list[int] = []
        self._left: list[int] = []
        self._strangers = dict(strangers)
        self._strange: list[tuple[int, int]] = []

    def close(self) -> None:
        """Listen no more."""
        while self._hooks:
            self._hooks.pop().remove()
        for optimizer in self._optimizers.values():
            vars(optimizer).pop("zero_grad", None)

    def _stepped(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        self._used = self._ever = True
        self._stepping.add(id(optimizer))

    def _steps(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """An optimizer is about to step; raises as `_refuse_lost`."""
        since = self._lost.pop(id(optimizer), -1)
        if since >= 0:
            self._missed[id(optimizer)] = since, self._at
            self._refuse_lost(optimizer)

    def _zeroes(self, optimizer: torch.optim.Optimizer) -> None:
        """The script drops an optimizer's gradients; raises as `_refuse_lost`."""
        self._lost.pop(id(optimizer), None)
        self._zeroing.add(id(optimizer))
        self._refuse_lost(optimizer)

    def _refuse_lost(self, optimizer: torch.optim.Optimizer) -> None:
        """One has stepped without gradients of steps before: refused if the script drops what it wants to lose."""
        if id(optimizer) not in self._zeroing or id(optimizer) not in self._missed:
            return
        since, at = self._missed.pop(id(optimizer))
        name = next(name for name, one in self._optimizers.items() if one is optimizer)
        script_misuse.refuse(
            at,
            f"lost gradient of {name}",
            f"{name} did not step in step {since}, and its gradient of then is not in that of step {at}: gradients are "
            "not added up over steps",
            hint=f"let {name} step in each step, or call {name}.zero_grad() after each in which it does not",
        )

    def _listen_to_zeroing(self, optimizer: torch.optim.Optimizer) -> None:
        """Inside the loop over the micro-batches nothing is to be seen of it: gradients begin at zero there anyway."""
        zero, ours = type(optimizer).zero_grad, weakref.ref(self)

        def zero_grad(set_to_none: bool = True) -> None:
            zero(optimizer, set_to_none)
            check = ours()
            if check is not None:
                check._zeroes(optimizer)  # noqa: SLF001 - It is this class.

        vars(optimizer)["zero_grad"] = zero_grad

    def entered(self, step: int) -> None:
        """The script comes to the loop over the micro-batches of a step: what is left in `.grad` will be replaced."""
        self._strange = self._strange_gradients() if step < script_misuse.EARLY else []
        if step == self._entered or self._at < 0 or len(self._optimizers) < 2:
            return
        self._entered = step
        stepped = [o for o in self._optimizers.values() if id(o) in self._stepping]
        idle = [o for o in self._optimizers.values() if id(o) not in self._stepping]
        if not stepped:
            return  # `left` has looked at that
        used = {id(p) for optimizer in stepped for p in _parameters(optimizer)}
        for optimizer in idle:
            some = _some_gradient(p for p in _parameters(optimizer) if id(p) not in used)
            if some is None:
                self._lost.pop(id(optimizer), None)
            elif bool(torch.isfinite(some).all()):
                self._lost.setdefault(id(optimizer), self._at)
        for optimizer in stepped if step < script_misuse.EARLY else ():
            if _some_gradient(_parameters(optimizer)) is None:  # `model.zero_grad()`, say
                self._zeroes(optimizer)

    def _strange_gradients(self) -> list[tuple[int, int]]:
        return [(id(p.grad), _version(p.grad)) for p in self._strangers.values()]

    def _refuse_strangers(self, step: int) -> None:
        """Early in a run: raise if this worker's micro-batches have left gradients in what is not tracked."""
        before, self._strange = self._strange, []
        now = self._strange_gradients() if before else []
        for (name, parameter), was, has in zip(self._strangers.items(), before, now, strict=False):
            if was != has and _some_gradient([parameter]) is not None:
                module = "loss" if " " in name else name.partition(".")[0]  # "parameter 0 of self.optimizer"
                script_misuse.refuse(
                    step,
                    f"stranger {name}",
                    f"{name} is trained and in no tracked module: each worker would train its own",
                    hint=f"track the module that has it, and its optimizer: ring.track({module}={module}, …)",
                )

    def handed_out(self, step: int) -> None:
        """A micro-batch of this step is given to the script."""
        self._before = self._probe() if step < script_misuse.EARLY else []

    def backpropagated(self, step: int) -> None:
        """`step.backward` has left its gradients in a micro-batch of this step."""
        if step < script_misuse.EARLY:
            self._left = self._grad_versions()

    def computed(self) -> None:
        """The script is done with a micro-batch: refuse, early in a run, that it has changed any parameter."""
        before, self._before = self._before, []
        for (name, _), was, now in zip(self._all, before, self._probe() if before else (), strict=False):
            if was != now:
                raise UsageError(
                    f"parameters were changed inside the loop over the micro-batches: {name}",
                    hint="call optimizer.step(), and update averages and momentum encoders, after the loop, once a "
                    "step: how often the loop runs depends on the number of workers",
                )
        left, self._left = self._left, []
        if left and any(was != -1 != now != was for was, now in zip(left, self._grad_versions(), strict=False)):
            script_misuse.tell(
                "changed gradients",
                "the script changes gradients inside the loop over the micro-batches (clipping, say): that acts on "
                "each of them by itself; on the gradient of the step acts what comes after the loop, such as "
                "ring.clip_grad_norm_",
            )

    def _probe(self) -> list[bytes]:
        """One number of each parameter: a change through `.data` bumps no version."""
        return [_number(parameter.detach()) for _, parameter in self._all]

    def _grad_versions(self) -> list[int]:
        return [_version(p.grad) for p in self._flat.parameters]

    def applied(self, step: int, summary: Summary, *, logged: bool, finite: bool) -> None:
        """A step's result is in place: refuse, early in a run, a loss without any gradient.

        `logged`: it has metrics, by which the script may train; `finite`: no slot is known to have had NaN or Inf.
        """
        self._refuse_strangers(step)
        self._used = False
        self._at = step
        self._stepping.clear()
        self._skips = not finite
        self._nobody = not summary.taken and not logged
        early = step < script_misuse.EARLY
        self._versions = (
            [_torch_compat.tensor_version(p) for p in self._flat.parameters] if early or self._nobody else []
        )
        if early and summary.loss is not None and all(p.grad is None for p in self._flat.parameters):
            script_misuse.refuse(
                step,
                "no gradient",
                f"no tracked parameter has a gradient from the losses of step {step}",
                hint="track the model that computes the loss, and call neither optimizer.zero_grad() nor "
                "optimizer.step() between step.backward(loss) and the end of the loop over the micro-batches",
            )

    def left(self, step: int) -> None:
        """The script wants the next step: refuse, early in a run, that the gradient of this one was not used."""
        changed = bool(self._versions) and self._versions != [
            _torch_compat.tensor_version(p) for p in self._flat.parameters
        ]
        if self._nobody:
            if changed:
                script_misuse.refuse(
                    step,
                    "gradients of its own",
                    f"weights were changed after step {step}, though none of its micro-batches gave a gradient: "
                    "what the script has computed is known to this worker alone",
                    hint="call step.backward(loss) in `for batch in step:`, or put gradients into p.grad there",
                )
            return
        if self._used or changed or self._skips or not self._hooks or not (self._versions or self._ever):
            return
        gradients = [p.grad for p in self._flat.parameters if p.grad is not None]
        if any(bool(g.any()) for g in gradients) and all(bool(torch.isfinite(g).all()) for g in gradients):
            script_misuse.refuse(
                step,
                "unused gradient",
                f"no optimizer has used the gradient of step {step}, and the next step replaces it: gradients are not "
                "added up over steps",
                hint="to add up several say ring.steps(accumulate=…); to drop a gradient call optimizer.zero_grad()",
            )


def _number(values: torch.Tensor) -> bytes:
    """The bits of the number in the middle; so that NaN is equal to itself."""
    if not values.numel() or values.layout is not torch.strided:
        return b""
    return values.reshape(-1)[values.numel() // 2].cpu().reshape(1).view(torch.uint8).numpy().tobytes()


def _parameters(optimizer: torch.optim.Optimizer) -> Iterator[torch.Tensor]:
    return (parameter for group in optimizer.param_groups for parameter in group["params"])


def _some_gradient(parameters: Iterable[torch.Tensor]) -> torch.Tensor | None:
    """The first gradient that is not zero."""
    return next((p.grad for p in parameters if p.grad is not None and bool(p.grad.any())), None)


def _version(gradient: torch.Tensor | None) -> int:
    return -1 if gradient is None else _torch_compat.tensor_version(gradient)

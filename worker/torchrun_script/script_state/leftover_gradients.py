"""Gradients that the script has not zeroed: under torchrun the next ones are added to them.

So it is where accumulation grows while training warms up, where the last batches of an epoch are too few for a step,
and for parameters that are in no optimizer: `optimizer.zero_grad()` passes them over, and clipping counts them.

    take()    the step begins; a slot has to begin without gradients
    lend()    they are in `.grad` again, for the script to drop them in whichever way
    look()    its first `loss.backward()`: what is still there…
    add()     …is added to the step's gradient

Most scripts drop all after the step has begun. So those that were once seen to be dropped there are not copied.
"""

from __future__ import annotations

from typing import Any

import torch

from reknit.worker.process import script_misuse


class LeftOver:
    """A part of the state.

    Args:
        objects: what is tracked, by name.

    Attributes:
        used: an optimizer has stepped since the last gradient was there.
    """

    def __init__(self, objects: dict[str, Any]) -> None:
        self.used = True
        modules = [(name, one) for name, one in objects.items() if isinstance(one, torch.nn.Module)]
        named = {one: name for root, module in modules for name, one in module.named_parameters(root)}
        self._parameters, self._names = list(named), list(named.values())
        self._taken = False
        self._there: dict[int, torch.Tensor | None] = {}  # the script's own tensors; None: they were another worker's
        self._copies: dict[int, torch.Tensor] = {}  # of those that may count
        self._dropped: set[int] = set()
        self._seen: set[int] = set()  # to be dropped, in this step
        self._counts: set[int] = set()  # were left, and not zero, at the newest look
        self._lent = False
        self._left: dict[int, torch.Tensor | None] = {}  # None: zeros

    def take(self) -> None:
        """A step begins; nothing if that is known."""
        if not self._taken:
            there = self._gradients()
            self._taken, self._there, self._copies = True, dict(there), self._copied(there)
            for number in self._there:
                self._parameters[number].grad = None

    def lend(self, *, replaced: bool) -> None:
        """The script goes on with the step's first round; `replaced`: the ring has written over its tensors since."""
        self._lent, self._left = True, {}
        for number, gradient in self._there.items():
            self._parameters[number].grad = self._made(number) if replaced or gradient is None else gradient
        self._there = dict.fromkeys(self._there)

    def look(self, step: int) -> None:
        """`loss.backward()` is called.

        Raises:
            UsageError: early in a run, a gradient is left that the script has dropped in the steps before.
        """
        if not self._lent:
            return
        self._lent, left = False, self._gradients()
        unknown = {n: one for n, one in left.items() if n in self._copies or n in self._dropped}
        counts = self._counts = _not_zero(unknown)
        for number in left:
            self._parameters[number].grad = None
        self._left = {n: one.clone() if n in counts and n in self._copies else None for n, one in left.items()}
        self._seen = self._copies.keys() - counts if self.used else set()
        if lost := counts - self._copies.keys():
            script_misuse.refuse(
                step,
                "zeroed at times",
                f"the gradient of {self._names[min(lost)]} is zeroed after some optimizer steps, and not before step "
                f"{step}: under torchrun it would be used once more, here it is not",
                hint="call optimizer.zero_grad() right after optimizer.step() where it is to be zeroed, or start the "
                "script with `reknit run --restart`",
            )

    def add(self) -> None:
        """The step's gradients are in place."""
        for number, left in self._left.items():
            one = self._parameters[number]
            if one.grad is None:
                one.grad = torch.zeros_like(one) if left is None else left
            elif left is not None:
                one.grad = one.grad + left
        self._dropped |= self._seen
        self._taken = self.used = False
        self._there, self._copies, self._left = {}, {}, {}

    def _gradients(self) -> dict[int, torch.Tensor]:
        return {number: grad for number, one in enumerate(self._parameters) if (grad := one.grad) is not None}

    def _copied(self, gradients: dict[int, torch.Tensor]) -> dict[int, torch.Tensor]:
        maybe = {n: one for n, one in gradients.items() if not self.used or n not in self._dropped}
        # in host memory until they are known to count: a GPU may have no room for all gradients once more
        places = {n: maybe[n].device if n in self._counts else "cpu" for n in sorted(_not_zero(maybe))}
        return {number: maybe[number].detach().to(place, copy=True) for number, place in places.items()}

    def _made(self, number: int) -> torch.Tensor:
        one = self._parameters[number]
        return torch.empty_like(one).copy_(self._copies[number]) if number in self._copies else torch.zeros_like(one)

    def state_dict(self) -> dict[str, Any]:
        """As it was when the step began, or as it is behind it; tensors by the number of the parameter."""
        there, copies = list(self._there), self._copies
        if not self._taken:
            there, copies = list(self._gradients()), self._copied(self._gradients())
        state = {"there": there, "dropped": sorted(self._dropped), "taken": self._taken, "used": self.used}
        return state | {str(number): one for number, one in copies.items()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """As they are elsewhere."""
        self._copies = {int(name): one.clone() for name, one in state.items() if name.isdigit()}
        self._there, self._dropped = dict.fromkeys(state.get("there", self._copies)), set(state.get("dropped", ()))
        self._taken, self.used = state.get("taken", True), state.get("used", False)
        for number in () if self._taken else self._there:  # the script may drop them before its next step
            self._parameters[number].grad = self._made(number)


def _not_zero(gradients: dict[int, torch.Tensor]) -> set[int]:
    """A GPU is waited for once."""
    if not gradients:
        return set()
    device = next(iter(gradients.values())).device
    found = torch.stack([one.any().to(device) for one in gradients.values()]).tolist()
    return {number for number, counts in zip(gradients, found, strict=True) if counts}

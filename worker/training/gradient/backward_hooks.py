"""Gradients on their way: copied into the slot's buffer as soon as backward has finished them, and compared at the end.

A gradient may change after backward has told of it: a second backward in the same micro-batch, clipping or unscaling in
place, a hook of the user's, `p.grad.data.mul_`, which no version counter tells. So

* nothing is copied before every parameter's gradient has come equally often in each of the last slots;
* nothing is given to the ring before the copies of `DRY_RUNS` slots were equal, bit for bit, to the gradients that
  the slots ended with;
* the copies of each slot are compared in the same way before the slot's last pieces are given to the ring, so a step
  in which they differ is not committed anywhere. It is reduced again, and this worker does not overlap any more.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable

import torch

from reknit.runtime.large_buffers import Buffer
from reknit.worker.collective.flat_layout import Chunk
from reknit.worker.ring.driver import RingDriver

from .flat_buffer import Flat
from .tensor_sections import real

DRY_RUNS = 3
STEADY = 3
"""Slots in a row in which each gradient must have come equally often."""


class Arrivals:
    """See the module; one a session, used by the main thread."""

    def __init__(self, flat: Flat, shared: RingDriver, say: Callable[[str], None], *, enabled: bool) -> None:
        self._flat = flat
        self._shared = shared
        self._early = shared.partial_slot
        self._say = say
        self.early_slots = 0  # slots of which some pieces were to be had before they were complete
        self._possible = enabled
        self._prefix = 0
        self._given = 0
        self._views: list[torch.Tensor] = []
        self._buffer: Buffer | None = None
        self._live = self._full = False
        self._hooks: list[torch.utils.hooks.RemovableHandle] = []
        self._learn()

    def _learn(self) -> None:
        """Nothing is known yet of how gradients come in this layout."""
        flat = self._flat
        self._ends = _ends(flat.shape.chunks(), flat.complete_with())
        self._possible = self._possible and all(p.device.type == "cpu" for p in flat.layout)
        self._dry_runs = 0
        self._steady = 0
        self._usual: list[int] = []
        self._fired = [0] * len(flat.layout)
        self._copied = [False] * len(flat.layout)

    @property
    def possible(self) -> bool:
        """False if overlap is disabled, or is known to be incompatible with this model or script."""
        return self._possible

    def begin(self, step: int, slot: int, *, full: bool) -> None:
        """A slot's forward is next.

        Args:
            full: it is a full micro-batch: its gradients are not weighted.
        """
        if not self._possible:
            self._unlisten()
            return
        if not self._hooks:
            self._listen()
        self._full = full
        self._fired = [0] * len(self._fired)
        if self._steady < STEADY or not self._flat.steady:
            return
        verified = self._dry_runs >= DRY_RUNS
        if verified and not full:
            return
        self._buffer = self._shared.pool.take(self._shared.state.slot_shape)
        self._live = verified and self._early.begin(step, slot, self._buffer)
        if verified and not self._live:
            self._shared.pool.give(self._buffer)  # not the last slot: nothing would come of it
            self._buffer = None
            return
        self._views = self._flat.gradients(self._buffer)
        self._copied = [False] * len(self._copied)
        self._prefix = self._given = 0
        for number, times in enumerate(self._usual):
            if not times:  # no gradient, as ever
                self._views[number].zero_()
                self._copied[number] = True
        self._advance()

    def end(self, *, scaled: bool = False) -> tuple[Buffer | None, list[bool]]:
        """The slot's backward is over; returns the buffer that holds some of its gradients already, and which; or None.

        `scaled`: they are yet to be weighted: what was copied is not what the ring is to get.
        """
        if not self._hooks:
            return None, []
        if self._fired == self._usual:
            self._steady += 1
        else:
            self._usual, self._steady = list(self._fired), 1
        buffer, self._buffer = self._buffer, None
        if buffer is None:
            return None, []
        live, self._live = self._live, False
        self.early_slots += bool(live and self._given)
        if scaled and self._full:
            why = "the script gives its losses a weight"
        else:
            different = self._different()
            if different is None:
                self._dry_runs += 1
                return buffer, self._copied
            why = f"the gradient of {self._flat.name_of(different)} changes after backward has finished it"
        self._possible = False
        self._unlisten()
        self._say(f"{why}: gradients enter the ring after backward, for the rest of this run")
        if live and self._early.invalidate(f"overlap: {why}; reduced again without"):
            return None, []  # the buffer may still be under way
        return buffer, []

    def give_up(self) -> None:
        """The slot is not computed to its end now: later from its beginning, to the same bits."""
        self._buffer, self._live = None, False
        self._early.end()

    def renew(self) -> None:
        """The layout is another one; where a slot has found that out at its end, what it gave before is void."""
        buffer, live = self._buffer, self._live
        self._live = False
        self._unlisten()
        self._learn()
        if buffer is not None and not (
            live and self._early.invalidate("overlap: other parameters are trained from here on")
        ):
            self._shared.pool.give(buffer)

    def handed_in(self) -> None:
        """The slot is with the exchange."""
        self._early.end()

    def close(self) -> None:
        """Take the hooks off the parameters, for good."""
        self._possible = False
        self._unlisten()

    # ---------------------------------------------------------------------------------------------- backward

    def _unlisten(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
        self._buffer = None
        self._steady = 0

    def _listen(self) -> None:
        if not all(parameter.requires_grad for parameter in self._flat.layout):
            return  # one is frozen for a while
        ours = weakref.WeakMethod(self._arrived)  # the model may outlive us

        def hook(number: int) -> Callable[[torch.Tensor], None]:
            def arrived(parameter: torch.Tensor) -> None:
                call = ours()
                if call is not None:
                    call(number, parameter)

            return arrived

        self._hooks = [p.register_post_accumulate_grad_hook(hook(n)) for n, p in enumerate(self._flat.layout)]

    def _arrived(self, number: int, parameter: torch.Tensor) -> None:
        self._fired[number] += 1
        if self._buffer is None or self._fired[number] != self._usual[number] or self._copied[number]:
            return
        grad = parameter.grad
        if grad is None or grad.layout is not torch.strided:
            return
        self._views[number].copy_(real(grad.detach()))
        self._copied[number] = True
        if number == self._prefix:
            self._advance()

    def _advance(self) -> None:
        while self._prefix < len(self._copied) and self._copied[self._prefix]:
            self._prefix += 1
        given = self._ends[self._prefix]
        if self._live and given > self._given:
            self._given = given
            self._early.advance(given)

    # --------------------------------------------------------------------------------------------- afterwards

    def _different(self) -> int | None:
        """The first parameter whose gradient is not what was copied; bit for bit, so that NaN is equal to itself."""
        for number, (parameter, copied) in enumerate(zip(self._flat.layout, self._copied, strict=True)):
            if copied and not _same(parameter.grad, self._views[number]):
                return number
        return None


def _same(grad: torch.Tensor | None, copy: torch.Tensor) -> bool:
    if grad is None:
        return not copy.view(_BITS[copy.dtype]).any()
    if grad.layout is not torch.strided:
        return False
    value = real(grad.detach()).to(copy.dtype)
    return value.shape == copy.shape and torch.equal(value.view(_BITS[copy.dtype]), copy.view(_BITS[copy.dtype]))


_BITS = {torch.float32: torch.int32, torch.float64: torch.int64}


def _ends(cut: tuple[Chunk, ...], ends: list[int]) -> list[int]:
    """How many pieces are complete with the first n parameters of the layout, for each n."""
    found = []
    complete = 0
    for end in ends:
        while complete < len(cut) and cut[complete].end <= end:
            complete += 1
        found.append(complete)
    return found

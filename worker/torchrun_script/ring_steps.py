"""The ring's steps, slot by slot: each slot of this worker is so many rounds of the script's loop.

A step in which nothing is computed here (somebody who catches up, or has no slot) has a round that leaves no trace:
forward with some batch, and then the gradient that the others have computed. For what the script does with it is known
to the script alone.
"""

from __future__ import annotations

import collections
import contextlib
import os
import signal
from collections.abc import Callable, Iterator
from typing import Any

import torch

from reknit.core import msgpack_codec
from reknit.core.errors import UsageError
from reknit.worker.process import script_misuse
from reknit.worker.training_loop.step_api import Step

from .batches.iterations_per_step import Rounds
from .collectives.process_group import Given
from .learning import are_the_loss
from .refusals.check_accumulation import AccumulationCheck
from .refusals.loop_errors import USE_THE_RING
from .replay_for_collectives import RoundAgain
from .ring_interface import Run
from .side_effects_only_round import without_trace

_REDUCES = ("all_reduce(SUM", "all_reduce(AVG", "reduce(SUM", "reduce(AVG")


class RingSteps:
    """See the module.

    Args:
        run: the run.
        steps: that it gives.
        rounds: what a step is.
        spare: some batch, for rounds that leave no trace.
        asks: see `RoundAgain`.
    """

    def __init__(self, run: Run, steps: Iterator[Step], rounds: Rounds, spare: Any, *, asks: bool) -> None:
        self._run, self._steps, self._rounds = run, steps, rounds
        self.spare = spare
        self.queue: collections.deque[Any] = collections.deque()  # the slot's batches that were not asked for yet
        self.number = -1
        self.complete = True  # the mean gradient is there
        self._step: Step | None = None
        self._slots: Iterator[Any] = iter(())
        self._batches: list[Any] = []
        self._left = 0  # calls of backward in this slot
        self._ghost: contextlib.ExitStack | None = None
        self._again = RoundAgain(run.size, asks=asks)
        self._accumulation = AccumulationCheck()
        self._loss = torch.zeros(())
        self._total: torch.Tensor | None = None  # of the slot's, as a script adds them up

    @property
    def ends_epoch(self) -> bool:
        """The step is the last one of its epoch."""
        assert self._step is not None
        return self._step.ends_epoch

    def next_step(self) -> None:
        """Go on to the next step; its slots begin with `open`."""
        step = next(self._steps, None)
        if step is None:  # the others have ended the run
            raise SystemExit(0)
        self._step, self.number, self.complete = step, step.index, False

    def open(self) -> bool:
        """Begin the step's first slot here; False: there is none, but a round that leaves no trace."""
        assert self._step is not None
        self._slots = iter(self._step)
        batches = self._next_slot(self._step)
        if batches is None:
            self._ghost = without_trace(self._run.tracked)
            batches = [self.spare] * self._run.rounds_in(self.number)
        self._begin_slot(self._step, batches)
        return self._ghost is None

    def _next_slot(self, step: Step) -> list[Any] | None:
        """The next slot's batches; None: the step is complete."""
        slot = next(self._slots, None)
        if step.index != self.number:
            # The run went on without this worker, and it has the state of another step now. In the middle of a round
            # the script could go on with nothing: another process begins where the others are.
            script_misuse.tell("anew", "the run went on without this worker; another one takes its place")
            os.kill(os.getpid(), signal.SIGKILL)
        return None if slot is None else self._run.rounds_of(slot)

    def _begin_slot(self, step: Step, batches: list[Any]) -> None:
        self._again.begin(step, self._run.tracked, self._run.seed)
        self._take_up(batches)

    def _take_up(self, batches: list[Any]) -> None:
        self._batches = batches
        self.queue = collections.deque(batches)
        self._left = self._rounds.calls_in(len(batches))
        self.spare = batches[0]
        self._total = None

    def backward(self, loss: torch.Tensor, options: dict[str, Any]) -> bool:
        """The script calls `loss.backward()`; returns True if that was the slot's last call."""
        assert self._step is not None
        scaled = getattr(loss, "reknit_unscaled", None)  # see `torch_patches`: so that the step's loss is the script's
        self._loss = (loss if scaled is None else scaled[0]).detach()
        self._total = self._loss if self._total is None else self._total + self._loss
        self._left -= 1
        if self._ghost is None:
            self._accumulation.before_backward()
            if scaled is None:
                self._step.backward(loss, **options)
            else:
                self._step.backward(scaled[0], scaler=scaled[1], **options)
            if self._left:
                self._accumulation.after_backward(self.number)
        return not self._left

    def end_slot(self, tell: Callable[[], dict[str, Any]]) -> bool:
        """The last gradient of a slot is there, or of a round that leaves no trace.

        Args:
            tell: gives what the others have to know of this slot: it travels with its gradient.

        Returns:
            True if the script has further rounds to go through; False: the step is complete.
        """
        assert self._step is not None
        if self._ghost is not None:
            depend = self._again.look(self._loss)
            self._ghost.close()
            self._ghost = batches = None
            self._again.check(depend)
        else:
            brought, told = self._again.computed(self._run.tracked, self._loss), tell()
            if brought or told:
                self._step.attach(msgpack_codec.pack([brought, told]))
            batches = self._next_slot(self._step)
        if batches is not None:
            self._begin_slot(self._step, batches)
        elif self._again.wanted:
            self._ghost = without_trace(self._run.tracked)
            self._again.repeat(self._step)
            self._take_up(self._batches)
        else:
            self.complete = True
        return not self.complete

    def told(self) -> list[dict[str, Any]]:
        """What the step's slots have told; see `end_slot`."""
        assert self._step is not None
        return [told for _, data in self._step.attached if (told := msgpack_codec.unpack(data)[1])]

    # ------------------------------------------------------------------------------------------ what the script asks

    def exchange(self, given: Given) -> dict[int, Given] | None:
        """Return what all processes bring to a collective in the step; None: that is not known any more."""
        if not self.complete:
            return self._again.collectives.exchange(given)
        means = self.means(given.tensors) if given.call.startswith(_REDUCES) else None
        return None if means is None else dict.fromkeys(range(self._run.size), Given(given.call, means, given.where))

    def means(self, tensors: tuple[torch.Tensor, ...]) -> tuple[torch.Tensor, ...] | None:
        """Return the mean over all processes of what the script has after a step, if it is the step's loss."""
        mean = self._step.loss if self.complete and self._step is not None else None
        if mean is None or self._total is None or not are_the_loss(tensors, self._total):
            return None
        return (torch.full_like(tensors[0], mean),)

    def ends_step(self, rounds: int) -> bool:
        """See `Driver.ends_step`.

        Raises:
            UsageError: the steps that the script makes have another number of them.
        """
        if self._rounds.rounds != rounds:
            raise UsageError(
                f"gradients are used after {self._rounds.rounds} of {rounds} batches of a step",
                hint="clip them under `if accelerator.sync_gradients:`",
            )
        return self._left <= self._rounds.calls_in(1)

    def uses_gradient(self) -> None:
        """An optimizer steps, or gradients are clipped.

        Raises:
            UsageError: there is none yet.
        """
        if not self.complete:
            raise UsageError(
                f"the gradient is used after {self._rounds.calls - self._left} of {self._rounds.calls} calls of "
                "loss.backward(), and in the first step it was used after all of them",
                hint=f"reknit can't follow steps of different lengths: {USE_THE_RING}",
            )

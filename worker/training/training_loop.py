"""The main thread's side of a run: the loop of the script, and in it what is to be done next.

One `Run` a session, made by `ring.steps(...)`. Its tasks come from `RingDriver.next_task`; `Slots` has slots
computed, `Replica` is the state that results are applied to, `JobEventListener` (bus thread) what the job says.
"""

from __future__ import annotations

import functools
import sys
import time
from collections.abc import Generator, Iterator
from typing import Any, assert_never

from reknit.runtime.errors import UsageError
from reknit.worker.data import script_random_generators
from reknit.worker.process import script_misuse, sigterm
from reknit.worker.process.failure import Left
from reknit.worker.ring import events as ev
from reknit.worker.ring.tasks import (
    Apply,
    Audit,
    Begin,
    Compute,
    Copy,
    Done,
    Leave,
    Load,
    Rejoin,
    Restore,
    Result,
    StateCopy,
    Verify,
)
from reknit.worker.state.optimizer_metadata import added_already

from .closure_reevaluation import further_pass
from .exception_listener import ErrorListener
from .leave_loop import Ending
from .run_parts import Parts
from .step_api import Step
from .stream_position_state import take_position
from .untracked_state import UntrackedVariables, is_check_due, script_variables


def _script_variables() -> dict[str, Any]:
    return script_variables(sys._getframe())  # noqa: SLF001 - It is documented.


class Run(Parts):
    """The loop over the steps, as the main thread goes through it."""

    _brought: StateCopy | None = None  # a state that was received before the script had begun the step

    @functools.cached_property
    def ending(self) -> Ending:
        """How the script's part in the run ends."""
        return Ending(self, self.take)

    # ------------------------------------------------------------------------------------------ the loop

    def steps(self) -> Iterator[Step]:
        """See `Ring.steps`."""
        shared = self.shared
        self._untracked = UntrackedVariables(_script_variables(), self._tracked)
        entered = self.take(None)
        if not isinstance(entered, Begin):
            raise AssertionError(f"a run begins with {entered}")  # noqa: TRY004 - a bug here, not a wrong argument
        slots = self.slots
        slots.step = entered.step
        shared.send(ev.LoopEntered(entered.step))
        self._untracked.resumed(entered.step)
        looks, steps_done = 2, 0
        while slots.step < shared.state.total:
            sigterm.keep()
            if is_check_due(steps_done):
                self._untracked.check(_script_variables())
            self.replica.begin(slots.step)
            if looks:  # at the beginning, and when the script has gone through a step
                looks -= 1
                frame = sys._getframe().f_back  # noqa: SLF001
                self.batches.scripts = script_random_generators.kept_by_script(frame, self._tracked.others)
            first = slots.step - self.accumulation.done  # who joins may do so after some of a step's rounds
            self.begin_data()
            step = self.current = Step(self, first)
            self.stage = "before"
            try:
                with added_already(() if self._brought is None else self._tracked.others.values()):
                    yield step
            except GeneratorExit:  # a `break`, or an error: who uses the ring next knows which
                self.broken_off = True
                raise
            step.check_finished()
            self.check.left(step.index)
            slots.step = step.index + 1
            steps_done += 1
        self._untracked.check(_script_variables())
        self.current = None
        self.ending.after_last_step()

    def begin_data(self) -> None:
        """Seed for the step that begins, and have its epoch's order drawn if that is not known."""
        self.batches.begin(self.slots.step - self.accumulation.done)
        self._orders.begin(self.slots.step, self.shared.ledger)

    def _changed_variables(self) -> str:
        """Return the names of the untracked variables that have changed, for a message about a disagreement."""
        self._untracked.check(_script_variables())
        return self._untracked.names()

    def work_on(self, step: Step) -> Generator[Any]:
        """Compute slots as they are handed out until the step's result is there; yields micro-batches."""
        if step is not self.current:
            raise UsageError(
                f"step {step.index} is over, and with it its micro-batches", hint="go through them inside the step"
            )
        if step.complete:
            if step.rounds > 1:
                raise UsageError(
                    f"step {step.index} took {step.rounds} rounds, and its micro-batches were asked for again",
                    hint="a step that is gone through several times (L-BFGS, SAM) takes one round: no accumulate",
                )
            self._tracked.settings.before_micro_batches()
            yield from further_pass(step, self.shared, self.batches, self._flat, self.slots)
            self._tracked.settings.after_micro_batches()
            step.passes += 1
            self.batches.settle(step.index, step.passes)
            return
        self._enter(step)
        while not step.complete:
            match self.take(step):
                case Compute(number, slot, orphan):
                    yield from self._compute(step, number, slot, orphan=orphan)
                case Audit(number, slot):
                    yield from self._hand_out_apart(step, number, slot)
                    self.slots.end_audit(step, number, slot)
                case Apply(number, result):
                    self._apply(step, number, result)
                case Begin(number):
                    self._jump(step, number)
                case Done():
                    raise self.ending.overruled()
                case never:
                    assert_never(never)

    def _enter(self, step: Step) -> None:
        """The script has come to the loop over the micro-batches."""
        if self.accumulation.done:
            step.index = self.replica.position
        self.check.entered(step.index)
        if self._brought is not None and self._brought.step == step.index:
            # it was taken here, after what the script does before this loop: which this script has now done again
            self.replica.put_back(self._brought)
        self._brought = None
        self.replica.enter(step.index)
        self.timeline.mark("step.script")

    def _compute(self, step: Step, number: int, slot: int, *, orphan: bool) -> Generator[Any]:
        began = time.monotonic()
        yield from self._hand_out(step, number, slot)
        caught = ""
        if self.slots.left_out(step) and self._bus is not None:
            # for a reason that all workers share, or is it this one's?
            with ErrorListener(sys._getframe().f_back) as listener:  # noqa: SLF001 - the script's
                yield from self._hand_out(step, number, slot, again=True)
            if self.slots.left_out(step):
                caught = listener.error
            else:
                script_misuse.tell(
                    "caught", "the script has caught an error in a micro-batch, which was computed once more"
                )
        self.slots.end(step, number, slot, caught=caught)
        seconds = time.monotonic() - began
        self._gauge.record_slot(seconds)
        if orphan:
            trace = self.shared.state.trace
            self.shared.sink.span("step.recompute", began, began + seconds, trace, step=number, slot=slot)

    def _hand_out(self, step: Step, number: int, slot: int, *, again: bool = False) -> Generator[Any]:
        """The script computes a slot that is ours."""
        batch = self.slots.begin(step, number, slot, again=again)
        self.timeline.fetched(slot)
        self.check.handed_out(number)
        try:
            if not self.slots.empty:
                yield batch
        except GeneratorExit:  # the script only looked at it, or begins the loop anew
            self.slots.give_up(slot)
            raise
        self.check.computed()
        self.timeline.computed()

    def _hand_out_apart(self, step: Step, number: int, slot: int) -> Generator[Any]:
        """The script computes a slot whose gradient is not used."""
        batch = self.slots.begin_redundant(step, number, slot)
        self.timeline.fetched(slot)
        if not self.slots.empty:
            yield batch
        self.timeline.computed()

    def _jump(self, step: Step, number: int) -> None:
        """A state was received: that before another step, or before this one."""
        if number != step.index:  # the script has not gone through the steps between
            self.shared.send(ev.LoopEntered(number))
        step.index = number

    def _apply(self, step: Step, number: int, result: Result) -> None:
        of, settled, rounds = result.of, result.of.settled, self.accumulation
        self.timeline.result(number, of.generation, opens=of.owners[-1].worker == self.context.worker)
        self.batches.applied(number, settled.lanes)
        rounds.gradients.whole = not settled.goes_on
        summary = self.replica.apply(number, result, rounds.gradients if rounds.terms else None)
        rounds.add(settled, self.batches.count(number))
        self.batches.settle(number)
        self._gauge.record_step(self.batches.count(number), summary.loss)
        self._alarm.committed(result.of, summary.loss)
        self.done = number + 1
        if settled.goes_on:
            step.index = self.slots.step = number + 1
            self.replica.begin(number + 1)
            self.replica.enter(number + 1)
            return
        self.stage = "after"
        whole = rounds.end()
        step.take(summary, whole.metrics, whole.nonfinite)
        step.rounds, step.batch, step.noise = whole.rounds, whole.samples, whole.noise
        step.generation = of.generation
        step.complete = True
        self.check.applied(number, summary, logged=bool(whole.metrics), finite=not whole.nonfinite)
        self.shared.enter("user")

    def _take_data(self, sent: bytes, step: int) -> None:
        """Restore the position in the data that came with the state before `step`."""
        self._untracked.resumed(step, take_position(self.batches, sent, step))
        if self.batches.over():
            self.shared.send(ev.DataExhausted(step))

    def take(self, step: Step | None) -> Compute | Audit | Apply | Begin | Done:
        """Next work for the loop; copies, loads and restores are done on the way. `Begin`: the state is that step's."""
        shared = self.shared
        while True:
            match shared.next_task():
                case Leave(reason):
                    self.over = True
                    raise Left(reason)
                case Rejoin(last_step, has_state):
                    if has_state:
                        self.replica.left_behind()
                    self._register(last_step)
                case Restore():
                    self.replica.restore(self.shared.ledger)
                    self._take_data(self.replica.origin.script, self.replica.position)
                case Load(copy):
                    self.replica.load(copy, self.shared.ledger, self._changed_variables())
                    self._take_data(copy.script, copy.step)
                    if step is not None:
                        self.replica.begin(copy.step)
                    else:
                        self._brought = copy
                    return Begin(copy.step)
                case Copy(number):
                    self.replica.copy_for_learners(number, self.shared.ledger, self._script_bytes)
                case Verify(number):
                    self.replica.verify(number)
                case Compute() | Audit() | Apply() | Begin() | Done() as work:
                    return work
                case never:
                    assert_never(never)

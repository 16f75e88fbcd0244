"""The steps of a framework's Trainer in a ring.

A Trainer differs from a hand-written loop in four ways. It scales each loss for the whole step, so
the gradients are summed. It needs the counts of all micro-batches for that. Its main process
makes the decisions for all workers. And only the main process runs the script after the training.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

import torch

from reknit._utils.errors import StateError, UsageError
from reknit.events import WorkerFinished
from reknit.worker.process.failure import Interrupted, Left
from reknit.worker.ring.between_steps import follow_main, share
from reknit.worker.ring.script.loop import StepLoop
from reknit.worker.ring.script.step import Step
from reknit.worker.state.items.parameter_groups import repeating_additions

from .data.live import LiveBatches
from .effects.sharing import SharedAttributes
from .effects.slots import SlotEffects
from .roles.fence import Fence
from .script_end import report_at_script_end

Compute = Callable[[int, Any], tuple[torch.Tensor, dict[str, Any]]]
"""Runs the passes of a slot and its micro-batch, and returns its loss and further metrics."""


class TrainerLoop:
    """A loop whose steps are the optimizer steps of a Trainer.

    Call `start`, then `load_step` and `compute_step` for each step, and then `finish`.

    Attributes:
        current: The step that was loaded last, or None outside the training.
        data: The Trainer's micro-batches, which also determine where its epochs end.
    """

    def __init__(self, loop: StepLoop, data: LiveBatches) -> None:
        self.core = core = loop.core
        self.current: Step | None = None
        self.data = data
        self.fence = Fence(core.job, core.membership)
        self._loop = loop
        self._job = core.job
        self._membership = core.membership
        self._replica = core.state.replica
        self._has_captured = False
        self._has_loaded = False
        data.expected_slots = core.expected_slots
        self.request_checkpoint = loop.request_checkpoint
        self.expect_pause = loop.expect_pause
        loop.publish_result = self._publish_result

    def start(self, steps: Iterator[Step]) -> None:
        """Wait until this worker has the run's state. ``steps`` is the result of `steps`."""
        self._steps = steps
        self.current = next(steps, None)

    def use_attributes(self, effects: SlotEffects, sharing: SharedAttributes) -> None:
        """Name what keeps the script's attributes equal. Call it before the first `load_step`."""
        self._effects = effects
        self._sharing = sharing

    def _restrict_saving(self) -> None:
        """Keep a partial state from being saved."""
        sharing = self._sharing
        self._loop.restrict_saving(
            prefers_main=sharing.has_large_values, is_partial=bool(sharing.missing)
        )

    @property
    def is_main_process(self) -> bool:
        """Whether this worker is the main process, as of its latest wait for the peers."""
        return self._loop.is_main_process

    @property
    def outlasts_training(self) -> bool:
        """Whether the training is complete, and the peers wait for the end of this script."""
        return self._membership.has_finished and not self.core.position.is_interrupted

    @property
    def step_generation(self) -> int:
        """The generation that has committed the latest step, which is equal on all members."""
        assert self.current is not None
        return self.current.generation

    def refuse(self, reason: str, *, hint: str) -> NoReturn:
        """End this worker without a replacement, and let the run continue."""
        self._job.refuse(reason, hint)

    def end_setup(self) -> None:
        """Accept the schedules that the hooks at the start have replaced, in each process."""
        self._loop.tracked.schedule_functions.accept(added=False)

    def load_step(self) -> int:
        """Start the next step, and return the number of its slots.

        Raises:
            Interrupted: If the run has stopped before this step.
            UsageError: If the previous step has left a state that cannot be saved.
        """
        self._replica.received = None  # A new run has nothing to undo.
        if self.current is not None and self.current.complete:
            self._restrict_saving()
            self.current = next(self._steps, None)
            self._check_savable()
        if self.current is None:  # The script's SIGINT handler has returned.
            raise Interrupted("the run was stopped")
        self._job.set_phase("evaluate")  # Loading has the same limit as a micro-batch.
        return self.data.load(self.current.index)

    def share_slots(self, used: int, inspect: Callable[[Any], Any]) -> list[Any]:
        """After `load_step`, return a small result for each micro-batch, or None for an empty one.

        ``inspect`` runs on the worker that loads the micro-batch, and must not modify it.
        """
        assert self.current is not None
        index, data = self.current.index, self.data
        if not used:  # The next epoch will load this step.
            return []

        def compute(slot: int) -> tuple[tuple[str, int] | None, Any]:
            self._job.set_phase("evaluate")
            if (fetched := data.inspect(index, slot)) is None:
                return None, None
            manner = data.loads.mode, data.samples_digest()
            return manner, inspect(fetched.batch) if fetched.size else None

        own = self.core.position.slots_of(self._job.worker, used)
        parts = share(self.core, f"{index}/counts", used, compute, own)
        manners = {manner and tuple(manner) for manner, _ in parts}
        # Loading has had effects, or the samples of a stream differ until they are collated.
        if None in manners or len(manners) > 1:
            self._job.set_phase("evaluate")
            data.load_in_order()
            parts = share(self.core, f"{index}/counts in order", used, compute, own)
        self._job.set_phase("evaluate")
        if not self._has_loaded:  # What a first load creates must not count for a slot.
            self._has_loaded = True
            data.fetch(index, 0)
        data.start(index)
        return [result for _, result in parts]

    def _check_savable(self) -> None:
        """Fail now instead of at the next failure, which the run could not survive."""
        if self._has_captured and not self._loop.checks.unsavable:
            return
        self._has_captured = True
        try:
            self._replica.capture()
        except StateError as error:  # A `UsageError` is not retried.
            raise UsageError(str(error), hint=error.hint) from error

    def compute_step(self, compute: Compute, slots: Sequence[int]) -> Step:
        """Write the sum of all slots' gradients to ``.grad``, and return the complete step.

        ``compute`` is called for each slot of this worker. The step has the means of its results.
        The script's values then are those that the ``slots`` with samples would leave in sequence.
        """
        step = self.current
        assert step is not None

        def repeat(slot: int) -> Callable[[], tuple[torch.Tensor, dict[str, Any]]]:
            self._job.on_slot()
            self.core.gradients.drop_gradients()
            return functools.partial(compute, slot, self.data.fetch(step.index, slot).batch)

        self._loop.tracked.schedule_functions.check()
        self._effects.begin_step(step.index, slots, repeat)
        for batch in step:
            recorder = step.recorder
            assert recorder is not None
            slot = recorder.slot
            own = self.core.position.slots_of(self._job.worker, slots[-1] + 1)
            is_last = not any(slot in own and other > slot for other in own if other in slots)
            first_attempt = functools.partial(compute, slot, batch)
            loss, metrics = self._effects.run(slot, first_attempt, is_last=is_last)
            recorder.note.effect = self._effects.latest
            step.log(**{name: (value, 1) for name, value in metrics.items()})
            # With the weight of a full micro-batch, the ring does not scale the gradient.
            recorder.add_loss(loss, self.data.schedule.micro_batch)
        self._effects.apply(self._loop.committed_effects)
        return step

    def after_backward(self) -> None:
        """Record the gradients, in order to notice if the slot modifies them later."""
        self._loop.checks.after_backward(self._job.step, None)

    def allow_long_pause(self) -> None:
        """Suspend the default of ``--stuck-after`` until this worker next waits or computes."""
        self._job.set_phase("trainer")

    def follow_main(self, key: str, decide: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        """Return the main process's result of ``decide``. See `between_steps.follow_main`."""

        def decide_slowly() -> dict[str, Any]:
            self.allow_long_pause()
            return decide()

        result = follow_main(self.core, key, decide_slowly)
        self.allow_long_pause()
        return result

    def confirm_role(self) -> None:
        """Within a decision, return only if the peers still follow this main process.

        Unlike the `Fence`, this also stops a process that is cut off from the broker.
        """
        self.follow_main("confirmation", dict)

    @contextmanager
    def undoing_changes(self) -> Iterator[None]:
        """Restore the declared state at the end of this context, from a copy in host memory.

        Raises:
            StateError: If the frozen base has changed, which is too large to copy.
        """
        replica = self._replica
        saved = replica.received or replica.copy_state()
        replica.received = None
        with repeating_additions():
            yield
        replica.load(saved, is_repeated=True)

    def finish(self) -> None:
        """Save the final state, and return only on the main process or on its successor.

        Raises:
            Left: On the other workers, once the script of the main process has ended.
            Interrupted: If all workers must leave, so that the rest of the script has no time.
        """
        core = self.core
        self._restrict_saving()
        if core.position.is_at_end and next(self._steps, None) is not None:
            raise Left("the run was rolled back after its last step", os.EX_TEMPFAIL)
        self._loop.leave()  # This ends the run if a callback has stopped the training.
        if core.position.is_interrupted:
            raise Interrupted("the run was stopped")
        if not self._membership.has_finished:
            raise self._membership.error or Left("the run continues without this worker")
        self._loop.end_training()
        self.allow_long_pause()
        self.fence.wait_for_predecessors()

    def _publish_result(self, result: WorkerFinished) -> None:
        """Publish the result of a complete training only with the outcome of the script."""
        if result.interrupted:
            self.fence.close()
            self._job.post(result)
        else:
            report_at_script_end(result, self._loop, self.fence, self.allow_long_pause)

"""The step loop of a ring worker: everything that the training thread does in a step, in order.

The script drives the loop through two nested iterators::

    for step in ring.steps(dataset):  # StepLoop.steps
        for batch in step:  # StepLoop.micro_batches
            step.backward(evaluate_loss(batch))
        optimizer.step()

The ring thread decides what this worker does next, and passes that decision as a *task*. A step
goes as follows:

1. Get the next task. If the task is to restore a saved state or to load a peer's, do that first
   (``TaskReader.next_for_script``).
2. For each of this worker's slots, yield a micro-batch, on which the script runs forward and
   backward (``SlotRunner.compute``).
3. Add the slot's gradients to those of the previous slots, on the model's device. After the last
   slot, wait for the device, and hand the sums over to the ring thread
   (``SlotRunner.submit_sums``).
4. Wait for the all-reduce (``next_for_script`` again). If a peer fails meanwhile, its slots arrive
   as further tasks.
5. Write the mean gradient to ``.grad`` (``_apply_result``), which ends the inner loop.
6. The script steps its optimizer, and can evaluate or save. Then it requests the next step.

Optional features attach at these points:

* Script checks, fault injection and event reports are ``StepHook`` objects.
* Checkpoints and snapshots attach to ``ReplicaManager.begin_step``, ``before_micro_batches``,
  ``apply`` and ``finish``.
* Redundant computation is a kind of task (``SlotRunner.compute_redundantly``).
* Evaluation runs between steps, and uses the module ``script_position``.

``index`` always means the ring's step number. With gradient accumulation, one ``Step`` spans
several of them, called *rounds*. A ``Step`` with the rounds 8 to 11 moves three counters::

                                    step.index   round_index   replica.position (applied rounds)
    the script receives the step    8            8             8
    round 9 is being computed       9            9             9
    the script steps its optimizer  11           11            12
    it requests the next step       11           12            12

Single values of ``driver.state`` are read without the driver's lock. Only values that must be
consistent with each other need it.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import Any, Literal, assert_never

import torch

from reknit._utils.errors import UsageError
from reknit.events import WorkerFailed
from reknit.worker.process import sigterm
from reknit.worker.process.failure import Left, failure
from reknit.worker.ring.gradients.accumulation import Accumulation
from reknit.worker.ring.gradients.flat_buffer import FlatPacker, StepSummary
from reknit.worker.ring.protocol import events as ev
from reknit.worker.ring.protocol.tasks import (
    Apply,
    Audit,
    Begin,
    Compute,
    Done,
    Result,
)
from reknit.worker.ring.runtime.driver import RingDriver
from reknit.worker.ring.runtime.heartbeat import HeartbeatMeter

from .further_pass import further_pass
from .job_client import JobClient
from .replica_manager import ReplicaManager
from .run_exit import RunExit
from .slot_runner import SlotRunner
from .step_api import Step
from .task_reader import TaskReader

Stage = Literal["before", "after", "end"]
"""Whether the script is before or after a step's micro-batch loop, or at the end of the run."""


class StepLoop:
    """Runs the steps of one training run on the training thread.

    Args:
        driver: Provides the tasks of the ring protocol, and receives its events.
        job: Registers this worker with the job, and requests its departure.
        replica: Updates, copies and saves the training state.
        slots: Runs the micro-batches. The loop shares its data source, hooks and timeline.
        flat: Maps the model's gradients and buffers to the all-reduce buffer.
        accumulation: Combines the rounds of one ``Step``.
        meter: Collects the statistics for heartbeats.

    Attributes:
        current: The step that the script received last, or None before the first and after the last
            step.
        round_index: The round that this worker is computing or will start next, or None before the
            loop. Unlike ``current.index``, it advances when the script ends a complete step.
        left_early: Whether the script has left the loop through ``break`` or an exception.
    """

    def __init__(
        self,
        *,
        driver: RingDriver,
        job: JobClient,
        replica: ReplicaManager,
        slots: SlotRunner,
        flat: FlatPacker,
        accumulation: Accumulation,
        meter: HeartbeatMeter,
    ) -> None:
        self.driver = driver
        self.job = job
        self.replica = replica
        self.slots = slots
        self.batches = slots.batches
        self.timeline = slots.timeline
        self.hooks = slots.hooks
        self.downloads = slots.downloads
        self._lifecycle = slots.lifecycle
        self._flat = flat
        self._accumulation = accumulation
        self._meter = meter

        self.current: Step | None = None
        self.round_index: int | None = None
        self.left_early = False
        self._stage: Stage | None = None
        self._exit = RunExit(driver, job, replica)
        self._tasks = TaskReader(driver, job, replica, slots, self._exit)
        self._has_applied = False

    @property
    def stage(self) -> Stage | None:
        """Where the script is in the current step, or None before the first step."""
        return "end" if self._exit.has_finished else self._stage

    # The outer loop.

    def steps(self) -> Iterator[Step]:
        """Yield the steps of the run. See :meth:`Ring.steps`."""
        first = self._tasks.next_for_script(in_step=False)
        assert isinstance(first, Begin), f"a run must start with Begin, not {first}"
        self.round_index = first.step
        self.driver.handle_event(ev.LoopEntered(first.step))

        while self.round_index < self.driver.state.total:
            sigterm.reinstall_handler()
            self.replica.begin_step(self.round_index)
            # A joining worker can start after some rounds of an accumulated step.
            first_round = self.round_index - self._accumulation.rounds_done
            self.batches.start(first_round)
            for hook in self.hooks:
                hook.before_step(self.round_index)

            step = Step(self, first_round)
            self.current = step
            self._stage = "before"
            try:
                yield step  # The script runs `micro_batches`, and then steps its optimizer.
            except GeneratorExit:  # Whether this was a `break` or an exception is only known later.
                self.left_early = True
                raise

            step.check_finished()
            self._accumulation.lr_scaler.check_and_reset()
            self._lifecycle.tracker.reset_failure_context()
            for hook in self.hooks:
                hook.after_step(step.index)
            self.round_index = step.index + 1

        self.current = None
        self._exit.begin_finishing(self.round_index)
        self._finish_after_last_step()

    # The inner loop.

    def micro_batches(self, step: Step) -> Generator[Any]:
        """Yield this worker's micro-batches until the step's gradient is in ``.grad``.

        If the script iterates over a complete step again, as L-BFGS does, this worker recomputes
        all of its micro-batches without an all-reduce.
        """
        self._lifecycle.check_thread()
        if step is not self.current:
            raise UsageError(
                f"cannot iterate over the micro-batches of step {step.index}, because that step "
                "has ended",
                hint="iterate over them before requesting the next step",
            )
        if step.complete:
            self.round_index = step.index  # A failure in the pass is reported for this round.
            yield from further_pass(step, self.slots, self._flat)
            return

        self._before_micro_batches(step)
        while not step.complete:
            match self._tasks.next_for_script(in_step=True):
                case Compute(index, slot, is_reassigned):
                    self.round_index = index
                    yield from self.slots.compute(step, index, slot, is_reassigned=is_reassigned)
                case Audit(index, slot):
                    self.round_index = index
                    yield from self.slots.compute_redundantly(step, index, slot)
                case Apply(index, result):
                    self._apply_result(step, index, result)
                case Begin(index):  # A peer's state was loaded.
                    if index != step.index:
                        # The script has skipped the steps in between.
                        self.driver.handle_event(ev.LoopEntered(index))
                    self._move_to_round(step, index)
                case Done():
                    raise self._exit.finish_with_peers()
                case never:
                    assert_never(never)

    def _move_to_round(self, step: Step, index: int) -> None:
        """Continue an incomplete step at a different round. Only this changes ``step.index``."""
        self.round_index = index
        step.index = index

    def _before_micro_batches(self, step: Step) -> None:
        if self._accumulation.rounds_done:
            self._move_to_round(step, self.replica.position)
        for hook in self.hooks:
            hook.before_micro_batches(step.index)
        self._tasks.reload_received_state(step.index)
        self.replica.before_micro_batches(step.index)
        self.timeline.mark("step.script")

    def after_backward(self, index: int, scaler: torch.amp.GradScaler | None) -> None:
        """Notify the hooks that a backward pass of the script has ended."""
        for hook in self.hooks:
            hook.after_backward(index, scaler)

    def _apply_result(self, step: Step, index: int, result: Result) -> None:
        """Write an all-reduce result to ``.grad``. The last round also completes the step."""
        summary = self._apply_round(index, result)
        if result.commit.decision.accumulates:
            self._begin_next_round(step, index + 1)
        else:
            self._complete_step(step, summary, result.commit.generation)

    def _apply_round(self, index: int, result: Result) -> StepSummary:
        """Add a committed round to the data position, the gradients and the statistics.

        The data advances first, because a stream's sample count depends on the decision.
        ``start_round`` must precede ``replica.apply``, which adds to the accumulated gradients.
        """
        committed = result.commit
        decision = result.commit.decision
        accumulation = self._accumulation
        # Exactly one worker must record the root span of the step's trace.
        owns_last_slots = committed.owners[-1].worker == self.driver.worker
        self.timeline.finish_step(index, committed.generation, records_root=owns_last_slots)
        self.batches.advance_after_commit(index, decision.lanes)
        samples = self.batches.count(index)
        for hook in self.hooks:
            hook.before_apply(index, result)

        accumulation.gradients.start_round(is_last=not decision.accumulates)
        rounds = accumulation.gradients if accumulation.is_enabled else None
        summary = self.replica.apply(index, result, rounds)
        accumulation.add(decision, samples)
        self.batches.seed_after_micro_batches(index)
        self._meter.record_step(samples, summary.loss)
        self._has_applied = True
        for hook in self.hooks:
            hook.after_apply(committed, summary)
        return summary

    def _begin_next_round(self, step: Step, index: int) -> None:
        """Continue an accumulation, without leaving the script's micro-batch loop."""
        self._move_to_round(step, index)
        self.replica.begin_step(index)
        self.replica.before_micro_batches(index)

    def _complete_step(self, step: Step, summary: StepSummary, generation: int) -> None:
        """Store the totals of all rounds in ``step``, and then pass it to the hooks."""
        total = self._accumulation.end()
        step.set_result(summary, total.metrics, total.nonfinite)
        step.mark_complete(
            rounds=total.rounds,
            batch=total.samples,
            noise=total.noise_samples,
            generation=generation,
        )
        self._stage = "after"
        for hook in self.hooks:
            hook.after_micro_batches(step, summary)
        self.driver.set_phase("user")

    # The end of the run. All workers that finish it have the state after the last committed step.

    def _finish_after_last_step(self) -> None:
        """Wait until all workers have finished the run.

        Raise ``Interrupted`` if the run was stopped early.
        """
        while not isinstance(task := self._tasks.next_for_script(in_step=False), Done):
            # This worker was evicted and has rejoined in the meantime, so it has loaded the final
            # state.
            assert isinstance(task, Begin), f"{task} after the last step"
            self.replica.begin_step(task.step)
        self._exit.finish()
        self._exit.interrupt_if_stopped_early(self.batches.schedule.steps)

    def leave_loop(self, leave_reason: str | None) -> None:
        """After a ``break``, agree with the peers whether the run continues without this worker.

        If all scripts break at the same step, as for early stopping, the run finishes. If the peers
        continue to train, only this worker leaves the job.

        Args:
            leave_reason: Why this worker was asked to leave before the ``break``, or None if it
                was not.
        """
        if self._exit.has_ended:
            return
        if self.current is None:
            self.job.request_leave("its script did not start a step")
            self._exit.flush_and_leave()
            return
        if self.job.bus is None:  # The script runs without a launcher, and so without peers.
            self._exit.flush_and_leave()
            return

        if leave_reason is not None:
            self.job.request_leave(leave_reason)
        if self._lifecycle.tracker.current is not None:
            self._flat.restore_buffers()
            self._lifecycle.tracker.leave_slot()

        self.round_index = self.current.index
        if self.current.complete:
            self.round_index += 1
        self._finish_or_leave_before(self.round_index)

    def _finish_or_leave_before(self, index: int) -> None:
        """Announce that the script will not run round ``index``, and follow the ring's decision."""
        self.driver.handle_event(ev.LoopLeft())
        self._exit.begin_finishing(index)
        try:
            # A step with these empty slots is never committed. It only signals to the peers that
            # this script has left.
            while isinstance(task := self._tasks.next_for_script(in_step=False), Compute):
                self.slots.submit_empty(task.step, task.slot)
        except Left:  # The job has released this worker in the meantime.
            return
        if isinstance(task, Done):
            self._exit.finish()
        else:  # Any other task, such as `Apply`, shows that the peers continue to train.
            self._exit.leave_running_job(last_step=index - 1)

    def describe_failure(self, error: BaseException) -> WorkerFailed:
        """Return the event for an exception, with the step and the slot in which it occurred."""
        return failure(
            error,
            worker=self.driver.worker,
            incarnation=self.driver.state.incarnation,
            step=self.round_index,
            slot=self._lifecycle.tracker.failed_slot,
            samples=self._lifecycle.tracker.samples,
        )

    def discard_diverged_state(self) -> None:
        """Delete this node's snapshots, which unlike checkpoints were not compared in full."""
        self.replica.delete_snapshots()

    def close(self) -> None:
        """Stop all threads, close all sockets and remove all hooks."""
        self.job.close()
        self.batches.close()
        for hook in self.hooks:
            hook.close()
        self._accumulation.lr_scaler.close()
        self.timeline.close()
        self.replica.close()

    # Work between micro-batch loops: clipping and evaluation.

    def parameters_with_gradients(
        self, parameters: torch.Tensor | Iterable[torch.Tensor] | None
    ) -> list[torch.Tensor]:
        """Return those of ``parameters``, by default all trained ones, that have a gradient."""
        is_in_step = self.current is not None and not self.current.complete
        if is_in_step or not self._has_applied:
            raise UsageError(
                "the gradient of the step is not available yet",
                hint="clip after the loop over the micro-batches, before optimizer.step()",
            )
        if parameters is None:
            parameters = self._flat.parameters_in_model_order
        elif isinstance(parameters, torch.Tensor):  # Iterating would yield its rows.
            parameters = [parameters]
        return [parameter for parameter in parameters if parameter.grad is not None]

    def raise_if_ended(self) -> None:
        """Raise the error that stopped the ring thread, or ``Left`` if this worker has left."""
        with self.driver.lock:
            error = self.driver.state.error
            exit_reason = self.driver.state.exit_reason
        if error is not None:
            raise error
        if exit_reason is not None:
            self._exit.mark_left()
            raise Left(exit_reason)

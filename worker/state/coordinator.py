"""Takes snapshots and checkpoints at step boundaries, and continues from a saved state.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
This module decides where those points are, and ``coordination_points.py`` runs them.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress

from reknit._utils.errors import CheckpointError
from reknit.events import StepRanges, Workload
from reknit.worker.process import agent_channel, rank_exit

from . import prepared_schedulers, schedule
from .batch_watcher import BatchWatcher
from .checkpoints.job_result import ResultOutcome
from .coordination_points import CoordinationPoints
from .ddp.ordered_reduction import OrderedHooks
from .declared.items import Items
from .live_state import Locate
from .measurements import Measurements, ResizeWindow
from .options import Options
from .rank_components import RankComponents
from .saved import SavedState
from .snapshot_procedure import SnapshotKind
from .trainings import RankState, fits_in_memory, label_candidates
from .verification.verdict import Condition


class Coordinator:
    """Schedules the snapshots and checkpoints of a ``reknit.State``, and resumes from them.

    It is used only under ``reknit run``. All ranks must make the calls below in the same order,
    because most of them can run collectives. :meth:`set_looping`, :meth:`report_difference` and the
    ``note_*`` methods affect only this rank.

    One instance serves all trainings of a process. For each training, the loops call:

    1. :meth:`start_training`, which returns the state to restore, and then :meth:`restored`.
    2. :meth:`iteration_starts` and :meth:`step_completed` around each step. Between epochs,
       :meth:`outer_iteration_completed`, :meth:`offer_resize` and :meth:`inner_loop_starts` can add
       coordination points.
    3. :meth:`loop_ended` to write the final checkpoint, or :meth:`hold_final_state` if the training
       ends without one.
    4. :meth:`end_training`.

    If the script continues after the ranks have saved for a stop, nothing more is saved.

    Args:
        agent: The socket to the agent.
        hooks: The communication hooks for reduction servers and bf16 gradients.
        is_trainer: Whether a Trainer runs the script's first training.
    """

    def __init__(self, agent: socket.socket, hooks: OrderedHooks, *, is_trainer: bool) -> None:
        components = RankComponents(agent, is_trainer=is_trainer)
        self._components = components
        self._points = CoordinationPoints(components)
        self._hooks = hooks
        self._has_started = False
        rank_exit.add_handler(self._before_exit)

        # The components that the loops use directly.
        self.group = components.group
        self.trainings = components.trainings
        self.optimizer_steps = components.optimizer_steps
        self.bucket_orders = components.bucket_orders
        self.keep_best = components.keep_best
        self.milestones = components.milestones
        self.batch_planner = components.batch_planner
        self.guard = components.guard
        self.epoch_restriction = components.epoch_restriction
        self.sigterm = components.stop_handshake.sigterm

    @property
    def batches(self) -> BatchWatcher:
        """The watcher of the current training's global batch size."""
        return self._components.batches

    def set_resize_window(self, window: Callable[[], ResizeWindow]) -> None:
        """Register the function that returns when this rank's open loops allow a resize."""
        self._points.set_resize_window(window)

    def start_training(self, items: Items, options: Options) -> SavedState | None:
        """Start the next training, and return its saved state, which is final if it is skipped."""
        components = self._components
        components.switch_items(items)
        if components.stop_handshake.has_stopped:
            return None

        may_have_saved_state = not self._has_started or self.trainings.is_skipped
        if self._has_started:
            self.group.renew()
            self._save_previous_training()
            self.trainings.start_next(options.max_trainings)
            components.losses.start_training(self.step)
        else:  # A Trainer creates the coordinator before it has wrapped its model.
            components.connect_servers(self._hooks)
        self._has_started = True

        self.trainings.labels.start(label_candidates(items))
        self.guard.start_training(items)
        components.snapshotter.start_training(options.snapshot_every)
        self._points.start_training()
        components.steps.reset_timer()

        saved = None
        if may_have_saved_state:
            saved = components.starter.start(items)
            if saved is None:  # The loops have no position to return to.
                self.restored()
        prepared_schedulers.restrict_world_size(items, saved, self.group)
        return saved

    def hold_final_state(self, locate: Locate, *, on_all_ranks: bool) -> None:
        """Copy the state of a training that ends without a checkpoint.

        This is collective only if ``on_all_ranks``.
        """
        is_exiting = (
            self._components.stop_handshake.has_stopped
            or self._components.inbox.is_terminating
            or sys.is_finalizing()
        )
        if is_exiting or self.trainings.is_skipped:
            return
        self.trainings.hold(
            lambda: self._components.live_state.copy(locate, on_all_ranks=on_all_ranks)
        )
        if on_all_ranks:
            self._check_held_state()

    def _check_held_state(self) -> None:
        # The loop may have been left within a step, which has changed the weights but is not
        # counted.
        self.guard.roll_back_if_faulty(self.step + 1)

    def end_training(self) -> None:
        """Release the items, so that the script can free their memory. This is not collective."""
        self._components.switch_items(Items({}))
        self.guard.end_training()

    def _save_previous_training(self) -> None:
        """Save the state from :meth:`hold_final_state`, which a restart now needs.

        If memory is short, this also waits until the final checkpoints have released theirs.
        """
        if (final_state := self.trainings.take_held()) is not None:
            self._check_held_state()
            measured = self._measure_at_end()
            self._conclude_resume_check_if_due(measured)
            self._save_result(
                lambda: final_state, measured, evaluation={}, kind=SnapshotKind.RESULT
            )

        if self.group.is_true_on_all(
            fits_in_memory(self._components.checkpoints.unsaved_final_bytes)
        ):
            return
        if not self._components.final_save.wait():
            raise CheckpointError(
                f"failed to save the final state of training {self.trainings.number}, which "
                "cannot remain in memory",
                hint=(
                    f"check that {self._components.context.checkpoint_dir} is available and has "
                    "free space"
                ),
            )

    def prepare_trainer(self) -> bool:
        """Read the batch plan of the next training, and return whether it has a saved state."""
        if self._has_started:
            number = self.trainings.number + 1
            has_saved_state = self.trainings.is_skipped
            if has_saved_state:
                self.group.renew()
        else:
            number = 1
            has_saved_state = self._components.search.has_candidates()
        self.batch_planner.prepare(number, has_saved_state=has_saved_state)
        return has_saved_state

    def restored(self) -> None:
        """Record that the loops have returned to their saved position.

        Only the first call has an effect.
        """
        if not self.trainings.is_skipped:
            self.milestones.restored(self.step)

    def report_difference(self, reason: str) -> None:
        """Report that the resume differs on this rank.

        The next coordination point publishes the verdict.

        Args:
            reason: A clause without a final period that describes the difference and its likely
                cause.
        """
        self._components.resume_check.report_difference(reason)

    def note_change(self, condition: Condition) -> None:
        """Record for the verdict that the user has changed a condition that affects the steps."""
        self._components.resume_check.note_change(condition)

    def note_caveat(self, caveat: str) -> None:
        """Record for the verdict a possible effect of this resume that the digests cannot show."""
        self._components.resume_check.note_caveat(caveat)

    def note_data_order_checked(self) -> None:
        """Record for the verdict that this rank has skipped the samples that it had consumed."""
        self._components.resume_check.note_data_order_checked()

    def set_looping(self, *, looping: bool) -> None:
        """Notify the agent whether the script is in ``state.loop()``, where it can save."""
        if looping and not self._components.stop_handshake.has_stopped:
            self._components.stop_handshake.enter_loop()
            return
        # After `break` or an exception, Python closes the loop's generator, which cannot raise into
        # the script.
        with suppress(RuntimeError):
            self._components.steps.queue.poll()
        self._components.stop_handshake.leave_loop()

    @property
    def step(self) -> int:
        """The number of steps that the host has launched, including those before a restart."""
        return self._components.steps.launched

    @property
    def skipped_steps(self) -> StepRanges:
        """The steps that ``state.loop()`` skips. They are equal on all ranks."""
        return self._components.attached.history.skipped_steps

    @property
    def allows_dataset_change(self) -> bool:
        """Whether the run was started with ``--allow-dataset-change``."""
        return self._components.attached.allow_dataset_change

    @property
    def has_workload(self) -> bool:
        """Whether :meth:`set_workload` has been called."""
        return self.milestones.workload is not None

    def set_workload(self, workload: Workload) -> None:
        """Set the workload that this rank's milestones report. This is not collective."""
        self.milestones.workload = workload

    def offer_resize(self, locate: Locate, *, resumable: bool) -> None:
        """Save and stop before an epoch's first batch if a resize is waiting for that point."""
        if self._components.stop_handshake.has_stopped or not self.epoch_restriction.is_active:
            return
        if schedule.allows_deferred_resize(self._points.poll_and_measure(postpone=not resumable)):
            self._points.coordinate(locate, self._points.measure_at_boundary(resumable=resumable))

    def inner_loop_starts(self, locate: Locate, *, resumable: bool) -> None:
        """Perform a waiting save before an epoch, since an accumulation may end with an epoch."""
        if self._points.awaits_optimizer_step and not self._components.stop_handshake.has_stopped:
            self._points.coordinate(locate, self._points.measure_at_boundary(resumable=resumable))

    def discard_evaluation(self) -> None:
        """Discard an unsaved value of the ``--keep-best`` metric, before the weights change."""
        self.keep_best.discard()

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield. The innermost loop yields the batch."""
        components = self._components
        step = self.step
        components.step_recorder.end_idle_period(step)
        self.optimizer_steps.observe(components.items, step)
        is_first = self.optimizer_steps.is_first_accumulation(components.items, step)
        components.steps.counter.store_first_accumulation(is_first)
        if not components.stop_handshake.has_stopped:
            components.step_recorder.record_batch(step + 1, item)

    def step_completed(
        self, locate: Locate, *, irregular: bool, resumable: bool, is_later_epoch: bool
    ) -> None:
        """Record a step that the host has launched, and save the state if that is due.

        Args:
            locate: Returns the current position of the loops.
            irregular: Whether earlier steps do not predict the duration of this one, as at the
                start of a loop. A coordination point then follows immediately.
            resumable: Whether the script can resume from this position. If not, a snapshot is
                postponed.
            is_later_epoch: Whether the step's loop has run before, as far as the loops show that.
        """
        components = self._components
        if components.stop_handshake.has_stopped:
            return

        components.final_save.mark_needed()
        if irregular:
            components.steps.queue.use(components.items.device())
        components.steps.advance()
        step = self.step
        self.guard.step_completed(step)
        if irregular:
            components.steps.queue.wait()

        digests = components.step_recorder.record_step(step)
        components.resume_check.step_completed(step, is_later_epoch=is_later_epoch)
        if step == components.resume_check.last_step:
            self._points.conclude_resume_check()

        evaluated = resumable and self.keep_best.is_pending
        confirms_digests = components.step_recorder.needs_confirmation(step)
        is_scheduled = step >= self._points.next_step or components.resume_check.is_test_due(step)
        if not (irregular or evaluated or confirms_digests or is_scheduled):
            return

        delay_warning = self.keep_best.explaining_delay() if evaluated else nullcontext()
        with delay_warning:
            measured = self._points.measure_at_boundary(resumable=resumable)
        if resumable and measured.evaluated and not measured.evaluated_on_all:
            raise self.keep_best.missing_on_some_ranks()
        if confirms_digests and digests is not None:
            components.step_recorder.store_confirmed(step, digests)
        self._points.coordinate(locate, measured)

    def outer_iteration_completed(self, locate: Locate, *, resumable: bool) -> None:
        """Write a checkpoint after an epoch, if a rank has logged the metric of ``--keep-best``.

        The arguments are those of :meth:`step_completed`.
        """
        if (
            self._components.stop_handshake.has_stopped
            or not resumable
            or not self.keep_best.metric
        ):
            return
        if self.group.is_true_on_any(self.keep_best.is_pending):
            self._points.coordinate(locate, self._points.measure_at_boundary(resumable=True))

    def loop_ended(self, locate: Locate, *, resumable: bool) -> None:
        """Write and commit a checkpoint after an outermost ``state.loop()`` has finished.

        Args:
            locate: Returns the current position of the loops.
            resumable: Whether the code after the loop needs only saved state. If not, a restart
                prefers the previous snapshot, so that the last iteration assigns its variables
                again.
        """
        if self._components.stop_handshake.has_stopped or self.trainings.is_skipped:
            return
        measured = self._measure_at_end()
        self._conclude_resume_check_if_due(measured)
        evaluation = self.keep_best.take() if measured.evaluated else {}
        self.keep_best.warn_if_unused()
        self._save_result(
            lambda: self._components.live_state.capture_and_validate(locate),
            measured,
            evaluation=evaluation,
            kind=SnapshotKind.RESULT if resumable else SnapshotKind.RESULT_NEEDING_LAST_STEP,
        )
        self.guard.end_replay_if_passed(self.step)

    def _measure_at_end(self) -> Measurements:
        """Measure after the last step of a training."""
        self._components.steps.queue.wait_for_current_stream()
        self._components.checkpoints.continue_training()
        return self._points.poll_and_measure(postpone=True)

    def _conclude_resume_check_if_due(self, measured: Measurements) -> None:
        """Publish a verdict at the end of a training. A resume test may restart the ranks here."""
        if measured.resume_mismatch or self._components.resume_check.ends_with_loop(self.step):
            self._points.conclude_resume_check()

    def _save_result(
        self,
        read: Callable[[], RankState],
        measured: Measurements,
        *,
        evaluation: dict[str, float],
        kind: SnapshotKind,
    ) -> None:
        """Save the final state of a training. See :meth:`SnapshotProcedure.take_snapshot`."""
        components = self._components
        components.final_save.start(
            measured, checkpoint_step=components.snapshotter.last_checkpoint.step
        )
        with components.steps.counter.saving():
            components.snapshot_procedure.take_snapshot(
                components.items,
                read,
                checkpoint=True,
                evaluation=evaluation,
                kind=kind,
            )
            self.trainings.record_final_checkpoint(components.checkpoints.newest_directory)
            components.memory.wait_for_replication()
            outcome = components.checkpoints.finish_result()
            components.final_save.end(is_saved=outcome is not ResultOutcome.RETRYING)
            self.group.exit_barrier()

    def finish_saving(self) -> None:
        """Complete the saves that are in progress, because the script is leaving its loop."""
        if self._components.stop_handshake.has_stopped:
            return
        if self._components.resume_check.awaits_verdict:
            self._points.conclude_resume_check()
        self._components.final_save.wait()

    def _before_exit(self, exit_code: int) -> None:
        """Wait for unfinished commits, and report what a successful script has left undone."""
        components = self._components
        if exit_code != 0:
            components.checkpoints.wait_before_exit(exit_code)
            return

        if not components.stop_handshake.has_stopped:
            self.guard.end_replay()
        if components.final_save.is_needed:
            self.group.report(
                "the training loop was left early, so reknit's latest checkpoint may be older "
                "than the final weights"
            )
        if self.trainings.is_skipped:
            error = (
                f"the script ended after training {self.trainings.number}, but the saved run had "
                "started another one; after a restart, a script must start the same trainings, "
                "including the finished ones; if it has omitted one, the files that it wrote "
                "since the restart may contain the weights of another training"
            )
            with suppress(OSError):
                agent_channel.send(components.agent, agent_channel.ResultChanged(error))
        components.checkpoints.wait_before_exit(exit_code)
        components.losses.flush()

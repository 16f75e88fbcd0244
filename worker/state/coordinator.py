"""Takes snapshots and checkpoints at step boundaries, and continues from a saved state.

The ranks communicate only at a *coordination point*, which follows a step about once per second.
This module decides where those points are, and ``coordination_points.py`` runs them.

After a restart, the *resume check* compares the digests (hashes) of the repeated steps with those
that were recorded before. Its *verdict* reports to the user whether the resume was exact.
"""

from __future__ import annotations

import enum
import socket
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress

from reknit.events import StepRanges, Workload
from reknit.worker.process import agent_channel, rank_exit
from reknit.worker.state.snapshots.parts import StepDigests

from . import prepared_schedulers, schedule
from .batch_watcher import BatchWatcher
from .ddp.ordered_reduction import OrderedHooks
from .declared.items import Items
from .live_state import Locate
from .measurements import Measurements, ResizeWindow
from .options import Options
from .rank_components import RankComponents
from .saved import SavedState
from .trainings import label_candidates
from .verification.verdict import Condition


class _Phase(enum.Enum):
    """The phase of a process, which is equal on all ranks and determines which collectives run.

    It only moves forward in this order, and may omit phases. ``start_training`` enters ``SKIPPING``
    or ``TRAINING``, and any coordination point can enter ``STOPPED``.
    """

    BEFORE_FIRST_TRAINING = enum.auto()
    SKIPPING = enum.auto()  # The latest training had finished before the restart.
    TRAINING = enum.auto()  # The latest training is not skipped, so no later one is either.
    STOPPED = enum.auto()  # The ranks have saved for a stop, and save nothing more.


class Coordinator:
    """Schedules the snapshots and checkpoints of a ``reknit.State``, and resumes from them.

    It is used only under ``reknit run``. All ranks must call the constructor and the methods that
    are marked "Collective" in the same order. The other methods are rank-local.

    A *training* is an outermost ``state.loop()``, or one call of a Trainer. For example, a script
    that pretrains and then fine-tunes can have two. If it restarts during the second, the first is
    *skipped*: it runs no steps, and only restores its final state.

    One instance serves all trainings of a process. For each training, the loops call:

    1. :meth:`start_training`, which returns the state to restore, and then :meth:`restored`.
       A Trainer may call :meth:`prepare_trainer` first.
    2. :meth:`iteration_starts` and :meth:`step_completed` around each step. Between epochs,
       :meth:`outer_iteration_completed`, :meth:`offer_resize` and :meth:`inner_loop_starts` can add
       coordination points.
    3. :meth:`loop_ended` to write the final checkpoint, or :meth:`hold_final_state` if the training
       ends without one. A Trainer calls :meth:`finish_saving` before :meth:`hold_final_state`.
    4. :meth:`end_training`.

    The outermost loop also calls :meth:`set_looping` when it opens and when it closes.

    Several methods take ``locate`` and ``resumable``, which :meth:`step_completed` describes.

    A method that runs a coordination point does not return if the ranks stop or roll back there. If
    the script handles the agent's stop signal and continues, nothing more is saved.

    Args:
        agent: The socket to the agent.
        hooks: The communication hooks for reduction servers and bf16 gradients.
        is_trainer: Whether a Trainer runs the script's first training.
    """

    def __init__(self, agent: socket.socket, hooks: OrderedHooks, *, is_trainer: bool) -> None:
        components = RankComponents(agent, is_trainer=is_trainer)
        self._components = components
        self._points = components.points
        self._collector = components.collector
        self._results = components.results
        self._trainings = components.core.trainings
        self._keep_best = components.core.keep_best
        self._milestones = components.core.milestones
        self._steps = components.core.steps
        self._attached = components.core.attached
        self._resume_check = components.checks.resume_check
        self._step_recorder = components.checks.step_recorder
        self._stop_handshake = components.stopping.stop_handshake
        self._final_save = components.stopping.final_save
        self._hooks = hooks
        self._has_started = False
        rank_exit.add_handler(self._before_exit)

        # The loops and Trainers drive these themselves, at points that only they can identify.
        self.group = components.core.group
        self.optimizer_steps = components.core.optimizer_steps
        self.bucket_orders = components.bucket_orders
        self.batch_planner = components.storage.batch_planner
        self.guard = components.checks.guard
        self.epoch_restriction = components.stopping.epoch_restriction

    @property
    def _phase(self) -> _Phase:
        if self._stop_handshake.has_stopped:
            return _Phase.STOPPED
        if not self._has_started:
            return _Phase.BEFORE_FIRST_TRAINING
        return _Phase.SKIPPING if self._trainings.is_skipped else _Phase.TRAINING

    @property
    def batches(self) -> BatchWatcher:
        """The watcher of the current training's global batch size."""
        return self._components.batches

    @property
    def is_training_skipped(self) -> bool:
        """Whether the current training had finished before the restart."""
        return self._trainings.is_skipped

    @property
    def num_earlier_trainings(self) -> int:
        """The number of recorded trainings before the current one."""
        return len(self._trainings.earlier)

    def protecting_workers(self, loader: object) -> AbstractContextManager[None]:
        """Make the ``DataLoader`` workers that start in this context ignore a deferred SIGTERM."""
        return self._stop_handshake.sigterm.protecting_workers(loader)

    def set_resize_window(self, window: Callable[[], ResizeWindow]) -> None:
        """Register the function that returns when this rank's open loops allow a resize."""
        self._collector.set_resize_window(window)

    def start_training(self, items: Items, options: Options) -> SavedState | None:
        """Start the next training, and return the state to restore, if any.

        Collective.
        """
        self._components.set_items(items)
        previous_phase = self._phase
        if previous_phase is _Phase.STOPPED:
            return None

        if previous_phase is _Phase.BEFORE_FIRST_TRAINING:
            # The constructor is too early for this, because a Trainer has not wrapped its model
            # yet.
            self._components.connect_servers(self._hooks)
        else:
            self._advance_to_next_training(options)
        self._has_started = True
        self._reset_for_training(items, options)

        # Once a training has run in this process, the script is past everything that was saved.
        may_have_saved_state = previous_phase is not _Phase.TRAINING
        saved = None
        if may_have_saved_state:
            saved = self._components.starter.start(items)
            if saved is None:  # The loops have no position to return to.
                self.restored()
        prepared_schedulers.restrict_world_size(items, saved, self.group)
        return saved

    def _advance_to_next_training(self, options: Options) -> None:
        """Save the previous training's held state, and advance the training number. Collective."""
        # The script may have destroyed its process groups, and the save needs one.
        self.group.renew()
        # The held state must be saved under the number of the previous training.
        self._results.save_held()
        self._trainings.start_next(options.max_trainings)
        self._components.checks.losses.start_training(self.step)

    def _reset_for_training(self, items: Items, options: Options) -> None:
        """Reset the per-training state. This must precede the search for a saved state."""
        self._trainings.labels.start(label_candidates(items))
        self.guard.start_training(items)
        self._components.storage.snapshotter.start_training(options.snapshot_every)
        self._points.start_training()
        self._steps.reset_timer()

    def hold_final_state(self, locate: Locate, *, on_all_ranks: bool) -> None:
        """Copy the state of a training that ends without a checkpoint.

        This happens after a ``break``, for example. If the script starts another training,
        :meth:`start_training` saves the copy, so that a restart can skip the finished training.

        Collective, if ``on_all_ranks``.
        """
        is_exiting = self._components.stopping.inbox.is_terminating or sys.is_finalizing()
        if is_exiting or self._phase in (_Phase.SKIPPING, _Phase.STOPPED):
            return
        self._results.hold(locate, on_all_ranks=on_all_ranks)

    def end_training(self) -> None:
        """Release the items, so that the script can free their memory."""
        self._components.set_items(Items({}))
        self.guard.end_training()

    def prepare_trainer(self) -> bool:
        """Read the batch plan of the next training, and return whether it has a saved state.

        A Trainer calls this before :meth:`start_training`, so that it can adapt its accumulation.

        Collective.
        """
        if self._has_started:
            number = self._trainings.number + 1
            # The previous training is skipped only if the saved run had reached the next one.
            has_saved_state = self._trainings.is_skipped
            if has_saved_state:
                self.group.renew()
        else:
            number = 1
            has_saved_state = self._components.storage.search.has_candidates()
        self.batch_planner.prepare(number, has_saved_state=has_saved_state)
        return has_saved_state

    def restored(self) -> None:
        """Record that the loops have returned to their saved position.

        Only the first call has an effect.
        """
        if not self._trainings.is_skipped:
            self._milestones.restored(self.step)

    def report_difference(self, reason: str) -> None:
        """Report that the resume differs on this rank.

        The next coordination point publishes the verdict.

        Args:
            reason: A clause without a final period that describes the difference and its likely
                cause.
        """
        self._resume_check.report_difference(reason)

    def note_change(self, condition: Condition) -> None:
        """Record for the verdict that the user has changed a condition that affects the steps."""
        self._resume_check.note_change(condition)

    def note_caveat(self, caveat: str) -> None:
        """Record for the verdict a possible effect of this resume that the digests cannot show."""
        self._resume_check.note_caveat(caveat)

    def note_data_order_checked(self) -> None:
        """Record for the verdict that this rank has skipped the samples that it had consumed."""
        self._resume_check.note_data_order_checked()

    def set_looping(self, *, looping: bool) -> None:
        """Notify the agent whether the script is in ``state.loop()``, where it can save."""
        if looping and not self._stop_handshake.has_stopped:
            self._stop_handshake.enter_loop()
            return
        # Polling raises RuntimeError after a device failure. This code also runs while Python
        # closes the loop's generator, which cannot raise into the script, and the agent must be
        # notified.
        with suppress(RuntimeError):
            self._steps.poll_device()
        self._stop_handshake.leave_loop()

    @property
    def step(self) -> int:
        """The number of steps that the host has launched, including those before a restart."""
        return self._steps.launched

    @property
    def skipped_steps(self) -> StepRanges:
        """The steps that ``state.loop()`` skips. They are equal on all ranks."""
        return self._attached.history.skipped_steps

    @property
    def allows_dataset_change(self) -> bool:
        """Whether the run was started with ``--allow-dataset-change``."""
        return self._attached.allow_dataset_change

    @property
    def has_workload(self) -> bool:
        """Whether :meth:`set_workload` has been called."""
        return self._milestones.workload is not None

    def set_workload(self, workload: Workload) -> None:
        """Set the workload that this rank's milestones report."""
        self._milestones.workload = workload

    def offer_resize(self, locate: Locate, *, resumable: bool) -> None:
        """Save and stop before an epoch's first batch if a resize is waiting for that point.

        Collective.
        """
        if self._stop_handshake.has_stopped or not self.epoch_restriction.is_active:
            return
        # Preparing for a snapshot has side effects, so first check whether the resize can happen.
        measured = self._collector.poll_and_measure(postpone=not resumable)
        if schedule.allows_deferred_resize(measured):
            self._coordinate(locate, resumable=resumable)

    def inner_loop_starts(self, locate: Locate, *, resumable: bool) -> None:
        """Run a coordination point before an epoch if a save is waiting for an optimizer step.

        The optimizer may have stepped in or after the previous epoch's last batch, where no
        snapshot is taken.

        Collective.
        """
        if self._points.awaits_optimizer_step and not self._stop_handshake.has_stopped:
            self._coordinate(locate, resumable=resumable)

    def _coordinate(self, locate: Locate, *, resumable: bool) -> None:
        """Run an additional coordination point between epochs. Collective."""
        measured = self._collector.measure_at_boundary(resumable=resumable)
        self._points.coordinate(locate, measured)

    def discard_evaluation(self) -> None:
        """Discard an unsaved value of the ``--keep-best`` metric, before the weights change."""
        self._keep_best.discard()

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield. The innermost loop yields the batch."""
        step = self.step
        self._step_recorder.end_idle_period(step)
        self.optimizer_steps.observe(self._components.items, step)
        is_first = self.optimizer_steps.is_first_accumulation(self._components.items, step)
        self._steps.report_accumulation(is_first=is_first)
        if not self._stop_handshake.has_stopped:
            self._step_recorder.record_batch(step + 1, item)

    def step_completed(
        self, locate: Locate, *, irregular: bool, resumable: bool, is_later_epoch: bool
    ) -> None:
        """Record a step that the host has launched, and save the state if that is due.

        Collective.

        Args:
            locate: Returns the current position of the loops.
            irregular: Whether earlier steps do not predict the duration of this one, as at the
                start of a loop. A coordination point then follows immediately.
            resumable: Whether the script can resume from this position. If not, a snapshot is
                postponed.
            is_later_epoch: Whether the step's loop has run before, as far as the loops show that.
        """
        if self._stop_handshake.has_stopped:
            return

        step = self._advance_step(irregular=irregular)
        # The resume check compares the digests, so they are recorded first.
        digests = self._step_recorder.record_step(step)
        self._verify_step(step, is_later_epoch=is_later_epoch)
        # Saving is last, because the verification can schedule a resume test or restart the ranks.
        self._coordinate_if_due(locate, step, digests, irregular=irregular, resumable=resumable)

    def _advance_step(self, *, irregular: bool) -> int:
        """Advance the step counter, and return the number of the launched step.

        After an ``irregular`` step, this also waits until the device has completed the step.
        """
        self._final_save.record_step()
        if irregular:
            self._steps.use_device(self._components.items.device())
        self._steps.advance()
        step = self.step
        self.guard.check_replayed_step(step)
        if irregular:
            self._steps.wait_for_device()
        return step

    def _verify_step(self, step: int, *, is_later_epoch: bool) -> None:
        """Advance the resume check, and conclude it after its last step. Collective."""
        self._resume_check.step_completed(step, is_later_epoch=is_later_epoch)
        if step == self._resume_check.last_step:
            self._points.conclude_resume_check()

    def _coordinate_if_due(
        self,
        locate: Locate,
        step: int,
        digests: StepDigests | None,
        *,
        irregular: bool,
        resumable: bool,
    ) -> None:
        """Run a coordination point if one must follow this step. Collective.

        The ranks decide this without communicating, so each condition must be equal on all ranks.
        Only ``evaluated`` depends on the script, and :meth:`_measure_after_step` checks it.
        """
        evaluated = resumable and self._keep_best.is_pending
        confirms_digests = self._step_recorder.needs_confirmation(step)
        is_scheduled = step >= self._points.next_step or self._resume_check.is_test_due(step)
        if not (irregular or evaluated or confirms_digests or is_scheduled):
            return

        measured = self._measure_after_step(resumable=resumable, evaluated=evaluated)
        # The all-reduce has proved that all ranks completed the step, so its digests are valid.
        if confirms_digests and digests is not None:
            self._step_recorder.store_confirmed(step, digests)
        self._points.coordinate(locate, measured)

    def _measure_after_step(self, *, resumable: bool, evaluated: bool) -> Measurements:
        """Return the all-reduced measurements. Collective.

        Raises:
            UsageError: If only some ranks have logged the metric of ``--keep-best`` in this step.
        """
        delay_warning = self._keep_best.explaining_delay() if evaluated else nullcontext()
        with delay_warning:
            measured = self._collector.measure_at_boundary(resumable=resumable)
        if resumable and measured.evaluated and not measured.evaluated_on_all:
            raise self._keep_best.missing_on_some_ranks()
        return measured

    def outer_iteration_completed(self, locate: Locate, *, resumable: bool) -> None:
        """Write a checkpoint after an epoch, if a rank has logged the metric of ``--keep-best``.

        Collective.

        The arguments are those of :meth:`step_completed`.
        """
        if self._stop_handshake.has_stopped or not resumable or not self._keep_best.metric:
            return
        if self.group.is_true_on_any(self._keep_best.is_pending):
            self._coordinate(locate, resumable=True)

    def loop_ended(self, locate: Locate, *, resumable: bool) -> None:
        """Write and commit a checkpoint after an outermost ``state.loop()`` has finished.

        Collective.

        Args:
            locate: Returns the current position of the loops.
            resumable: Whether the code after the loop needs only saved state. If not, a restart
                prefers the previous snapshot, so that the last iteration assigns its variables
                again.
        """
        if self._phase in (_Phase.SKIPPING, _Phase.STOPPED):
            return
        self._results.save(locate, resumable=resumable)

    def finish_saving(self) -> None:
        """Complete the saves that are in progress, because the script is leaving its loop.

        Collective.
        """
        if self._stop_handshake.has_stopped:
            return
        if self._resume_check.awaits_verdict:
            self._points.conclude_resume_check()
        self._final_save.wait()

    def _before_exit(self, exit_code: int) -> None:
        """Wait for unfinished commits, and report what a successful script has left undone."""
        if exit_code != 0:
            self._components.storage.checkpoints.wait_before_exit(exit_code)
            return

        if not self._stop_handshake.has_stopped:
            self.guard.end_replay()
        self._report_unfinished_work()
        self._components.storage.checkpoints.wait_before_exit(exit_code)
        self._components.checks.losses.flush()

    def _report_unfinished_work(self) -> None:
        """Report unsaved steps to the user, and an omitted training to the agent."""
        if self._final_save.has_new_steps:
            self.group.report(
                "the training loop was left early, so reknit's latest checkpoint may be older "
                "than the final weights"
            )
        if self._trainings.is_skipped:
            error = (
                f"the script ended after training {self._trainings.number}, but the saved run had "
                "started another one; after a restart, a script must start the same trainings, "
                "including the finished ones; if it has omitted one, the files that it wrote "
                "since the restart may contain the weights of another training"
            )
            with suppress(OSError):  # The agent may already have exited.
                agent_channel.send(self._components.core.agent, agent_channel.ResultChanged(error))

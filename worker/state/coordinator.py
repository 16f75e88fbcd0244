"""Starts and ends the trainings of a ``reknit.State``, and continues them from a saved state.

The *items* are the objects that the script has passed to ``State``. The ranks decide whether to
save them at *coordination points*, which ``boundaries.py`` places between steps.

After a restart, the *resume check* compares the digests (hashes) of the repeated steps with those
that were recorded before. Its *verdict* reports to the user whether the resume was exact.
"""

from __future__ import annotations

import enum
import socket
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from functools import partial

from reknit.events import StepRanges
from reknit.worker.process import rank_exit

from . import prepared_schedulers
from .batch_watcher import BatchWatcher
from .boundaries import EpochBoundaries, StepBoundaries
from .checks.verdict import Condition
from .exit_handler import before_exit
from .items.items import Items
from .live_state import Locate
from .measurements import ResizeWindow
from .options import Options
from .rank_components import RankComponents
from .snapshots.saved import SavedState
from .trainings import label_candidates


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
    """The interface through which the loops save and resume the trainings of one rank.

    It is used only under ``reknit run``. All ranks must call the constructor and the methods that
    are marked "Collective" in the same order. The other methods are rank-local.

    A *training* is an outermost ``state.loop()``, or one call of a Trainer. For example, a script
    that pretrains and then fine-tunes can have two. If it restarts during the second, the first is
    *skipped*: it runs no steps, and only restores its final state.

    One instance serves all trainings of a process. For each training, the loops call:

    1. :meth:`start_training`, which returns the state to restore, and then :meth:`restored`.
       A Trainer may call :meth:`prepare_trainer` first.
    2. ``step_boundaries`` around each step, and ``epoch_boundaries`` between epochs.
    3. :meth:`loop_ended` to write the final checkpoint, or :meth:`hold_final_state` if the training
       ends without one. A Trainer calls :meth:`finish_saving` before :meth:`hold_final_state`.
    4. :meth:`end_training`.

    The outermost loop also calls :meth:`set_looping` when it opens and when it closes.

    The argument ``locate`` is a function that returns the current position of the loops.

    A method that runs a coordination point does not return if the ranks stop or roll back there. If
    the script handles the agent's stop signal and continues, nothing more is saved.

    Args:
        agent: The socket to the agent.
        is_trainer: Whether a Trainer runs the script's first training.
    """

    def __init__(self, agent: socket.socket, *, is_trainer: bool) -> None:
        components = RankComponents(agent, is_trainer=is_trainer)
        self._components = components
        self._points = components.points
        self._results = components.results
        self._trainings = components.core.trainings
        self._milestones = components.core.milestones
        self._steps = components.core.steps
        self._attached = components.core.attached
        self._resume_check = components.checks.resume_check
        self._stop_handshake = components.stopping.stop_handshake
        self._final_save = components.stopping.final_save
        self._has_started = False
        rank_exit.add_handler(partial(before_exit, components))

        # The loops and Trainers drive these themselves, at points that only they can identify.
        self.step_boundaries = StepBoundaries(components)
        self.epoch_boundaries = EpochBoundaries(components)
        self.group = components.core.group
        self.context = components.core.context
        self.optimizer_steps = components.core.optimizer_steps
        self.bucket_orders = components.bucket_orders
        self.batch_planner = components.storage.batch_planner
        self.guard = components.checks.guard  # Detects NaN and diverged replicas.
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
        self._components.collector.set_resize_window(window)

    def start_training(self, items: Items, options: Options) -> SavedState | None:
        """Start the next training, and return the state to restore, if any.

        Collective.
        """
        self._components.set_items(items)
        previous_phase = self._phase
        if previous_phase is _Phase.STOPPED:
            return None

        if previous_phase is not _Phase.BEFORE_FIRST_TRAINING:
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

    def mark_trainer_save(self) -> None:
        """Make a snapshot due at the next coordination point."""
        self._components.storage.snapshotter.trainer_saved = True

    def restored(self) -> None:
        """Record that the loops have returned to their saved position.

        Only the first call outside a skipped training has an effect.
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
        if looping and self._phase is not _Phase.STOPPED:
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
    def follows_rollback(self) -> bool:
        """Whether this attempt has started with a requested or an automatic rollback."""
        rollback = self._attached.history.rollback
        is_requested = rollback is not None and rollback.generation == self._attached.generation
        return is_requested or self.guard.replay is not None

    @property
    def allows_dataset_change(self) -> bool:
        """Whether the run was started with ``--allow-dataset-change``."""
        return self._attached.allow_dataset_change

    @property
    def has_step_work(self) -> bool:
        """Whether :meth:`set_step_work` has been called."""
        return self._milestones.step_work is not None

    def set_step_work(self, step_work: float) -> None:
        """Set the work of one step, which this rank reports in its ``MilestoneReached`` events."""
        self._milestones.step_work = step_work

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
        if self._phase is _Phase.STOPPED:
            return
        if self._resume_check.awaits_verdict:
            self._components.resume_checks.conclude()
        self._final_save.wait()

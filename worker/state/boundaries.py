"""Decides at which boundaries of steps and epochs the ranks run a coordination point.

At a *coordination point*, the ranks all-reduce their measurements and decide whether to save or
stop (see ``coordination_points.py``). It does not return if they stop or roll back there. If the
script handles the agent's stop signal and continues, no further point runs.

All ranks must call the methods that are marked "Collective" in the same order.
"""

from __future__ import annotations

from reknit.worker.state.snapshots.parts import StepDigests

from . import schedule
from .live_state import Locate
from .rank_components import RankComponents


class StepBoundaries:
    """Counts and verifies each step, and runs a coordination point about once per second.

    The loops call :meth:`iteration_starts` before a step, and :meth:`step_completed` after it.
    After a restart, the *resume check* compares the digests (hashes) of the repeated steps with
    those that were recorded before.
    """

    def __init__(self, components: RankComponents) -> None:
        self._components = components  # Its `items` are replaced for each training.
        self._points = components.points
        self._collector = components.collector
        self._steps = components.core.steps
        self._optimizer_steps = components.core.optimizer_steps
        self._guard = components.checks.guard
        self._resume_check = components.checks.resume_check
        self._step_recorder = components.checks.step_recorder
        self._stop_handshake = components.stopping.stop_handshake
        self._final_save = components.stopping.final_save

    def training_resumes(self, *, has_ended: bool) -> None:
        """Record whether the saved state is final, in case the script exits before a step."""
        self._final_save.record_training(is_unfinished=not has_ended)

    def body_starts(self) -> None:
        """Mark the training as unfinished, because the weights may change."""
        self._final_save.record_training(is_unfinished=True)

    def iteration_starts(self, item: object) -> None:
        """Record the item that a loop is about to yield. The innermost loop yields the batch."""
        step = self._steps.launched
        self._step_recorder.end_idle_period(step)
        self._optimizer_steps.observe(self._components.items, step)
        is_first = self._optimizer_steps.is_first_accumulation(self._components.items, step)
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
        if irregular:
            self._steps.use_device(self._components.items.device())
        self._steps.advance()
        step = self._steps.launched
        self._guard.check_replayed_step(step)
        if irregular:
            self._steps.wait_for_device()
        return step

    def _verify_step(self, step: int, *, is_later_epoch: bool) -> None:
        """Advance the resume check, and conclude it after its last step. Collective."""
        self._resume_check.step_completed(step, is_later_epoch=is_later_epoch)
        if step == self._resume_check.last_step:
            self._components.resume_checks.conclude()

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
        """
        confirms_digests = self._step_recorder.needs_confirmation(step)
        is_scheduled = step >= self._points.next_step or self._resume_check.is_test_due(step)
        if not (irregular or confirms_digests or is_scheduled):
            return

        measured = self._collector.measure_at_boundary(resumable=resumable)
        # The all-reduce has proved that all ranks completed the step, so its digests are valid.
        if confirms_digests and digests is not None:
            self._step_recorder.store_confirmed(step, digests)
        self._points.coordinate(locate, measured)


class EpochBoundaries:
    """Adds a coordination point between epochs if a save or a resize is waiting for one.

    :meth:`StepBoundaries.step_completed` describes the arguments ``locate`` and ``resumable``.
    """

    def __init__(self, components: RankComponents) -> None:
        self._points = components.points
        self._collector = components.collector
        self._stop_handshake = components.stopping.stop_handshake
        self._epoch_restriction = components.stopping.epoch_restriction

    def offer_resize(self, locate: Locate, *, resumable: bool) -> None:
        """Save and stop before an epoch's first batch if a resize is waiting for that point.

        Collective.
        """
        if self._stop_handshake.has_stopped or not self._epoch_restriction.is_active:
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

"""The recovery handshake, in which the members of a rebuilt ring agree on a plan."""

from __future__ import annotations

from collections.abc import Sequence

from reknit._utils.errors import StaleGeneration

from . import events as ev
from .config import Config
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .recovery import Recovery
from .recovery_plan import ColdStart, HandshakeReport, UndecidedVote, plan_recovery
from .stages import RingStage, Stages
from .step_committer import StepCommitter
from .step_log import StepLog
from .verification import Diverged
from .weights_check import WeightsCheck


class Handshaking:
    """Acts on the progress reports that `HandshakeExchange` has gathered from all members.

    In `on_reports_received`, all members compute the same outcome:

    - `ColdStart`: No member is *up to date*, that is, has the run's current state. The member with
      the latest state in memory or in a checkpoint becomes the *leader* and provides that state
      (see `ColdStartLeader`). The handshake is then repeated.
    - `UndecidedVote`: The members' weights differ, and more digests (*votes*) are needed for a
      majority. The missing voters enter `AWAITING_DIGEST`, which calls `repeat_if_hashed`.
    - `RecoveryPlan`: The plan is final.

    Args:
        config: Provides this worker's name and the number of slots.
        membership: Provides the ring's generation.
        log: Holds this worker's step, and the step at which the run ends.
        stages: Holds the current stage.
        joining: Tracks whether this worker is up to date.
        leaving: Records which members are leaving.
        weights: Provides this worker's vote.
        committer: Ends the run early if the peers have agreed on that.
        recovery: Carries out the final plan.
    """

    def __init__(
        self,
        config: Config,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
        leaving: Leaving,
        weights: WeightsCheck,
        committer: StepCommitter,
        recovery: Recovery,
    ) -> None:
        self._config = config
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._leaving = leaving
        self._weights = weights
        self._committer = committer
        self._recovery = recovery

    def on_reports_received(self, event: ev.ReportsReceived) -> None:
        """Compute the recovery plan, and carry out this worker's part of it."""
        stages = self._stages
        this_worker = self._config.worker
        was_up_to_date = any(
            report.up_to_date for report in event.reports if report.worker == this_worker
        )
        if was_up_to_date and not self._joining.has_confirmed_state:
            # This worker discarded its state after it had sent its report, so the plan that its
            # peers compute is invalid. Reporting a broken link obtains a new generation.
            stages.end_ring_after_divergence(side="next", reason=self._weights.mismatch_reason)
            return

        self._leaving.set_leavers(report.worker for report in event.reports if report.leaving)
        try:
            plan = plan_recovery(event.reports, self._config.slots, self._membership.generation)
            if not isinstance(plan, ColdStart):
                self._log.check_can_reach(plan.step)
                self._adopt_early_end(event.reports, plan.step)
        except (Diverged, StaleGeneration) as error:
            stages.abort(error)
            return

        # In the first two cases the handshake is repeated. The members that have nothing to do
        # remain in the stage `HANDSHAKE`, and wait for their peers in the next exchange.
        if isinstance(plan, ColdStart):
            self._start_from_leader(plan.leader)
        elif isinstance(plan, UndecidedVote):
            if this_worker in plan.missing_voters:
                self._weights.request_digest()
                stages.enter(RingStage.AWAITING_DIGEST)
        else:
            self._recovery.adopt(plan)

    def _start_from_leader(self, leader: str) -> None:
        """Let one member provide the state, because no member is up to date."""
        if self._membership.bypassed:
            # This ring was repaired without the broker, so it still has the old generation. A
            # restore may roll back steps of that generation, and their repetitions could not be
            # distinguished from them. The restore therefore waits for a new generation.
            self._stages.end_ring()
            return

        self._recovery.record_cold_start()
        if leader == self._config.worker:
            self._stages.enter(RingStage.PREPARING_RESTORE)
        else:
            self._stages.enter(RingStage.HANDSHAKE)

    def _adopt_early_end(self, reports: Sequence[HandshakeReport], step: int) -> None:
        """Adopt a decision to end early that this worker has missed.

        For example, a script has ended the run with `break` before this worker joined the ring. A
        copy of the state does not record that decision, so only the peers' reports show it.
        """
        for report in reports:
            ends_early = bool(report.ended_by) or report.interrupted
            is_passed = report.total < step  # The ring has already trained beyond that end.
            shortens_run = report.total < self._log.total
            if ends_early and shortens_run and not is_passed:
                self._committer.end_run_before(
                    report.total, frozenset(report.ended_by), interrupted=report.interrupted
                )

    def repeat_if_hashed(self) -> None:
        """Repeat the handshake once the training thread has hashed the weights."""
        if self._membership.interrupted:
            self._stages.end_ring()
            return
        vote = self._weights.vote(self._log.step, training_at_step=self._joining.training_at_step)
        if vote is not None:
            self._stages.enter(RingStage.HANDSHAKE)

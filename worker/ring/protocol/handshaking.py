"""The recovery handshake, in which the members of a rebuilt ring agree on a plan."""

from __future__ import annotations

from collections.abc import Sequence

from reknit._utils.errors import StaleGeneration
from reknit.events import CheckpointRestored

from . import events as ev
from . import instructions as op
from .config import Config
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .recovery import Recovery
from .recovery_plan import ColdStart, HandshakeReport, UndecidedVote, plan_recovery
from .stages import RingStage, Stages
from .step_log import StepLog
from .stepping import Stepping
from .verification import Diverged
from .weights_check import WeightsCheck


class Handshaking:
    """Exchanges progress reports until they result in a final plan.

    All members compute the same outcome from the reports:

    - No member is up to date. The leader passes through `PREPARING_RESTORE` and `RESTORING`, and
      the handshake is repeated.
    - A vote is undecided. The missing voters pass through `AWAITING_DIGEST`, and the handshake is
      repeated.
    - The plan is final, and `Recovery.adopt` carries it out.
    """

    def __init__(
        self,
        config: Config,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
        leaving: Leaving,
        weights: WeightsCheck,
        stepping: Stepping,
        recovery: Recovery,
    ) -> None:
        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._leaving = leaving
        self._weights = weights
        self._stepping = stepping
        self._recovery = recovery

    def exchange_reports(self) -> op.Handshake:
        """Exchange progress reports with all members."""
        self._joining.skip_to_received_state()
        return op.Handshake(self._membership.rank, len(self._membership.ring), self._build_report())

    def _build_report(self) -> HandshakeReport:
        """Build this worker's handshake report, in which an unavailable digest is 0."""
        log = self._log
        joining = self._joining
        weights = self._weights
        member = self._membership.member_of(self._membership.ring_world)
        assert member is not None
        digest = weights.digest_of(log.step)
        sketch = 0
        optimizer_digest = 0
        if digest:
            sketch = weights.sketch
            optimizer_digest = weights.optimizer_digest
        initial_digest = 0
        if log.step == 0 and weights.verified and joining.initial_digest is not None:
            initial_digest = joining.initial_digest

        return HandshakeReport(
            worker=member.worker,
            incarnation=member.incarnation,
            role=member.role,
            last_result_step=log.step - 1,
            up_to_date=joining.has_confirmed_state,
            can_resend=log.step - 1 in log.results,
            owners=log.owners,
            computed=tuple(sorted(log.slots.computed)),
            plan=log.plan,
            chain=log.chain,
            initial_digest=initial_digest,
            last_step_in_memory=joining.last_step,
            restorable=-1 if joining.restorable_step is None else joining.restorable_step,
            leaving=self._leaving.is_leaving,
            finished=log.training_finished,
            weights_digest=digest,
            sketch=sketch,
            optimizer_digest=optimizer_digest,
            verified=weights.verified,
            total=log.total,
            ended_by=tuple(sorted(log.end.ended_by)),
            interrupted=log.end.interrupted,
        )

    def on_reports_received(self, event: ev.ReportsReceived) -> None:
        """Compute the recovery plan, and carry out this worker's part of it."""
        stages = self._stages
        this_worker = self._config.worker
        was_up_to_date = any(
            report.up_to_date for report in event.reports if report.worker == this_worker
        )
        if was_up_to_date and not self._joining.has_confirmed_state:
            # This worker discarded its state after it had sent its report, so the plan that its
            # peers compute is invalid.
            stages.end_ring_after_divergence("next", self._weights.mismatch_reason)
            return

        self._leaving.set_leavers(report.worker for report in event.reports if report.leaving)
        try:
            plan = plan_recovery(event.reports, self._config.slots, self._membership.generation)
            if not isinstance(plan, ColdStart):
                self._agree_on_end(event.reports, plan.step)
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

    def _agree_on_end(self, reports: Sequence[HandshakeReport], step: int) -> None:
        """Adopt a decision to end early that this worker has missed.

        For example, a script has ended the run with `break` before this worker joined the ring. A
        copy of the state does not record that decision, so only the peers' reports show it.
        """
        log = self._log
        log.check_can_reach(step)
        for report in reports:
            ends_early = bool(report.ended_by) or report.interrupted
            if ends_early and step <= report.total < log.total:
                self._stepping.end_run_before(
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

    # ----------------------------------------------------------------------------------- Cold start

    def prepare_restore(self) -> op.PrepareRestore:
        """Find the latest state that this worker can provide."""
        # While this worker was evicted, other workers may have saved more steps than it has in
        # memory.
        return op.PrepareRestore(list_checkpoints=self._joining.has_state)

    def on_restore_prepared(self, event: ev.RestorePrepared) -> None:
        """Continue from the state in memory, or make the training thread restore a later one."""
        log = self._log
        if event.restorable_step is not None:
            self._joining.add_restorable(event.restorable_step)
        # Otherwise the training thread would compute slots of the old assignment in vain.
        log.clear_assignment()
        continues_from_memory = self._joining.provide_state()
        if continues_from_memory:
            self._output.publish(
                CheckpointRestored(
                    run=self._config.run,
                    checkpoint="",
                    step=log.step,
                    worker=log.worker,
                    generation=log.generation,
                    chain=log.chain,
                    memory=True,
                )
            )
        self._stages.enter(RingStage.RESTORING)

    def repeat_if_restored(self) -> None:
        """Repeat the handshake once this worker has a state."""
        if self._joining.has_confirmed_state:
            self._output.emit(op.RewindLedger(self._log.step))
            self._stages.enter(RingStage.HANDSHAKE)
        elif self._membership.interrupted:
            self._joining.cancel_restore()
            self._stages.end_ring()

"""The stages of a recovery: connecting, the handshake, restoring and resending."""

from __future__ import annotations

from collections.abc import Sequence

from reknit._utils.errors import StaleGeneration
from reknit.events import CheckpointRestored, WorldChanged

from . import events as ev
from . import instructions as op
from .audit_state import AuditState
from .config import Config
from .divergence import DivergenceHandler
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .recovery_plan import ColdStart, HandshakeReport, RecoveryPlan, UndecidedVote, plan_recovery
from .recovery_reporter import RecoveryReporter
from .stages import RingStage, Stages
from .step_log import StepLog
from .stepping import Stepping
from .verification import Diverged, Mismatch
from .weights_check import WeightsCheck


class Recovery:
    """Rebuilds the ring for each generation, and brings its members to the same step.

    The method named after a `RingStage` returns the ring thread's operation, or None to wait or
    after changing the stage. The `on_` methods handle the replies.

    A recovery starts with `JOINING` (only after a catch-up), `CONNECTING` and `HANDSHAKE`. All
    members then compute the same plan, which has one of three outcomes:

    - No member is up to date. The leader passes through `PREPARING_RESTORE` and `RESTORING`, and
      the handshake is repeated.
    - A vote is undecided. The missing voters pass through `AWAITING_DIGEST`, and the handshake is
      repeated.
    - The plan is final. Members without the state pass through `STARTING_SYNC`, and all pass
      through `RESENDING`, after which `Stepping` takes over.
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
        divergence: DivergenceHandler,
        stepping: Stepping,
        weights: WeightsCheck,
        audit: AuditState,
        reporter: RecoveryReporter,
    ) -> None:
        # The number of rings that this worker has started to connect.
        self.connections = 0

        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._leaving = leaving
        self._divergence = divergence
        self._stepping = stepping
        self._weights = weights
        self._audit = audit
        self._reporter = reporter
        # The latest final plan.
        self._plan = RecoveryPlan(step=0)
        # In the current ring, one member had to restore the state for all.
        self._cold_start = False

    # ----------------------------------------------------------------------------------- Connecting

    def start(self, world: WorldChanged) -> None:
        """Start to build the ring of a generation."""
        self._membership.enter_ring(world)
        self._cold_start = False
        self._reporter.on_entered_ring()
        if self._joining.catching_up:
            self._stages.enter(RingStage.JOINING)
        else:
            self._output.report_phase("recover")
            self._stages.enter(RingStage.CONNECTING)

    def joining(self) -> op.FinishCatchUp:
        """Receive the results that the run has committed before it admitted this worker."""
        membership = self._membership
        return op.FinishCatchUp(
            membership.ring_world.members, membership.generation, wait=not self._joining.syncing
        )

    def on_catch_up_finished(self, event: ev.CatchUpFinished) -> None:
        """Continue like the other members."""
        self._joining.finish_catching_up(complete=event.complete)
        self._output.report_phase("recover")
        self._stages.enter(RingStage.CONNECTING)

    def connecting(self) -> op.Connect:
        """Connect to both neighbors."""
        membership = self._membership
        self.connections += 1
        self._reporter.on_connecting()
        return op.Connect(membership.ring_world, membership.incarnation, membership.bypassed)

    def on_connected(self, _: ev.Connected) -> None:
        """Continue with the handshake."""
        self._reporter.on_connected()
        self._stages.enter(RingStage.HANDSHAKE)

    # ------------------------------------------------------------------------------------ Handshake

    def handshake(self) -> op.Handshake:
        """Exchange progress reports with all members."""
        self._joining.skip_to_received_state()
        return op.Handshake(
            self._membership.rank, len(self._membership.ring), self._build_handshake_report()
        )

    def _build_handshake_report(self) -> HandshakeReport:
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
            up_to_date=joining.up_to_date,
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
        if was_up_to_date and not self._joining.up_to_date:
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
        # enter it immediately, and wait there.
        if isinstance(plan, ColdStart):
            self._start_from_leader(plan.leader)
        elif isinstance(plan, UndecidedVote):
            if this_worker in plan.missing_voters:
                self._weights.request_digest()
                stages.enter(RingStage.AWAITING_DIGEST)
        else:
            self._plan = plan
            self._adopt(plan)

    def _start_from_leader(self, leader: str) -> None:
        """Let one member provide the state, because no member is up to date."""
        if self._membership.bypassed:
            # This ring was repaired without the broker, so it still has the old generation. A
            # restore may roll back steps of that generation, and their repetitions could not be
            # distinguished from them. The restore therefore waits for a new generation.
            self._stages.end_ring()
            return

        self._cold_start = True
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

    def awaiting_digest(self) -> None:
        """Repeat the handshake once the training thread has hashed the weights."""
        if self._membership.interrupted:
            self._stages.end_ring()
            return
        vote = self._weights.vote(self._log.step, training_at_step=self._joining.training_at_step)
        if vote is not None:
            self._stages.enter(RingStage.HANDSHAKE)

    def _adopt(self, plan: RecoveryPlan) -> None:
        """Apply a final plan: keep this worker's state if it is up to date, or start a sync."""
        weights = self._weights
        this_worker = self._config.worker
        weights.withdraw_request()
        self._output.emit(op.ResendLedger())
        if this_worker in plan.up_to_date:
            self._joining.confirm_state()
            # The all-reduce must not reuse the digest that the handshake has compared.
            weights.invalidate()
            # A member that lacks the latest result keeps its gradients of that step until the
            # result arrives. If the sender fails too, the ring needs them to repeat the all-reduce.
            if this_worker not in plan.result_receivers:
                self._log.assign(plan.step, plan.owners)
        else:
            for mismatch in plan.diverged:
                if mismatch.worker == this_worker:
                    weights.record_lost_vote(mismatch)
            self._joining.start_syncing(plan.step, plan.owners, plan.chain)

        # All members have started together, so none of them counts as a joining worker.
        if self._cold_start:
            self._audit.mark_proven()
        self._report_diverged_members(plan)

        if this_worker in dict(plan.syncing):
            self._stages.enter(RingStage.STARTING_SYNC)
        else:
            self._stages.enter(RingStage.RESENDING)

    def _report_diverged_members(self, plan: RecoveryPlan) -> None:
        """Publish the plan's mismatches if this worker is the first up-to-date member."""
        reporters = [worker for worker in self._membership.ring if worker in plan.up_to_date]
        if not reporters or reporters[0] != self._config.worker:
            return

        members = {member.worker: member for member in self._membership.ring_world.members}
        for mismatch in plan.diverged:
            member = members[mismatch.worker]
            step = plan.step_of(mismatch)
            self._divergence.report_mismatch(mismatch, step, member.incarnation, member.node)

    # -------------------------------------------------------------------------- Obtaining the state

    def preparing_restore(self) -> op.PrepareRestore:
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
        if self._joining.provide_state():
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

    def restoring(self) -> None:
        """Repeat the handshake once this worker has a state."""
        if self._joining.up_to_date:
            self._output.emit(op.RewindLedger(self._log.step))
            self._stages.enter(RingStage.HANDSHAKE)
        elif self._membership.interrupted:
            self._joining.cancel_restore()
            self._stages.end_ring()

    def starting_sync(self) -> op.FetchState:
        """Fetch the state from the members that are up to date."""
        membership = self._membership
        self._stages.enter(RingStage.RESENDING)
        sources = tuple(
            member
            for member in membership.ring_world.members
            if member.worker in self._plan.up_to_date
        )
        return op.FetchState(sources, membership.generation, self._plan.step)

    # ------------------------------------------------------------------------------------ Resending

    def resending(self) -> op.SendResult | op.ReceiveResult | None:
        """Pass the latest result around the ring if some member lacks it."""
        plan = self._plan
        if plan.result_sender is None:
            self._finish()
            return None
        if plan.result_sender == self._config.worker:
            return op.SendResult(self._log.results[plan.furthest_step])
        successor = self._membership.neighbor(1)
        return op.ReceiveResult(plan.furthest_step, forward=successor != plan.result_sender)

    def on_result_sent(self, _: ev.ResultSent) -> None:
        """Finish the recovery."""
        self._finish()

    def on_result_received(self, event: ev.ResultReceived) -> None:
        """Commit the result if this worker lacks it, and finish the recovery."""
        plan = self._plan
        if self._config.worker in plan.result_receivers:
            self._stepping.commit(event.result, publish=False)
            self._log.assign(plan.step, plan.owners)
        self._finish()

    def on_result_corrupted(self, event: ev.ResultCorrupted) -> None:
        """End the ring, because the stored result cannot be resent."""
        log = self._log
        step = self._plan.furthest_step
        reason = f"diverged: the stored result of step {step} was corrupted in memory"
        if log.training_step is not None and log.training_step > step:
            # It was applied before it changed, so only the stored copy is lost.
            log.forget_result(step)
        else:
            expected = log.results[step].commit.chain
            mismatch = Mismatch(
                worker=log.worker,
                what="result",
                digest=event.chain,
                correct_digest=expected,
                by="own",
            )
            self._divergence.discard_state(reason, mismatch)
        self._stages.end_ring_after_divergence("next", reason)

    def _finish(self) -> None:
        self._reporter.on_recovered(self._plan)
        self._membership.ring_recovered()
        # In a worker's first ring, the audit schedule starts at the plan's step, unless a graceful
        # change has added the worker to a ring that is already training.
        if self.connections == 1 and not self._membership.ring_world.planned:
            self._audit.start_schedule_at(self._plan.step)
        self._stepping.start(self._plan)

"""The stages of a recovery: connecting the ring, and carrying out the recovery plan."""

from __future__ import annotations

from reknit.events import WorldChanged

from . import events as ev
from . import instructions as op
from .audit_state import AuditState
from .catch_up_progress import CatchUpProgress
from .divergence import DivergenceHandler
from .joining import Joining
from .membership import Membership
from .output import ProtocolOutput
from .recovery_plan import RecoveryPlan
from .recovery_reporter import RecoveryReporter
from .stages import RingStage, Stages
from .step_log import StepLog
from .stepping import Stepping
from .verification import Mismatch
from .weights_check import WeightsCheck


class Recovery:
    """Rebuilds the ring for each generation, and brings its members to the same step.

    The handler of each stage returns the ring thread's next operation. The stages are, in order:

        Stage           Handler           Ends in                Applies to
        JOINING         finish_catch_up   on_catch_up_finished   A worker that was catching up.
        CONNECTING      connect           on_connected           All members.
        HANDSHAKE       (`Handshaking`)   adopt                  All members.
        STARTING_SYNC   fetch_state       fetch_state            Members that are not up to date.
        RESENDING       resend_result     _finish                All members.

    For example, the ring broke when only some members had the result of step 7. The plan's
    `furthest_step` is then 7, whose result is resent, and training continues with its `step`, 8.

    Args:
        output: Collects the protocol's effects.
        membership: Provides the members of the ring.
        log: Holds this worker's step, slots and all-reduce results.
        stages: Holds the current stage.
        joining: Tracks whether this worker has the run's state.
        catch_up: Tracks whether this worker follows the run from outside the ring.
        divergence: Reports mismatches, and discards a corrupted state.
        stepping: Commits results, and takes over after the recovery.
        weights: Holds the digest of this worker's weights, on which the handshake may vote.
        audit: Schedules the redundant computation that detects faulty workers.
        reporter: Reports the progress of the recovery.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
        catch_up: CatchUpProgress,
        divergence: DivergenceHandler,
        stepping: Stepping,
        weights: WeightsCheck,
        audit: AuditState,
        reporter: RecoveryReporter,
    ) -> None:
        # The number of rings that this worker has started to connect.
        self.connections = 0

        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._catch_up = catch_up
        self._divergence = divergence
        self._stepping = stepping
        self._weights = weights
        self._audit = audit
        self._reporter = reporter
        # The latest plan on which a handshake has agreed.
        self._plan = RecoveryPlan(step=0)
        # In the current ring, one member had to restore the state for all.
        self._cold_start = False

    # ----------------------------------------------------------------------------------- Connecting

    def start(self, world: WorldChanged) -> None:
        """Start to build the ring of a generation."""
        self._membership.enter_ring(world)
        self._cold_start = False
        self._reporter.on_entered_ring()
        if self._catch_up.is_active:
            self._stages.enter(RingStage.JOINING)
        else:
            self._output.report_phase("recover")
            self._stages.enter(RingStage.CONNECTING)

    def finish_catch_up(self) -> op.FinishCatchUp:
        """Receive the results that the run has committed before it admitted this worker."""
        membership = self._membership
        return op.FinishCatchUp(
            membership.ring_world.members,
            membership.generation,
            # Without weights, the worker syncs after the handshake, and needs no earlier results.
            wait=not self._joining.awaits_weights,
        )

    def on_catch_up_finished(self, event: ev.CatchUpFinished) -> None:
        """Continue like the other members."""
        self._catch_up.finish(complete=event.complete)
        self._output.report_phase("recover")
        self._stages.enter(RingStage.CONNECTING)

    def connect(self) -> op.Connect:
        """Connect to both neighbors."""
        membership = self._membership
        self.connections += 1
        self._reporter.on_connecting()
        return op.Connect(membership.ring_world, membership.incarnation, membership.bypassed)

    def on_connected(self, _: ev.Connected) -> None:
        """Continue with the handshake."""
        self._reporter.on_connected()
        self._stages.enter(RingStage.HANDSHAKE)

    # ---------------------------------------------------------------------------- Adopting the plan

    def record_cold_start(self) -> None:
        """Record that one member of the current ring has to provide the state for all."""
        self._cold_start = True

    def adopt(self, plan: RecoveryPlan) -> None:
        """Apply the agreed plan: keep this worker's state if it is up to date, or start a sync."""
        self._plan = plan
        self._weights.withdraw_request()  # The handshake needs no further digest.
        self._output.emit(op.ResendLedger())
        if self._log.worker in plan.up_to_date:
            self._keep_state(plan)
            next_stage = RingStage.RESENDING
        else:
            self._start_sync(plan)
            next_stage = RingStage.STARTING_SYNC

        # `_start_sync` marks this worker as unproven, so that audits treat it as a joining worker.
        # That is undone after a cold start, in which all members start together.
        if self._cold_start:
            self._audit.join.mark_proven()
        self._report_diverged_members(plan)
        self._stages.enter(next_stage)

    def _keep_state(self, plan: RecoveryPlan) -> None:
        self._joining.confirm_state()
        # The all-reduce must not reuse the digest that the handshake has compared.
        self._weights.invalidate()
        # A member that lacks the latest result keeps its gradients of that step until the result
        # arrives. If the sender fails too, the ring needs them to repeat the all-reduce.
        if self._log.worker not in plan.result_receivers:
            self._log.assign(plan.step, plan.owners)

    def _start_sync(self, plan: RecoveryPlan) -> None:
        """Discard a state that is missing steps, or that differs from the majority's."""
        for mismatch in plan.diverged:
            if mismatch.worker == self._log.worker:
                self._weights.record_lost_vote(mismatch)
        self._joining.start_syncing(plan.step, plan.owners, plan.chain)

    def _report_diverged_members(self, plan: RecoveryPlan) -> None:
        """Publish the plan's mismatches if this worker is the first up-to-date member."""
        reporters = [worker for worker in self._membership.ring if worker in plan.up_to_date]
        if not reporters or reporters[0] != self._log.worker:
            return

        members = {member.worker: member for member in self._membership.ring_world.members}
        for mismatch in plan.diverged:
            member = members[mismatch.worker]
            step = plan.step_of(mismatch)
            self._divergence.report_mismatch(mismatch, step, member.incarnation, member.node)

    def fetch_state(self) -> op.FetchState:
        """Start to fetch the state in the background, and continue without waiting for it."""
        membership = self._membership
        self._stages.enter(RingStage.RESENDING)
        sources = tuple(
            member
            for member in membership.ring_world.members
            if member.worker in self._plan.up_to_date
        )
        return op.FetchState(sources, membership.generation, self._plan.step)

    # ------------------------------------------------------------------------------------ Resending

    def resend_result(self) -> op.SendResult | op.ReceiveResult | None:
        """Pass the latest result around the ring if some member lacks it."""
        plan = self._plan
        if plan.result_sender is None:
            self._finish()
            return None
        if plan.result_sender == self._log.worker:
            return op.SendResult(self._log.results[plan.furthest_step])
        successor = self._membership.neighbor(1)
        return op.ReceiveResult(plan.furthest_step, forward=successor != plan.result_sender)

    def on_result_sent(self, _: ev.ResultSent) -> None:
        """Finish the recovery."""
        self._finish()

    def on_result_received(self, event: ev.ResultReceived) -> None:
        """Commit the result if this worker lacks it, and finish the recovery."""
        plan = self._plan
        if self._log.worker in plan.result_receivers:
            self._stepping.commit_missed(event.result)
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
        # Reporting the link to the next member as broken causes a new generation.
        self._stages.end_ring_after_divergence(side="next", reason=reason)

    def _finish(self) -> None:
        self._reporter.on_ring_ready(self._plan)
        self._membership.ring_recovered()
        # Audits are most frequent after a worker starts to compute. In its first ring, that is in
        # the plan's step, unless the join is graceful. In all other cases, including a retry after
        # a failed connection, `AuditSchedule.advance` derives the start from the committed steps.
        is_first_ring = self.connections == 1
        is_graceful_join = self._membership.ring_world.planned
        if is_first_ring and not is_graceful_join:
            self._audit.start_schedule_at(self._plan.step)
        self._stepping.start(self._plan)

"""The steps of a running ring: the all-reduce and the commit."""

from __future__ import annotations

from reknit.worker.ring.collective.step_agreement import (
    Committed,
    StepDecision,
    StepRequests,
)

from . import early_exit
from . import events as ev
from . import instructions as op
from .audit_handler import AuditHandler
from .contribution import NO_SWITCH
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .recovery_plan import RecoveryPlan
from .recovery_reporter import RecoveryReporter
from .stages import RingStage, Stages
from .step_committer import StepCommitter
from .step_log import StepLog
from .tasks import Result


class Stepping:
    """Runs one step after another, from the end of a recovery until the ring ends.

    In each step, the training thread computes its slots and digests (see `TrainingTasks`).
    Meanwhile `start_all_reduce` issues the all-reduce, which reads them from `Contribution` and, on
    one worker, calls `decide`. `on_all_reduce_finished` commits the result.

    The state machine calls one method for each stage::

        REDUCING   start_all_reduce   -> FINISHING after the last step
                                      -> DRAINING once a commit agrees on a membership change
        DRAINING   drain_links        -> SWITCHING
        SWITCHING  end_ring_if_ready  ends the ring

    Args:
        output: Collects the instructions to perform, and provides the time.
        membership: The current ring and the generations that have arrived.
        log: The step in progress, the owners of its slots, and the committed results.
        stages: The stage of the ring thread.
        leaving: Handles the workers whose scripts have left the training loop.
        committer: Records a committed step, or the early end of the run.
        audit_handler: Handles the outcome of an *audit*, in which two workers compute one slot.
        reporter: Measures and reports recoveries.
        num_slots: The number of micro-batches in a step.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        leaving: Leaving,
        committer: StepCommitter,
        audit_handler: AuditHandler,
        reporter: RecoveryReporter,
        num_slots: int,
    ) -> None:
        self._num_slots = num_slots
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._leaving = leaving
        self._committer = committer
        self._audit_handler = audit_handler
        self._reporter = reporter
        # The latest all-reduce.
        self._all_reduce: op.AllReduce | None = None

        self._all_reduce_start = 0.0
        # The members that had the state in the latest handshake.
        self._up_to_date: frozenset[str] = frozenset()
        # The number of slots of the step in progress that changed owners in the recovery.
        self._recomputed_slots = 0
        # The generation of the latest graceful change that was agreed on.
        self._switch_generation = NO_SWITCH
        # The ring has recovered, but has not committed a step yet.
        self._awaits_first_commit = False

    def start(self, plan: RecoveryPlan) -> None:
        """Start to train in a ring that has recovered."""
        self._up_to_date = plan.up_to_date
        self._recomputed_slots = plan.reassigned_slots
        self._awaits_first_commit = True
        self._stages.enter(RingStage.REDUCING)

    # ----------------------------------------------------------------------------------- All-reduce

    def start_all_reduce(self) -> op.AllReduce | None:
        """Start the all-reduce of the step in progress, unless the run is complete."""
        log = self._log
        membership = self._membership
        if log.step >= log.total:
            self._stages.enter(RingStage.FINISHING)
            # No step remains in which the workers could agree on a pending membership change.
            membership.activate_pending_world()
            return None

        self._all_reduce = op.AllReduce(
            step=log.step,
            generation=membership.generation,
            ring=membership.ring,
            owners=log.owners,
            shape=log.shape,
            chain=log.chain,
            # A member of a new ring may not know the shape of the gradient buffer.
            announce_shape=self._awaits_first_commit,
        )
        self._all_reduce_start = self._output.now
        return self._all_reduce

    def decide(self, requests: StepRequests) -> StepDecision:
        """Turn the merged requests of all workers into this step's decision.

        The last active worker calls this. `too_few` tests whether the workers that would remain
        are on fewer nodes than the job requires.
        """
        operation = self._all_reduce
        assert operation is not None
        return early_exit.decide_step(
            requests,
            operation.owners,
            self._num_slots,
            generation=operation.generation,
            ring=operation.ring,
            up_to_date_workers=self._up_to_date,
            used=self._log.data.used_slots(operation.step),
            too_few=self._membership.too_few,
        )

    def on_all_reduce_finished(self, event: ev.AllReduceFinished) -> None:
        """Commit the step, unless the ring's decision prevents that.

        The first matching case applies:

        1. Two workers have computed different digests for a micro-batch. `AuditHandler` has the
           step repeated, or ends the ring.
        2. Scripts have left their loops with `break`, and the run ends before this step.
        3. Scripts have left their loops, but the run continues. They have sent zeros instead of
           gradients, so the remaining workers repeat the step.
        4. The step is committed. If the workers have also agreed on a membership change, it is
           the last step of this ring.
        """
        operation = self._all_reduce
        assert operation is not None
        decision = event.decision
        step = operation.step
        if not decision.audit.commits:
            self._audit_handler.handle_failed_audit(step, decision.audit)
            return
        if decision.ends_run:
            were_all_asked_to_leave = decision.left_loop.issubset(decision.leaving)
            self._committer.end_run_before(
                step, decision.left_loop, interrupted=were_all_asked_to_leave
            )
            return
        if decision.left_loop:
            self._log.assign(step, decision.owners)
            self._leaving.continue_without(decision.left_loop)
            return

        self._audit_handler.handle_passed_audit(step, decision.audit)
        self._commit_all_reduce(operation, event)
        if decision.switch_generation != NO_SWITCH:
            # Training pauses until the next ring runs, which is measured like a recovery.
            self._reporter.on_stalled()
            self._switch_generation = decision.switch_generation
            self._stages.enter(RingStage.DRAINING)

    def _commit_all_reduce(self, operation: op.AllReduce, event: ev.AllReduceFinished) -> None:
        """Commit the result of this ring's all-reduce, and report the end of any recovery."""
        committed = Committed(
            step=operation.step,
            generation=self._membership.generation,
            owners=operation.owners,
            decision=event.decision,
            chain=event.chain,
            computed_again=self._recomputed_slots,
            dead=len(self._membership.bypassed),
        )
        self._recomputed_slots = 0
        result = Result(
            event.buffer, committed, event.shape, event.link, event.ticket, event.on_device
        )
        owns_first_slot = operation.owners[0].worker == self._log.worker
        self._committer.commit(result, publish=owns_first_slot)
        if self._awaits_first_commit:
            self._awaits_first_commit = False
            self._reporter.on_first_commit(committed, self._all_reduce_start)
        self._reporter.on_committed(committed, publish=owns_first_slot)

    def commit_missed(self, result: Result) -> None:
        """Commit a result from a recovery or a catch-up, without publishing its step."""
        self._committer.commit(result, publish=False)

    # ------------------------------------------------------------------- Graceful membership change

    def drain_links(self) -> op.DrainLinks:
        """Send the rest of the last step before the ring ends."""
        self._stages.enter(RingStage.SWITCHING)
        return op.DrainLinks()

    def end_ring_if_ready(self) -> None:
        """End the ring once the generation that the members have agreed on has arrived."""
        # A member without slots takes no part in the agreement, so it may not have received the
        # generation yet.
        if (
            self._membership.interrupted
            or self._membership.latest_generation >= self._switch_generation
        ):
            self._stages.end_ring()

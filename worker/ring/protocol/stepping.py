"""The steps of a running ring: the all-reduce and the commit."""

from __future__ import annotations

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.collective.step_agreement import (
    Committed,
    StepDecision,
    StepRequests,
)

from . import events as ev
from . import instructions as op
from . import recovery_plan
from .audit_state import AuditState
from .checkpoint_requests import CheckpointRequests
from .config import Config
from .divergence import DivergenceHandler
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .recovery_plan import RecoveryPlan
from .recovery_reporter import RecoveryReporter
from .stages import RingStage, Stages
from .state_source import StateSource
from .step_log import StepLog
from .tasks import Result
from .verification import NO_DIGEST
from .weights_check import ABSTENTION, WeightsCheck

_NO_SWITCH = 0  # No graceful membership change is pending. Generations are numbered from 1.


class Stepping:
    """Runs one step after another, from the end of a recovery until the ring ends.

    In each step, the training thread computes its slots and digests (see `TrainingTasks`).
    Meanwhile `start_all_reduce` issues the all-reduce, which calls back into `computed_slots`,
    `prepare_requests` and, on one worker, `decide`. `on_all_reduce_finished` commits the result.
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
        source: StateSource,
        leaving: Leaving,
        checkpoints: CheckpointRequests,
        divergence: DivergenceHandler,
        weights: WeightsCheck,
        audit: AuditState,
        reporter: RecoveryReporter,
    ) -> None:
        self._config = config
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._source = source
        self._leaving = leaving
        self._checkpoints = checkpoints
        self._divergence = divergence
        self._weights = weights
        self._audit = audit
        self._reporter = reporter
        # The latest all-reduce.
        self._all_reduce: op.AllReduce | None = None

        self._all_reduce_start = 0.0
        # The members that had the state in the latest handshake.
        self._up_to_date: frozenset[str] = frozenset()
        # The number of slots of the step in progress that changed owners in the recovery.
        self._recomputed_slots = 0
        # The generation of the latest graceful change that was agreed on.
        self._switch_generation = _NO_SWITCH
        # The ring has recovered, but has not committed a step yet.
        self._awaits_first_commit = False

    def start(self, plan: RecoveryPlan) -> None:
        """Start to train in a ring that has recovered."""
        self._up_to_date = plan.up_to_date
        self._recomputed_slots = plan.reassigned_slots
        self._awaits_first_commit = True
        self._stages.enter(RingStage.REDUCING)

    # ------------------------------------------------------------------------------ Training thread

    def on_step_started(self, event: ev.StepStarted) -> None:
        """Record the training thread's step."""
        log = self._log
        log.move_training_to(event.step)
        if not self._joining.syncing:
            log.release_applied_results()
        # Usually the all-reduce now waits for this worker's slots. Waking its thread would only
        # take the CPU from them.
        if not self._is_waiting_for_first_slot(event.step):
            self._output.wake()

    def _is_waiting_for_first_slot(self, step: int) -> bool:
        if self._stages.current is not RingStage.REDUCING or step != self._log.step:
            return False
        return bool(self._log.own_slots()) and not self._log.slots.computed

    def on_slots_computed(self, event: ev.SlotsComputed) -> None:
        """Pass a sum of slots to the all-reduce."""
        is_stored = self._log.add_slots(event, valid=not self._joining.syncing)
        digest_follows = self._weights.enabled and not event.urgent
        if is_stored and not digest_follows:
            self._output.wake()

    # ----------------------------------------------------------------------------------- All-reduce

    def start_all_reduce(self) -> op.AllReduce | None:
        """Start the all-reduce of the step in progress, unless the run is complete."""
        log = self._log
        membership = self._membership
        if log.step >= log.total:
            self._stages.enter(RingStage.FINISHING)
            membership.activate_pending_world()
            return None

        self._all_reduce = op.AllReduce(
            step=log.step,
            generation=membership.generation,
            ring=membership.ring,
            owners=log.owners,
            shape=log.shape,
            chain=log.chain,
            announce_shape=self._awaits_first_commit,
        )
        self._all_reduce_start = self._output.now
        return self._all_reduce

    def computed_slots(self) -> list[SlotSum] | None:
        """Return the sums of this worker's slots in order, or None until all are computed."""
        slots = self._log.own_slots()
        computed = self._log.slots.computed
        if not slots:
            return []
        if not self._joining.training_at_step:
            return None
        if any(slot not in computed for slot in slots):
            return None
        return list(dict.fromkeys(computed[slot] for slot in slots))

    def requests_ready(self) -> bool:
        """Return whether the training thread has computed all digests for the control message."""
        if self._log.own_slots() and self._vote() is None:
            return False
        return self._audit.next_slot() is None

    def prepare_requests(self, observed: ev.Observations) -> StepRequests:
        """Return this worker's contribution to the control message of the current all-reduce."""
        log = self._log
        leaving = self._leaving
        now = self._output.now
        weights_digest, optimizer_digest = self._digests()
        self._source.observe(observed, now, log.step)
        is_source = self._source.is_needed(observed, now, log.step)
        pending_world = self._membership.pending_world
        switch = _NO_SWITCH if pending_world is None else pending_world.generation
        loop = leaving.loop_status()

        return StepRequests(
            plan=log.plan,
            leaving=leaving.leaving_workers(),
            saving=self._checkpoints.begin_step(
                now, log.step, observed.saving, training_step=log.training_step
            ),
            ledger_stored=observed.last_stored_step,
            chain=log.chain,
            weights_digest=weights_digest,
            optimizer_digest=optimizer_digest,
            notes=tuple(log.slots.notes[slot] for slot in sorted(log.slots.notes)),
            switch_generation=switch,
            has_joining_worker=is_source and not self._checkpoints.is_urgent(now),
            stopping=leaving.stopping,
            attempts=self._audit.report(),
            reference=self._audit.reference(),
            exact_gradients=self._config.exact_gradients,
            left_loop=loop.left_loop,
            left_since=loop.left_since,
            runs_since=loop.runs_since,
        )

    def idle_weights_digest(self) -> int | None:
        """Return the vote of a member without slots, or None until its digest is computed."""
        return self._vote() if self._joining.can_vote else ABSTENTION

    def _vote(self) -> int | None:
        return self._weights.vote(self._log.step, training_at_step=self._joining.training_at_step)

    def _digests(self) -> tuple[int, int]:
        """Return the digests of the weights and of the optimizer state that the step compares."""
        weights_digest = self._vote()
        if weights_digest and self._log.own_slots():
            return weights_digest, self._weights.optimizer_digest
        return NO_DIGEST, NO_DIGEST

    def decide(self, requests: StepRequests) -> StepDecision:
        """Turn the merged requests of all workers into this step's decision.

        The last active worker calls this.
        """
        operation = self._all_reduce
        assert operation is not None
        return recovery_plan.decide_step(
            requests,
            operation.owners,
            self._config.slots,
            generation=operation.generation,
            ring=operation.ring,
            up_to_date_workers=self._up_to_date,
            used=self._log.data.used_slots(operation.step),
            too_few=self._membership.too_few,
        )

    def on_all_reduce_finished(self, event: ev.AllReduceFinished) -> None:
        """Commit the step, unless the ring's decision prevents that.

        A step is not committed if two workers have computed different digests for a micro-batch,
        or if a script has left its loop with `break` and has sent zeros instead of gradients. If
        the ring continues, `start_all_reduce` then issues the same step again.
        """
        operation = self._all_reduce
        assert operation is not None
        decision = event.decision
        step = operation.step
        owners = operation.owners
        if not decision.audit.commits:
            self._divergence.handle_failed_audit(step, decision.audit)
            return
        if decision.ends_run:
            were_all_asked_to_leave = decision.left_loop.issubset(decision.leaving)
            self.end_run_before(step, decision.left_loop, interrupted=were_all_asked_to_leave)
            return
        if decision.left_loop:
            # The step is not committed. The workers that remain in the loop repeat it.
            self._log.assign(step, decision.owners)
            self._leaving.continue_without(decision.left_loop)
            return

        self._divergence.handle_passed_audit(step, decision.audit)
        committed = Committed(
            step=step,
            generation=self._membership.generation,
            owners=owners,
            decision=decision,
            chain=event.chain,
            computed_again=self._recomputed_slots,
            dead=len(self._membership.bypassed),
        )
        self._recomputed_slots = 0
        result = Result(
            event.buffer, committed, event.shape, event.link, event.ticket, event.on_device
        )
        is_first = owners[0].worker == self._config.worker
        self.commit(result, publish=is_first)
        if self._awaits_first_commit:
            self._awaits_first_commit = False
            self._reporter.on_first_commit(committed, self._all_reduce_start)
        self._reporter.on_committed(committed, publish=is_first)
        if decision.switch_generation:
            self._reporter.on_stalled()
            self._switch_generation = decision.switch_generation
            self._stages.enter(RingStage.DRAINING)

    def commit(self, result: Result, *, publish: bool) -> None:
        """Store the all-reduce result of a committed step, and advance to the next step."""
        commit = result.commit
        decision = result.commit.decision
        self._checkpoints.follow(self._output.now, commit)
        if self._is_data_exhausted(decision):
            self._log.on_data_exhausted(ev.DataExhausted(commit.step + 1))

        self._weights.mark_verified_if_equal(commit.step, decision.weights_digest)
        self._log.append(result)
        self._audit.advance_schedule(commit)
        self._output.emit(op.Commit(result, publish))
        if publish and decision.checkpoint:
            # The event log should have the records of all saved steps.
            self._output.emit(op.FlushLedger())
        self._leaving.on_step_committed(commit)

    def _is_data_exhausted(self, decision: StepDecision) -> bool:
        """Return whether the data stream of every slot has reached the end of its last epoch."""
        exhausted = [slot for slot, note in decision.lanes if note.ended and note.last]
        return len(exhausted) == self._config.slots

    def end_run_before(self, step: int, ended_by: frozenset[str], *, interrupted: bool) -> None:
        """End the run before `step`, because workers have left the loop or have to leave."""
        self._log.end_before(step, ended_by, interrupted=interrupted)
        self._weights.invalidate()  # The final digest also covers the optimizer state.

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

"""The steps of a running ring: the training thread's tasks, the all-reduce, and the commit."""

from __future__ import annotations

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.collective.step_agreement import (
    NEVER,
    Committed,
    StepDecision,
    StepRequests,
)

from . import events as ev
from . import instructions as op
from . import recovery_plan, tasks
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
from .verification import WeightsCheck


class Stepping:
    """Runs one step after another, from the end of a recovery until the ring ends.

    In each step, the training thread polls `task` to compute its slots and digests. Meanwhile
    `reducing` issues the all-reduce, which calls back into `computed_slots`, `requests` and, on one
    worker, `decide`. `on_all_reduce_finished` commits the result, and `task` then returns it for
    the training thread to apply.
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
        self._switch_generation = 0

    def start(self, plan: RecoveryPlan) -> None:
        """Start to train in a ring that has recovered."""
        self._up_to_date = plan.up_to_date
        self._recomputed_slots = plan.reassigned_slots
        self._stages.enter(RingStage.REDUCING)

    # ------------------------------------------------------------------------------ Training thread

    def task(self, step: int, *, finished: bool) -> tasks.Task | None:
        """Return the next task of a training thread that is at `step`.

        `finished` means that the run is complete.
        """
        log = self._log
        if self._source.is_copy_due(step):
            return tasks.Copy(step)

        result = log.results.get(step)
        if self._needs_digest(step, result):
            return tasks.Verify(step)
        if result is not None:
            return self._result_task(step, result)
        if self._leaving.exit_reason is not None:
            return tasks.Leave(self._leaving.exit_reason)
        if step == log.total and finished:
            return tasks.Done()
        return self._slot_task(step)

    def _result_task(self, step: int, result: Result) -> tasks.Audit | tasks.Apply | None:
        """Apply a result after any replay that is due. Return None if the weights are wrong."""
        if not self._divergence.check_weights(step, result):
            return None
        slot = self._audit.next_replay(result.commit)
        if slot is not None:
            return tasks.Audit(step, slot)
        return tasks.Apply(step, result)

    def _slot_task(self, step: int) -> tasks.Compute | tasks.Audit | None:
        """Start one of this worker's slots, or else a redundant one, unless a digest is awaited."""
        is_in_progress = step == self._log.step and step < self._log.total
        if not is_in_progress or self._weights.requested:
            return None

        if (slot := self._log.free_slot()) is not None:
            self._weights.invalidate()
            return self._log.start_slot(slot)
        if (slot := self._audit.next_slot()) is not None:
            return tasks.Audit(step, slot)
        return None

    def _needs_digest(self, step: int, result: Result | None) -> bool:
        """Return whether the weights must be hashed for a result, a handshake or this step."""
        weights = self._weights
        log = self._log
        if not weights.enabled or weights.step == step:
            return False
        if result is not None:
            return result.commit.decision.weights != 0
        if step != log.step:
            return False
        if weights.requested:
            return True
        # The digest follows the last slot, so that it also detects a change of the weights between
        # two slots.
        return log.free_slot() is None and self._audit.next_slot() is None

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
        return bool(self._log.own_slots()) and not self._log.computed

    def on_slots_computed(self, event: ev.SlotsComputed) -> None:
        """Pass a sum of slots to the all-reduce."""
        is_stored = self._log.add_slots(event, valid=not self._joining.syncing)
        digest_follows = self._weights.enabled and not event.urgent
        if is_stored and not digest_follows:
            self._output.wake()

    # ----------------------------------------------------------------------------------- All-reduce

    def reducing(self) -> op.AllReduce | None:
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
            announce_shape=self._reporter.awaits_first_commit,
        )
        self._all_reduce_start = self._output.now
        return self._all_reduce

    def computed_slots(self) -> list[SlotSum] | None:
        """Return the sums of this worker's slots in order, or None until all are computed."""
        slots = self._log.own_slots()
        computed = self._log.computed
        if not slots:
            return []
        if not self._joining.training_at_step:
            return None
        if any(slot not in computed for slot in slots):
            return None
        return list(dict.fromkeys(computed[slot] for slot in slots))

    def requests_ready(self) -> bool:
        """Return whether the training thread has computed all digests for the control message."""
        if self._log.own_slots() and self._joining.weights_digest() is None:
            return False
        return self._audit.next_slot() is None

    def requests(self, observed: ev.Observations) -> StepRequests:
        """Return this worker's contribution to the control message of the current all-reduce."""
        log = self._log
        leaving = self._leaving
        now = self._output.now
        weights_digest, optimizer_digest = self._digests()
        is_source = self._source.is_needed(observed, now, log.step)
        pending_world = self._membership.pending_world
        switch = 0 if pending_world is None else pending_world.generation

        # `recovery_plan.decide_step` compares when the exited and the running scripts entered the
        # loop, to decide whether a `break` ends the run.
        left_loop: frozenset[str] = frozenset()
        left_since = NEVER
        runs_since = NEVER
        if not leaving.left_loop:
            runs_since = leaving.loop_start
        elif log.own_slots():  # The step lacks nothing if a worker without slots has left.
            left_loop = frozenset({log.worker})
            if not leaving.is_leaving:
                left_since = leaving.loop_start

        return StepRequests(
            plan=log.plan,
            leaving=leaving.requests(),
            saving=self._checkpoints.status(
                now, log.step, observed.saving, training_step=log.training_step
            ),
            ledger=observed.ledger_stored,
            chain=log.chain,
            weights=weights_digest,
            state=optimizer_digest,
            notes=tuple(log.notes[slot] for slot in sorted(log.notes)),
            switch=switch,
            has_joining_worker=is_source and not self._checkpoints.is_urgent(now),
            stopping=leaving.stopping,
            attempts=self._audit.report(),
            reference=self._audit.reference(),
            exact_gradients=self._config.exact_gradients,
            left_loop=left_loop,
            left_since=left_since,
            runs_since=runs_since,
        )

    def _digests(self) -> tuple[int, int]:
        """Return the digests of the weights and of the optimizer state. A 0 is not compared."""
        weights_digest = self._joining.weights_digest()
        if weights_digest and self._log.own_slots():
            return weights_digest, self._weights.state
        return 0, 0

    def decide(self, requests: StepRequests) -> StepDecision:
        """Turn the merged requests of all workers into this step's decision.

        The last active worker calls this.
        """
        current = self._all_reduce
        assert current is not None
        return recovery_plan.decide_step(
            requests,
            current.owners,
            self._config.slots,
            generation=current.generation,
            ring=current.ring,
            current=self._up_to_date,
            used=self._log.data.used_slots(current.step),
            too_few=self._membership.too_few,
        )

    def on_all_reduce_finished(self, event: ev.AllReduceFinished) -> None:
        """Commit the step, or prepare its repetition."""
        operation = self._all_reduce
        assert operation is not None
        decision = event.decision
        step = operation.step
        owners = operation.owners
        if not decision.audit.commits:
            self._divergence.handle_failed_audit(step, decision.audit)
            return
        if decision.ends_run:
            self.end_run_before(
                step, decision.left_loop, interrupted=decision.left_loop <= decision.leaving
            )
            return
        if decision.left_loop:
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
        self._reporter.committed(committed, self._all_reduce_start, publish=is_first)
        if decision.switch:
            self._reporter.stalled()
            self._switch_generation = decision.switch
            self._stages.enter(RingStage.DRAINING)

    def commit(self, result: Result, *, publish: bool) -> None:
        """Store the all-reduce result of a committed step, and advance to the next step."""
        commit = result.commit
        decision = result.commit.decision
        self._checkpoints.follow(self._output.now, commit)
        exhausted = [slot for slot, note in decision.lanes if note.ended and note.last]
        if len(exhausted) == self._config.slots:
            self._log.on_data_exhausted(ev.DataExhausted(commit.step + 1))

        self._weights.compare(commit.step, decision.weights)
        self._log.append(result)
        self._audit.follow(commit)
        self._output.emit(op.Commit(result, publish))
        if publish and decision.checkpoint:
            # The event log should have the records of all saved steps.
            self._output.emit(op.FlushLedger())
        self._leaving.follow(commit)

    def end_run_before(self, step: int, ended_by: frozenset[str], *, interrupted: bool) -> None:
        """End the run before `step`, because workers have left the loop or have to leave."""
        self._log.end_before(step, ended_by, interrupted=interrupted)
        self._weights.invalidate()  # The final digest also covers the optimizer state.

    # ------------------------------------------------------------------- Graceful membership change

    def draining(self) -> op.DrainLinks:
        """Send the rest of the last step before the ring ends."""
        self._stages.enter(RingStage.SWITCHING)
        return op.DrainLinks()

    def switching(self) -> None:
        """End the ring once the generation that the members have agreed on has arrived."""
        # A member without slots takes no part in the agreement, so it may not have received the
        # generation yet.
        if (
            self._membership.interrupted
            or self._membership.latest_generation >= self._switch_generation
        ):
            self._stages.end_ring()

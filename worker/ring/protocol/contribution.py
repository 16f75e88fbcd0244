"""What one worker contributes to an all-reduce: gradients, digests and requests."""

from __future__ import annotations

from reknit.network.reduction.block_sum import SlotSum
from reknit.worker.ring.collective.step_agreement import StepRequests

from . import events as ev
from .audit_state import AuditState
from .checkpoint_requests import CheckpointRequests
from .joining import Joining
from .leaving import Leaving
from .membership import Membership
from .output import ProtocolOutput
from .stages import RingStage, Stages
from .state_source import StateSource
from .step_log import StepLog
from .verification import NO_DIGEST
from .weights_check import ABSTENTION, WeightsCheck

NO_SWITCH = 0  # No graceful membership change is pending. Generations are numbered from 1.


class Contribution:
    """Passes the training thread's work on a step to the ring thread's all-reduce.

    On a worker with slots, the all-reduce waits for `computed_slots` and `requests_ready`, and then
    calls `prepare_requests`. A member without slots only provides `idle_weights_digest`.

    A *slot* is one micro-batch of a step. A worker's *vote* is the digest of its weights, which the
    workers compare to detect corruption. Both threads call this class under the lock of
    `RingDriver`. All mutable state belongs to the objects below.

    Args:
        output: Provides the time, and wakes the waiting threads.
        membership: Has any pending membership change.
        log: Has the current step and its computed slots.
        stages: Shows whether the all-reduce has started.
        joining: Shows whether this worker has the weights of the current step.
        source: Shows whether a joining worker needs this worker's state.
        leaving: Has the requests to leave or stop.
        checkpoints: Proposes checkpoints.
        weights: Has this worker's vote.
        audit: Has the digests of redundantly computed slots.
        exact_gradients: The value of `StepRequests.exact_gradients`.
    """

    def __init__(
        self,
        output: ProtocolOutput,
        *,
        membership: Membership,
        log: StepLog,
        stages: Stages,
        joining: Joining,
        source: StateSource,
        leaving: Leaving,
        checkpoints: CheckpointRequests,
        weights: WeightsCheck,
        audit: AuditState,
        exact_gradients: bool,
    ) -> None:
        self._output = output
        self._membership = membership
        self._log = log
        self._stages = stages
        self._joining = joining
        self._source = source
        self._leaving = leaving
        self._checkpoints = checkpoints
        self._weights = weights
        self._audit = audit
        self._exact_gradients = exact_gradients

    # ------------------------------------------------------------------------------ Training thread

    def on_step_started(self, event: ev.StepStarted) -> None:
        """Record the training thread's step."""
        log = self._log
        log.move_training_to(event.step)
        if not self._joining.awaits_weights:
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
        is_stored = self._log.add_slots(event, valid=not self._joining.awaits_weights)
        # The all-reduce also needs the digest of the weights, so one wake-up can serve both. The
        # training thread sets `urgent` if the sum must not wait for that digest.
        digest_follows = self._weights.enabled and not event.urgent
        if is_stored and not digest_follows:
            self._output.wake()

    # ---------------------------------------------------------------------------------- Ring thread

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
        return list(dict.fromkeys(computed[slot] for slot in slots))  # Slots can share one sum.

    def requests_ready(self) -> bool:
        """Return whether the training thread has computed all digests for the control message."""
        if self._log.own_slots() and self._vote() is None:
            return False
        return self._audit.next_slot() is None

    def prepare_requests(self, observed: ev.Observations) -> StepRequests:
        """Return this worker's contribution to the control message of the current all-reduce.

        This also updates the state source and the checkpoint requests with `observed`.
        """
        log = self._log
        leaving = self._leaving
        now = self._output.now
        weights_digest, optimizer_digest = self._digests()
        self._source.observe(observed, now, log.step)
        is_source = self._source.is_needed(observed, now, log.step)
        pending_world = self._membership.pending_world
        switch = NO_SWITCH if pending_world is None else pending_world.generation
        loop = leaving.loop_status()
        leaving_workers = leaving.leaving_workers()
        saving = self._checkpoints.begin_step(
            now, log.step, observed.saving, training_step=log.training_step
        )
        # The last workers defer their departure for a joining worker, unless too little of their
        # grace period remains.
        can_wait_for_join = is_source and not self._checkpoints.is_urgent(now)

        return StepRequests(
            plan=log.plan,
            leaving=leaving_workers,
            saving=saving,
            ledger_stored=observed.last_stored_step,
            chain=log.chain,
            weights_digest=weights_digest,
            optimizer_digest=optimizer_digest,
            notes=tuple(log.slots.notes[slot] for slot in sorted(log.slots.notes)),
            switch_generation=switch,
            has_joining_worker=can_wait_for_join,
            stopping=leaving.stopping,
            attempts=self._audit.report(),
            reference=self._audit.join.reference(),
            exact_gradients=self._exact_gradients,
            left_loop=loop.left_loop,
            left_since=loop.left_since,
            runs_since=loop.runs_since,
        )

    def idle_weights_digest(self) -> int | None:
        """Return the vote of a member without slots, or None until its digest is computed."""
        return self._vote() if self._joining.can_vote else ABSTENTION

    def _vote(self) -> int | None:
        """Return the vote, None until it is computed, or `ABSTENTION` if the check is disabled."""
        return self._weights.vote(self._log.step, training_at_step=self._joining.training_at_step)

    def _digests(self) -> tuple[int, int]:
        """Return the digests of the weights and of the optimizer state that the step compares.

        Both are `NO_DIGEST` if this worker has no slots or does not vote.
        """
        weights_digest = self._vote()
        if weights_digest is not None and weights_digest != ABSTENTION and self._log.own_slots():
            return weights_digest, self._weights.optimizer_digest
        return NO_DIGEST, NO_DIGEST
